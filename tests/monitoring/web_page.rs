//! Tests the web page of the server in a real browser: the page shows data, updates itself, and changes settings. Needs
//! Chromium and ChromeDriver.

use std::{
    io::Write,
    net::{Ipv4Addr, TcpStream},
    process::Command,
};

use actd_client::pb::etcdserverpb::{DeleteRangeRequest, PutRequest};
use common::{
    Client, Server,
    browser::Browser,
    calls::{block_on, put},
    eventually_async,
};
use serde_json::{Value, json};

use crate::{
    limits::load::Load,
    support::{budgets, get_json, knob, run_successfully},
};

fn start(flags: &[&str]) -> Server {
    Server::start(&common::server_under_test(), flags)
}

/// Enters values in the open dialog, and confirms it.
fn submit(browser: &Browser, values: &[(&str, &str)]) {
    browser.wait_for("document.querySelector('dialog').open");
    for (name, value) in values {
        browser.run(&format!("document.querySelector('dialog [name={name}]').value = '{value}'"));
    }
    browser.click("dialog .main");
}

const DIALOG_IS_CLOSED: &str = "!document.querySelector('dialog').open";

/// Checks that the page is as wide as a phone, and that no element leaves it or hides a part of its content.
fn assert_nothing_is_cut_off(browser: &Browser) {
    assert_eq!(browser.run("return [innerWidth, document.documentElement.scrollWidth]"), json!([390, 390]));
    let cut_off = browser.run(
        "const clips = element => getComputedStyle(element).overflowX !== 'visible' && element.scrollWidth > element.clientWidth;
        return [...document.querySelectorAll('body :not(.hidden-text, input)')].filter(element => element.checkVisibility())
            .filter(element => element.getBoundingClientRect().right > innerWidth || clips(element))
            .map(element => `${location.hash}: ${element.outerHTML.slice(0, 100)}`)",
    );
    assert_eq!(cut_off, json!([]));
}

