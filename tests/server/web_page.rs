//! Tests the web page of the server in a real browser: the page shows data, updates itself, and changes settings. Needs
//! Chromium and ChromeDriver.

use std::{io::Write, net::TcpStream};

use actd_client::pb::etcdserverpb::{DeleteRangeRequest, PutRequest};
use common::{Client, Server, browser::Browser, calls::block_on};
use serde_json::{Value, json};

fn start(flags: &[&str]) -> Server {
    Server::start(&common::server_under_test(), flags)
}

/// The button that opens the settings of the actor `wal`.
const BUTTON_OF_WAL: &str = "[data-name=wal] button";

#[test]
#[ignore = "needs chromium"]
fn the_page_updates_itself_and_sends_changed_limits_to_the_server() {
    let browser = Browser::start(1280);
    let server = start(&[]);
    browser.open(&format!("{}/dashboard", server.endpoint()));
    browser.wait_for("document.querySelector('#status').innerText.startsWith('Requests are fast')");
    for actor in ["rpc", "raft", "wal", "apply", "watch_hub"] {
        browser.wait_for(&format!("document.querySelector('#flow [data-actor={actor}]')"));
    }
    block_on(async { Client::connect(&server).await.set("a", "1").await });
    browser.wait_for("document.querySelector('#tiles').innerText.includes('Keys\\n1')");

    browser.click(BUTTON_OF_WAL);
    browser.run("document.querySelector('dialog [name=batch]').value = 'many'");
    browser.click("dialog .main");
    browser.wait_for("document.querySelector('dialog .error').innerText.includes('enter a whole number')");
    browser.run("document.querySelector('dialog [name=batch]').value = '3'");
    browser.click("dialog .main");
    browser.wait_for("!document.querySelector('dialog').open");
    let wal = common::http_get(server.client_port, "/actors/wal").expect("a response");
    assert!(wal.contains(r#""batch":3"#), "{wal}");

    // The page says what a pause stops for clients, and asks first.
    let mut pending_puts = None;
    browser.click("[data-name=apply] button");
    click_in_dialog(&browser, "Pause…");
    browser.wait_for("document.querySelector('dialog').innerText.includes('All writes and linearizable reads')");
    let apply = common::http_get(server.client_port, "/actors/apply").expect("a response");
    assert!(apply.contains(r#""state":"running""#), "{apply}");
    click_in_dialog(&browser, "Pause");
    // While an actor is paused, the page must report it as the reason for slow requests.
    browser.wait_for("document.querySelector('[data-name=apply] .pill').innerText === 'paused'");
    let endpoint = server.endpoint();
    pending_puts.get_or_insert_with(|| {
        std::thread::spawn(move || {
            let body = r#"{"key":"Yg==","value":"Yg=="}"#;
            (0..30).map(|_| post(&endpoint, "/v3/kv/put", body)).collect::<Vec<_>>()
        })
    });
    browser.wait_for("document.querySelector('#status').innerText.includes('slow because of apply')");
    browser.wait_for("document.querySelector('.node.worst')?.dataset.actor === 'apply'");
    browser.click("[data-name=apply] button");
    click_in_dialog(&browser, "Resume");
    browser.wait_for("document.querySelector('[data-name=apply] .pill').innerText === 'running'");
    drop(pending_puts);
    assert_eq!(browser.errors(), [] as [Value; 0]);
}

#[test]
#[ignore = "needs chromium"]
fn owners_are_ranked_and_budgets_can_be_changed() {
    let browser = Browser::start(1280);
    let server = start(&[]);
    let budgets = || super::owners::get_json(&server, "/budgets");
    let submit = |values: &[(&str, &str)]| {
        for (name, value) in values {
            browser.run(&format!("document.querySelector('dialog [name={name}]').value = '{value}'"));
        }
        browser.click("dialog .main");
        browser.wait_for("!document.querySelector('dialog').open");
    };
    browser.open(&format!("{}/dashboard", server.endpoint()));
    browser.wait_for("document.querySelector('#budget-note').innerText === 'There are no budgets.'");
    browser.click("#limit-prefix");
    submit(&[("name", "/a/"), ("keys", "5"), ("bytes", "2 MiB")]);
    assert_eq!(budgets()["prefixes"]["/a/"]["budget"], json!({ "keys": 5, "bytes": 2 << 20 }));
    block_on(async {
        let mut client = Client::connect(&server).await;
        client.set("/a/1", "").await;
        // An owner with a watcher stays in the table.
        let create = actd_client::pb::etcdserverpb::WatchCreateRequest { key: "k".into(), ..Default::default() };
        let _watch = common::calls::WatchStream::with_watcher(&client, create).await;
        browser.wait_for("document.querySelector('#budget-table').innerText.includes('Keys: 1 of 5')");
        browser.click("#owner-table [aria-label='Limit 127.0.0.1']");
        submit(&[("requests_per_second", "100")]);
    });
    assert_eq!(budgets()["owners"], json!({ "127.0.0.1": { "requests_per_second": 100 } }));
    browser.click("#budget-table [aria-label='Change the budget of /a/']");
    browser.wait_for("document.querySelector('dialog [name=bytes]').value === '2 MiB'");
    click_in_dialog(&browser, "Remove");
    browser.wait_for("!document.querySelector('#budget-table').innerText.includes('/a/')");
    assert_eq!(budgets()["prefixes"], json!({}));
    assert_eq!(browser.errors(), [] as [Value; 0]);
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
#[ignore = "needs chromium"]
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

        let edit = "const area = document.querySelector('textarea'); area.value = 'edited'; area.dispatchEvent(new Event('input'))";
        browser.run(edit);
        // Another client changes the key before the edited text is saved. The text stays, but cannot replace the newer
        // value.
        client.set("/app/web/1", "faster").await;
        browser.wait_for("document.querySelector('#detail').innerText.includes('Somebody else has changed the key')");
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
        browser.click("#detail [aria-label^='Put back']");
        browser.click("dialog .main");
        browser.wait_for("document.querySelector('textarea')?.value === 'edited'");
    });
    assert_eq!(browser.errors(), [] as [Value; 0]);
}

#[test]
#[ignore = "needs chromium"]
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
        browser.wait_for("document.querySelector(\"#detail [aria-label^='Put back']\")");

        open("leases");
        browser.wait_for("document.querySelector('#lease-table a')?.innerText === '/locks/a'");
    });
    let is_too_wide = "return document.documentElement.scrollWidth > document.documentElement.clientWidth";
    assert_eq!(browser.run(is_too_wide), json!(false));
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
#[ignore = "needs chromium"]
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
#[ignore = "needs chromium"]
fn page_on_the_port_for_metrics_is_read_only_and_shows_no_keys() {
    // Opens a window as narrow as a phone.
    let browser = Browser::start(500);
    let [metrics, _] = common::free_ports();
    let _server = start(&[&format!("--listen-metrics-urls=http://127.0.0.1:{metrics}")]);
    browser.open(&format!("http://127.0.0.1:{metrics}/dashboard"));
    browser.wait_for("document.querySelector('[data-name=wal]')");
    assert_eq!(browser.run("return document.querySelectorAll('table button').length"), json!(0));
    assert_eq!(browser.run("return document.querySelector('#tab-keys').hidden"), json!(true));
    let is_too_wide = "return document.documentElement.scrollWidth > document.documentElement.clientWidth";
    assert_eq!(browser.run(is_too_wide), json!(false));
}

#[test]
#[ignore = "needs chromium"]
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