#[test]
fn members_report_their_errors_times_and_quota() {
    let server = start(&["--quota-backend-bytes=1000000"]);
    let status = || get_json(&server, "/cluster")["members"][0].clone();
    block_on(async {
        let mut client = Client::connect(&server).await;
        let healthy = eventually_async(async || {
            // An unknown lease is a mistake of the client.
            client.put(PutRequest { lease: 7, ..put("a", "") }).await.expect_err("no such lease");
            client.record("a").await;
            let status = status();
            let has_times = status["read_p99_seconds"].is_number() && status["write_p99_seconds"].is_number();
            if has_times { Ok(status) } else { Err(status) }
        })
        .await;
        assert_eq!((&healthy["failed_per_second"], &healthy["quota_bytes"]), (&json!(0.0), &json!(1_000_000)));
        eventually_async(async || {
            client.put(put("a", vec![0; 1_100_000])).await.expect_err("the value exceeds the quota");
            let status = status();
            if status["failed_per_second"].as_f64() > Some(0.0) { Ok(()) } else { Err(status) }
        })
        .await;
    });
    for bound in ["0.01", "0.015", "0.02", "0.03", "0.05", "0.07", "0.1"] {
        let bucket = format!(r#"actd_request_seconds_bucket{{kind="read",le="{bound}"}}"#);
        assert!(server.metric(&bucket).is_some(), "{bucket}");
    }
}

#[test]
#[ignore = "needs root or other programs"]
fn the_page_updates_itself_and_sends_changed_limits_to_the_server() {
    let browser = Browser::start(1280);
    let server = start(&[]);
    browser.open(&format!("{}/dashboard", server.endpoint()));
    browser.wait_for_text("#status", "No problems.");
    block_on(async { Client::connect(&server).await.set("a", "1").await });
    browser.wait_for_text("#store", "1 key ");

    // Dragging over a chart zooms in, and a button chooses a period again.
    browser.wait_for_text("#periods [aria-pressed=true]", "5 min");
    browser.wait_for_text("#selection", " to ");
    browser.drag(".chart .u-over", 80);
    browser.wait_for("/^#.overview.from=\\d+&to=\\d+$/.test(location.hash)");
    browser.wait_for("!document.querySelector('#periods [aria-pressed=true]')");
    browser.click("#periods button:last-child");
    browser.wait_for_text("#periods [aria-pressed=true]", "24 h");

    browser.click("#tab-actors");
    browser.wait_for_text("#limit-note", "All limits have their defaults.");
    browser.click("#flow [data-part=wal]");
    browser.click("#part-wal [data-name=syncs_per_second] button");
    browser.wait_for_text("dialog", "The rate of WAL fsyncs.");
    submit(&browser, &[("syncs_per_second", "many")]);
    browser.wait_for_text("dialog .error", "many");
    submit(&browser, &[("syncs_per_second", "30"), ("for", "10m")]);
    browser.wait_for(DIALOG_IS_CLOSED);
    assert_eq!(knob(server.client_port, "syncs_per_second")["value"], "30");
    browser.wait_for_text("#limit-table", "minutes left");
    browser.click("#limit-table [aria-label^=Keep]");
    submit(&browser, &[]);
    browser.wait_for("!document.querySelector('#limit-table').innerText.includes('minutes left')");
    let limit = &get_json(&server, "/limits")["limits"][0];
    assert_eq!((&limit["value"], &limit["remaining_seconds"]), (&json!("30"), &Value::Null), "{limit}");
    // The server has refused the value `many`.
    assert_eq!(browser.errors().len(), 1);

    for actor in ["rpc", "raft", "wal", "apply", "watch_hub"] {
        browser.wait_for(&format!("document.querySelector('#flow [data-part={actor}]')"));
    }
    let mut pending_puts = None;
    run_successfully(&server, "limit actor apply state=paused");
    // While an actor is paused, the page must report it as the reason for slow requests.
    browser.wait_for("document.querySelector('#part-apply .pill')?.innerText === 'paused'");
    let endpoint = server.endpoint();
    pending_puts.get_or_insert_with(|| {
        std::thread::spawn(move || {
            let body = r#"{"key":"Yg==","value":"Yg=="}"#;
            (0..30).map(|_| post(&endpoint, "/v3/kv/put", body)).collect::<Vec<_>>()
        })
    });
    browser.wait_for("/paused.*[1-9] queued/s.test(document.querySelector('#flow [data-part=apply]').innerText)");
    browser.click("#tab-overview");
    browser.wait_for_text("#status", "paused an actor that all writes need");
    browser.click("#tab-actors");
    run_successfully(&server, "limit actor apply state=running");
    browser.wait_for("!document.querySelector('#part-apply .pill, #part-verifier')");
    drop(pending_puts);
    assert_eq!(browser.errors(), [] as [Value; 0]);
}

#[test]
#[ignore = "needs root or other programs"]
fn owners_are_ranked_and_budgets_can_be_changed() {
    let browser = Browser::start(1280);
    let server = start(&[]);
    let submit = |values: &[(&str, &str)]| {
        submit(&browser, values);
        browser.wait_for(DIALOG_IS_CLOSED);
    };
    browser.open(&format!("{}/dashboard#/actors", server.endpoint()));
    browser.wait_for_text("#limit-note", "All limits have their defaults.");
    browser.click("#limit-prefix");
    submit(&[("name", "/a/"), ("keys", "5"), ("bytes", "2 MiB")]);
    assert_eq!(budgets(&server, "prefix")["/a/"], json!({ "keys": "5", "bytes": "2 MiB" }));
    block_on(async {
        let mut client = Client::connect(&server).await;
        client.set("/a/1", "").await;
        // An owner with a watcher stays in the table.
        let create = actd_client::pb::etcdserverpb::WatchCreateRequest { key: "k".into(), ..Default::default() };
        let _watch = common::calls::WatchStream::with_watcher(&client, create).await;
        browser.wait_for_text("#limit-table", "5\n1 used");
        browser.click("#tab-load");
        browser.click("#owner-table [aria-label='Limit 127.0.0.1']");
        submit(&[("requests_per_second", "100")]);
    });
    assert_eq!(budgets(&server, "owner"), json!({ "127.0.0.1": { "requests_per_second": "100" } }));
    browser.click("#tab-actors");
    browser.click("#limit-table [aria-label='Change… /a/ keys']");
    browser.wait_for("document.querySelector('dialog [name=bytes]')?.value === '2 MiB'");
    submit(&[("keys", "")]);
    assert_eq!(budgets(&server, "prefix")["/a/"], json!({ "bytes": "2 MiB" }));
    browser.click("#limit-table [aria-label='Reset… /a/ bytes']");
    submit(&[]);
    browser.wait_for("!document.querySelector('#limit-table').innerText.includes('/a/')");
    assert_eq!(budgets(&server, "prefix"), json!({}));
    assert_eq!(browser.errors(), [] as [Value; 0]);
}

#[test]
#[ignore = "needs an idle machine"]
fn the_tab_actors_names_the_bottleneck_and_tries_the_limit_that_helps() {
    let browser = Browser::start(1280);
    let mut members = common::prepare_cluster_in(&common::memory_dir(), &common::server_under_test(), 3);
    common::start_all(&mut members);
    browser.open(&format!("{}/dashboard#/actors", members[0].endpoint()));
    browser.wait_for_text("#bottleneck", "No bottleneck");
    browser.wait_for_text("#diagram-title", "of n0");

    // The log is fast enough with this limit, but the writes through n1 wait for each other.
    run_successfully(&members[0], "limit actor wal syncs_per_second=50");
    run_successfully(&members[0], "limit gate proposals slots=1");
    let _load = Load::of_puts(&members[1]);
    browser.wait_for_text("#bottleneck", "Writes on n1 are slow");
    browser.wait_for_text("#bottleneck", "They wait for the proposals gate, whose slots limit was changed");
    browser.wait_for_text("#diagram-title", "of n1");
    browser.wait_for_text("#flow [data-part=proposals]", "▲ bottleneck");
    browser.wait_for_text("#parts .part:first-child", "proposals by slots");
    browser.wait_for("!document.querySelector('#part-snapshotter') && !document.body.innerText.includes('fast')");
    // The frame of a window takes up to 100 of its 800 pixels.
    browser.wait_for("document.querySelector('#flow').getBoundingClientRect().bottom + scrollY < 700");
    browser.click("#part-proposals .summary");
    browser.wait_for_text("#part-proposals .owners", "127.0.0.1");
    browser.click("#member-choice [data-member=n2]");
    browser.wait_for_text("#diagram-title", "of n2");
    browser.wait_for("!document.querySelector('#flow .bottleneck')");

    browser.click("#try");
    submit(&browser, &[]);
    browser.wait_for_text("#limit-table", "minutes left");
    browser.wait_for_text("#bottleneck", "No bottleneck");
    assert_eq!(knob(members[1].client_port, "slots")["value"], "4000");
    browser.wait_for_text("#effect-marks", "4000");
    browser.click("#member-choice [data-member=n1]");
    browser.wait_for_text("#effect [data-series=write_p99_seconds]", "highest");
    browser.wait_for_text("#stage-charts [data-series=write]", "highest");
    browser.wait_for_text("#stage-legend", "gate");
    browser.wait_for_text("#slow-log", "Put");
    browser.screenshot("actors");
    // A page that is opened later has the stages of the trouble, too.
    browser.open("about:blank");
    browser.open(&format!("{}/dashboard#/actors?member=n1", members[0].endpoint()));
    browser.wait_for_text("#stage-legend", "gate");

    browser.click("#flow [data-part=wal]");
    browser.click("#parts [aria-label='Reset… wal syncs_per_second']");
    submit(&browser, &[]);
    browser.wait_for_text("#part-wal [data-name=syncs_per_second]", "no limit");
    assert_eq!(browser.errors(), [] as [Value; 0]);
}

/// Three clients use three members. One of them fills the store, then the first member dies, then the quorum is lost.
#[test]
#[ignore = "needs an idle machine"]
fn a_phone_tells_the_incidents_and_the_culprit_while_the_first_member_is_down() {
    let browser = Browser::start(390);
    let mut members = common::prepare_cluster_in(&common::memory_dir(), &common::server_under_test(), 3);
    members.iter_mut().for_each(|member| member.add_flags(&["--quota-backend-bytes=4000000"]));
    common::start_all(&mut members);
    let limit = ["--endpoints", &members[0].endpoint(), "limit", "gate", "proposals", "bytes=48MiB"];
    let output = Command::new(common::actdctl()).args(limit).output().expect("actdctl runs");
    assert!(output.status.success(), "{output:?}");
    browser.open(&format!("{}/dashboard", members[1].endpoint()));
    browser.wait_for_text("[data-tile=members]", "3 of 3");
    let open = |tab: &str, selector: &str, text: &str| {
        browser.run(&format!("location.hash = '/{tab}'"));
        browser.wait_for_text(selector, text);
        assert_nothing_is_cut_off(&browser);
    };
    let long_key = format!("/app/{}", "long".repeat(30));
    block_on(async {
        let client = |member: usize, address| Client::connect_from(&members[member], Ipv4Addr::new(127, 0, 0, address));
        let (mut first, mut second, mut culprit) = (client(0, 10).await, client(1, 11).await, client(2, 12).await);
        let lease = first.grant(600).await;
        first.put(PutRequest { lease, ..put(long_key.clone(), "x".repeat(200)) }).await.expect("a put");
        second.set("/app/name", "shop").await;

        // The culprit floods another member than the one that serves the page.
        browser.click("#tab-load");
        let firsts = "return ['owner', 'prefix'].map(table => document.querySelector(`#${table}-table tr:nth-child(2) td`)?.innerText)";
        eventually_async(async || {
            second.record("/app/name").await;
            for _ in 0..20 {
                culprit.set("/logs/last", "").await;
            }
            let firsts = browser.run(firsts);
            if firsts == json!(["127.0.0.12", "/logs/"]) { Ok(()) } else { Err(firsts) }
        })
        .await;
        assert_nothing_is_cut_off(&browser);
        let mut count = 0;
        while culprit.put(put(format!("/logs/{count}"), vec![b'x'; 100_000])).await.is_ok() {
            count += 1;
            assert!(count < 200, "the quota has no effect");
        }
    });
    members[0].kill();

    open("overview", "#status", "127.0.0.12");
    browser.wait_for_text("[data-tile=quota].critical", "%");
    browser.wait_for_text("[data-tile=members].warning", "2 of 3");
    browser.wait_for_text("#member-table [data-name=n0]", "no answer");
    browser.wait_for_text("#member-table [data-name=n0]", "voter");
    open("actors", "#limit-table", "48 MiB");
    browser.wait_for_text("#limit-table", "127.0.0.1");
    open(&format!("keys?key={long_key}"), "#detail", "xxxxx");
    open("keys?key=/app/name", "#detail table", "by 127.0.0.11");
    open("changes?below=/app/&from=1", "#changes-table", "/app/name");
    open("leases", "#lease-table", &long_key);
    open("space", "#space-table", "/");
    open("actors?member=n0", "#flow", "n0 does not answer");
    open("actors?member=n1", "#flow", "wal");
    browser.click("#all-parts");
    browser.click("#part-proposals .summary");
    browser.click("#parts [aria-label='Change… proposals bytes']");
    browser.wait_for("document.querySelector('dialog [name=bytes]')?.value === '48 MiB'");
    assert_nothing_is_cut_off(&browser);
    click_in_dialog(&browser, "Cancel");

    members[2].kill();
    for tab in ["load", "actors", "keys", "changes", "leases", "space", "overview"] {
        open(tab, &format!("#tab-{tab}[aria-selected=true]"), "");
        browser.wait_for_text("#status.critical", "No quorum");
    }
    assert_eq!(browser.run("return document.querySelector('#status').innerText.includes('fast')"), json!(false));
    browser.wait_for_text("[data-tile=members].critical", "no quorum");
    open("actors", "#flow", "wait");
    open("overview", "#status", "No quorum");

    // When the quorum is back, the page still tells what has happened.
    members[2].restart_without_health_check();
    browser.wait_for("!document.querySelector('#status').innerText.includes('No quorum')");
    browser.run("document.querySelector('#incident-note button')?.click()");
    browser.wait_for("[...document.querySelectorAll('#incident-table tr')].some(row => /No quorum/.test(row.innerText) && !/goes on/.test(row.innerText))");
    browser.run("document.querySelector('#incident-note button')?.click()");
    for text in ["The store is full", "n0", "proposals"] {
        browser.wait_for_text("#incident-table", text);
    }
    assert_nothing_is_cut_off(&browser);
    // The band of the critical incidents is the only wide area in red. A line of the grid can cover one of the three
    // rows.
    browser.wait_for(
        "(canvas => canvas.getContext('2d').getImageData(0, 50, canvas.width, 3).data)(document.querySelector('.chart canvas'))
            .filter((red, at, all) => at % 4 === 0 && red > 150 && all[at + 1] < 100 && all[at + 2] < 100).length > 3",
    );
    assert_eq!(browser.errors(), [] as [Value; 0]);

    members[1].kill();
    browser.wait_for_text("#status.critical", "No answer from n1");
    browser.wait_for_text("#status a", "n0");
}

/// Clicks the button with this text in the open dialog.
fn click_in_dialog(browser: &Browser, text: &str) {
    let button =
        format!("[...document.querySelectorAll('dialog button')].find(button => button.innerText === {text:?})");
    browser.wait_for(&button);
    browser.run(&format!("{button}.click()"));
}

/// Sends a request without waiting for the response.
fn post(endpoint: &str, path: &str, body: &str) -> TcpStream {
    let address = endpoint.trim_start_matches("http://");
    let mut socket = TcpStream::connect(address).expect("the server accepts connections");
    let length = body.len();
    write!(socket, "POST {path} HTTP/1.1\r\nHost: {address}\r\nContent-Length: {length}\r\n\r\n{body}").expect("write");
    socket
}

#[test]
#[ignore = "needs root or other programs"]
fn keys_can_be_browsed_watched_and_changed() {
    let browser = Browser::start(1280);
    let server = start(&[]);
    block_on(async {
        let mut client = Client::connect(&server).await;
        for (key, value) in
            [("/app/web/1", r#"{"port":80}"#), ("/app/web/2", "x"), ("/app/name", "shop"), ("other", "")]
        {
            client.set(key, value).await;
        }
        browser.open(&format!("{}/dashboard", server.endpoint()));
        browser.wait_for("!document.querySelector('#tab-keys').hidden");
        browser.click("#tab-keys");
        browser.wait_for("document.querySelector('#tree').innerText.trim().split('\\n').join() === '/app/,other'");
        browser.click("#tree .folder");
        browser.wait_for("document.querySelector('#tree').innerText.includes('web/')");
        browser.click("#tree [title='/app/web/']");
        browser.click("#tree [title='/app/web/1']");
        browser.wait_for("document.querySelector('textarea')?.value === '{\\n  \"port\": 80\\n}'");
        // The page shows JSON in a formatted form, which must not be saved. So the text is read-only.
        browser.wait_for("document.querySelector('textarea').readOnly");

        // The page shows a change by another client at once, and lists both revisions of the key.
        client.set("/app/web/1", "new").await;
        browser.wait_for("document.querySelector('textarea').value === 'new'");
        browser.wait_for("document.querySelectorAll('#detail table tr').length === 2");
        browser
            .wait_for(r"/\d\d:\d\d:\d\d by 127.0.0.1/.test(document.querySelector('#detail tr:last-child').innerText)");

        let edit = "const area = document.querySelector('textarea'); area.value = 'edited'; area.dispatchEvent(new Event('input'))";
        browser.run(edit);
        // Another client changes the key before the edited text is saved. The text stays, but cannot replace the newer
        // value.
        client.set("/app/web/1", "faster").await;
        browser.wait_for("document.querySelector('#detail').innerText.includes('Someone else changed the key')");
        assert_eq!(browser.run("return document.querySelector('textarea').value"), json!("edited"));
        browser.click("#tree [title='/app/web/2']");
        browser.wait_for("document.querySelector('textarea').value === 'x'");
        browser.click("#tree [title='/app/web/1']");
        browser.wait_for("document.querySelector('textarea').value === 'faster'");
        browser.run(edit);
        browser.click("#detail .main");
        browser.click("dialog .main");
        browser.wait_for("!document.querySelector('dialog').open");
        assert_eq!(client.record("/app/web/1").await.expect("the key").value, "edited");

        // Until the page shows the saved version, its button would delete the previous one, and fail.
        browser.wait_for("document.querySelector('#detail').innerText.includes('version 4')");
        browser.wait_for("document.querySelector('textarea')?.value === 'edited'");
        browser.click("#detail .danger");
        browser.click("dialog .main");
        browser.wait_for("document.querySelector('#detail').innerText.includes('was deleted')");
        assert!(client.record("/app/web/1").await.is_none());

        // The folders stay open. The deleted value can be put back.
        browser.wait_for("!document.querySelector(\"#tree [title='/app/web/1']\")");
        browser.wait_for("document.querySelector(\"#tree [title='/app/web/2']\")?.offsetParent");
        browser.click("#detail [aria-label^='Restore']");
        browser.click("dialog .main");
        browser.wait_for("document.querySelector('textarea')?.value === 'edited'");
    });
    assert_eq!(browser.errors(), [] as [Value; 0]);
}

#[test]
#[ignore = "needs root or other programs"]
fn addresses_show_keys_searches_changes_and_leases() {
    let browser = Browser::start(390);
    let server = start(&[]);
    let open = |address: &str| {
        // Without the empty page, the browser would not load the page again.
        browser.open("about:blank");
        browser.open(&format!("{}/dashboard#/{address}", server.endpoint()));
    };
    block_on(async {
        let mut client = Client::connect(&server).await;
        for key in ["/app/web/1", "/app/web/2", "/app/db"] {
            client.set(key, "x").await;
        }
        client.set("/registry/pods/default/shop", kubernetes_pod()).await;
        client.set(&b"\xff&="[..], &b"\0\xfe"[..]).await;
        let lease = client.grant(600).await;
        let put = PutRequest { key: "/locks/a".into(), value: "held".into(), lease, ..Default::default() };
        client.put(put).await.expect("a put");

        open("keys?key=/app/web/2");
        browser.wait_for("document.querySelector('textarea')?.value === 'x'");
        browser.wait_for("document.querySelector('#tree [aria-selected=true]')?.innerText === '2'");
        open("keys?key=%ff%26%3d");
        browser.wait_for("document.querySelector('textarea')?.value.startsWith('000000  00 fe')");
        open("keys?key=/registry/pods/default/shop");
        browser.wait_for("document.querySelector('textarea')?.value.startsWith('apiVersion: v1\\nkind: Pod')");
        browser.wait_for("document.querySelector('textarea').value.includes('  name: shop\\n  namespace: default\\n')");
        browser.wait_for("document.querySelector('textarea').value.includes('  labels:\\n    app: web')");

        open("keys?find=WEB");
        browser.wait_for("document.querySelector('#find-result').innerText.includes('Searched all 6 keys')");
        let found = browser.run("return [...document.querySelectorAll('#tree button')].map(key => key.innerText)");
        assert_eq!(found, json!(["/app/web/1", "/app/web/2"]));

        open("changes?below=/app/&from=1");
        browser.wait_for("document.querySelectorAll('#changes-table a').length === 3");
        client.set("/app/new", "now").await;
        client.set("/other", "").await;
        client.delete(DeleteRangeRequest { key: "/app/db".into(), ..Default::default() }).await.expect("a deletion");
        browser.wait_for("document.querySelectorAll('#changes-table a').length === 5");
        let newest = "document.querySelector('#changes-table tr:nth-child(2)')";
        browser.wait_for(&format!("{newest}.innerText.includes('deleted') && {newest}.innerText.includes('/app/db')"));
        // The link shows the last value of the deleted key.
        browser.click("#changes-table a");
        browser.wait_for("document.querySelector('#detail').innerText.includes('was deleted')");
        browser.wait_for("document.querySelector(\"#detail [aria-label^='Restore']\")");

        open("leases");
        browser.wait_for("document.querySelector('#lease-table a')?.innerText === '/locks/a'");
    });
    assert_nothing_is_cut_off(&browser);
    assert_eq!(browser.errors(), [] as [Value; 0]);
}

/// A pod as Kubernetes stores it: `k8s\0`, then protobuf with the type and the object.
fn kubernetes_pod() -> Vec<u8> {
    let field = |number: u8, content: &[u8]| [&[number << 3 | 2, content.len() as u8][..], content].concat();
    let label = field(11, &[field(1, b"app"), field(2, b"web")].concat());
    let metadata = [field(1, b"shop"), field(3, b"default"), label].concat();
    let object = [field(1, &metadata), field(2, &field(3, b"Always"))].concat();
    let kind = [field(1, b"v1"), field(2, b"Pod")].concat();
    [b"k8s\0".to_vec(), field(1, &kind), field(2, &object)].concat()
}

#[test]
#[ignore = "needs root or other programs"]
fn a_reload_keeps_the_login() {
    let browser = Browser::start(1280);
    let server = start(&[]);
    browser.open(&format!("{}/dashboard", server.endpoint()));
    browser.run(
        r#"const send = (path, body) => fetch(`/v3/auth/${path}`, { method: "POST", body: JSON.stringify(body) });
        return send("user/add", { name: "root", password: "secret" }).then(() => send("role/add", { name: "root" }))
            .then(() => send("user/grant", { user: "root", role: "root" })).then(() => send("enable", {}));"#,
    );
    browser.click("#login:not([hidden])");
    browser.run("document.querySelector('dialog [name=password]').value = 'secret'");
    browser.click("dialog .main");
    browser.wait_for("!document.querySelector('#logout').hidden");
    browser.run("location.hash = '/keys'; location.reload()");
    browser.wait_for("document.querySelector('#tree')?.innerText.includes('No keys')");
    assert_eq!(browser.errors(), [] as [Value; 0]);
    // The server no longer knows the token, for example because it has expired.
    browser.run("sessionStorage.token = 'old.1'; location.reload()");
    browser.click("#expired:not([hidden]) button");
    browser.wait_for("document.querySelector('dialog').innerText.includes('Password')");
}

#[test]
#[ignore = "needs root or other programs"]
fn with_mtls_and_rbac_the_certificate_of_the_manual_can_log_in() {
    let dir = tempfile::tempdir().unwrap();
    let manual = std::fs::read_to_string(common::repository().join("config/manual/certificates.md")).unwrap();
    let mut script =
        String::from_iter(manual.split("```sh\n").skip(1).take(2).filter_map(|block| block.split("```").next()));
    script += "openssl pkcs12 -export -in client.crt -inkey client.key -out client.p12 -passout pass:";
    let output = Command::new("bash").args(["-ec", &script]).env("PASSWORD", "").current_dir(&dir).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let flag = |flag: &str, file: &str| format!("--{flag}={}", dir.path().join(file).display());
    let files = [flag("cert-file", "server.crt"), flag("key-file", "server.key"), flag("trusted-ca-file", "ca.crt")];
    let server = Server::start_with_tls(common::actd(), &[&files[..], &["--client-cert-auth".to_owned()]].concat());
    run_successfully(&server, "put /a value");
    crate::support::enable_auth(&server);
    let open = |certificate: &str| {
        let browser = Browser::start_with(1280, Some(&dir.path().join(certificate)));
        browser.open(&format!("{}/dashboard#/keys", server.tls_endpoint()));
        browser
    };

    let browser = open("client.p12");
    for tab in ["keys", "leases"] {
        browser.click(&format!("#tab-{tab}"));
        browser.wait_for_text(&format!("#{tab}"), "Use a certificate without a CommonName");
    }
    browser.screenshot("certificate_with_a_name");
    drop(browser);

    let browser = open("browser.p12");
    browser.click("#login:not([hidden])");
    submit(&browser, &[("name", "root"), ("password", "pw")]);
    browser.wait_for_text("#logout", "root");
    browser.wait_for_text("#tree", "/");
    browser.screenshot("certificate_without_a_name");
}

#[test]
#[ignore = "needs root or other programs"]
fn page_on_the_port_for_metrics_is_read_only_and_shows_no_keys() {
    let browser = Browser::start(390);
    let [metrics, _] = common::free_ports();
    let _server = start(&[&format!("--listen-metrics-urls=http://127.0.0.1:{metrics}")]);
    browser.open(&format!("http://127.0.0.1:{metrics}/dashboard"));
    browser.click("#tab-actors");
    browser.click("#flow [data-part=proposals]");
    browser.wait_for_text("#part-proposals [data-name=slots]", "4000");
    assert_eq!(browser.run("return document.querySelectorAll('table button, .details button').length"), json!(0));
    assert_eq!(browser.run("return document.querySelector('#tab-keys').hidden"), json!(true));
    assert_nothing_is_cut_off(&browser);
}

#[test]
#[ignore = "needs root or other programs"]
fn pages_of_other_servers_can_neither_read_nor_delete_keys() {
    let browser = Browser::start(1280);
    let server = start(&[]);
    block_on(async { Client::connect(&server).await.set("a", "secret").await });
    let value = || block_on(async { Client::connect(&server).await.record("a").await.map(|record| record.value) });
    // Any page of another port is a page of another site.
    let page = start(&[]);
    let script = |endpoint: &str| {
        format!(
            r#"const send = (path, mode) => fetch("{endpoint}" + path, {{ method: "POST", mode, body: '{{"key":"AA==","range_end":"AA=="}}' }})
                .then(response => response.text()).catch(error => "refused");
            const socket = new WebSocket("{endpoint}/v3/kv/deleterange".replace("http", "ws"));
            const opened = new Promise(done => {{ socket.onopen = () => done("open"); socket.onerror = () => done("refused"); }});
            return send("/v3/kv/range").then(read =>
                Promise.all([read, send("/v3/kv/deleterange"), send("/v3/kv/deleterange", "no-cors"), opened]));"#
        )
    };
    for origin in [page.endpoint(), format!("http://localhost:{}", server.client_port)] {
        browser.open(&format!("{origin}/version"));
        assert_eq!(browser.run(&script(&server.endpoint())), json!(["refused", "refused", "", "refused"]), "{origin}");
        assert_eq!(value().as_deref(), Some(&b"secret"[..]));
    }
    // The same script works on a page of this server.
    browser.open(&format!("{}/version", server.endpoint()));
    let answers = browser.run(&script(&server.endpoint()));
    assert!(answers[0].as_str().is_some_and(|text| text.contains("c2VjcmV0")), "{answers}");
    assert_eq!(value(), None);
}
