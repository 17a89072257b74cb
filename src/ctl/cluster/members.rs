//! The commands `member`, `move-leader` and `downgrade`.

use std::{
    fs,
    io::Write,
    path::Path,
    time::{Duration, Instant},
};

use actd_cli::{
    Arguments, Command, Exit, Task,
    exit::{BAD_ARGS, error_text, write},
    go::{self, quote},
    http::request,
    split_list,
};
use actd_client::pb::etcdserverpb::{
    DowngradeRequest, Member, MemberAddRequest, MemberListRequest, MemberPromoteRequest, MemberRemoveRequest,
    MemberUpdateRequest, MoveLeaderRequest, ResponseHeader, StatusRequest, downgrade_request::DowngradeAction,
};
use actd_kit::go::Url;
use actd_replica::discovery::kubernetes;
use actd_store::cluster::{
    bootstrap::InitialCluster,
    identity::{CREATED_ALONE_FILE, STANDBY_FILE, STOPPED_FILE},
};
use clap::Args;
use http::Method;
use prost::Message;

use crate::{
    connect::Call,
    keys::kv::is_serializable,
    output::{Fields, Format, Output, json},
    table,
};

#[derive(Args)]
struct PeerUrlsFlag {
    /// peer URLs of the member, separated by commas
    peer_urls: String,
}

pub(crate) static MEMBER: Command = Command::new("member", "Shows and changes the members of the cluster")
    .group(&[&ADD, &LIST, &PROMOTE, &REMOVE, &UPDATE]);

/// Like [`MEMBER`], with the commands that only members that run actd support.
pub(crate) static ACTDCTL_MEMBER: Command = Command::new("member", "Shows and changes the members of the cluster")
    .group(&[&ADD, &LEAVE, &LIST, &PROMOTE, &PRUNE, &REJOIN, &REMOVE, &STAY_ALONE, &UPDATE]);

static LEAVE: Command = Command::new(
    "leave",
    "Removes the member at the first endpoint from its cluster, and stops it\n\n\
     Before that, the member transfers leadership and finishes its in-flight requests. A restart does not undo this.",
)
.remote(|| Task::with_flags(leave));

#[derive(Args)]
struct LeaveFlags {
    /// do nothing if the StatefulSet still includes this pod; for the preStop hook of a container
    kubernetes: bool,
}

static PRUNE: Command = Command::new(
    "prune <name=url,…>",
    "Removes all members whose name and peer URLs are not in the given list\n\n\
     The list has the format of --initial-cluster. Retries for a minute, because members that are down must be removed \
     first.",
)
.remote(|| Task::new(prune));

static REJOIN: Command = Command::new(
    "rejoin --data-dir {data dir}",
    "Returns a member that created an empty cluster by mistake to its previous cluster\n\n\
     Run it on the member's machine when the member asks for it. Its data is moved aside, not deleted.",
)
.local(|| Task::with_flags(rejoin));

static STAY_ALONE: Command = Command::new(
    "stay-alone --data-dir {data dir}",
    "Keeps a member in the cluster that it created alone, although its previous cluster still lists it\n\n\
     Run it on the member's machine. Then stop the members of the previous cluster.",
)
.local(|| Task::with_flags(stay_alone));

#[derive(Args)]
struct DataDirFlag {
    /// data directory of the member
    data_dir: String,
}

static ADD: Command =
    Command::new("add <memberName> [options]", "Adds a member, and prints the settings to start it with")
        .remote(|| Task::with_flags(add));

#[derive(Args)]
struct AddFlags {
    #[command(flatten)]
    urls: PeerUrlsFlag,
    /// add it as a learner, which does not vote
    learner: bool,
}

static LIST: Command = Command::new(
    "list",
    "Lists the members\n\nThe columns are ID, status, name, peer URLs, client URLs, and whether it is a learner.",
)
.remote(|| Task::with_flags(list));

#[derive(Args)]
struct ListFlags {
    /// l: linearizable, always up to date; s: serializable, may be stale
    #[arg(default_value = "l")]
    consistency: String,
}

static PROMOTE: Command =
    Command::new("promote <memberID>", "Promotes a learner to a voting member").remote(|| Task::new(promote));

static REMOVE: Command = Command::new("remove <memberID>", "Removes a member").remote(|| Task::new(remove));

static UPDATE: Command =
    Command::new("update <memberID> [options]", "Changes a member's peer URLs").remote(|| Task::with_flags(update));

pub(crate) static MOVE_LEADER: Command =
    Command::new("move-leader <transferee-member-id>", "Transfers leadership to another member")
        .remote(|| Task::new(move_leader));

pub(crate) static DOWNGRADE: Command =
    Command::new("downgrade", "Prepares the cluster for members of an older version")
        .group(&[&CANCEL, &ENABLE, &VALIDATE]);

static VALIDATE: Command = Command::new("validate <TARGET_VERSION>", "Checks whether a downgrade is possible")
    .remote(|| Task::new(|call| downgrade(call, DowngradeAction::Validate)));

static ENABLE: Command = Command::new("enable <TARGET_VERSION>", "Starts a downgrade")
    .remote(|| Task::new(|call| downgrade(call, DowngradeAction::Enable)));

static CANCEL: Command =
    Command::new("cancel", "Cancels a downgrade").remote(|| Task::new(|call| downgrade(call, DowngradeAction::Cancel)));

fn member_id(call: &Call) -> Result<u64, Exit> {
    call.given.expect_args(1, "member ID is not provided")?;
    let bad = |e| Exit::bad_args(format!("bad member ID arg ({e}), expecting ID in Hex"));
    go::parse_uint(&call.given.arg(0), 16).map_err(bad)
}

fn peer_urls(flags: &PeerUrlsFlag) -> Result<Vec<String>, Exit> {
    let urls = split_list(&flags.peer_urls);
    if urls.is_empty() {
        return Err(Exit::bad_args("member peer urls not provided"));
    }
    for url in &urls {
        if let Err(reason) = Url::parse(url) {
            let has_known_scheme =
                ["http://", "https://", "unix:", "unixs:"].iter().any(|scheme| url.starts_with(scheme));
            let text = if has_known_scheme {
                reason
            } else {
                format!("URL scheme must be http, https, unix, or unixs: {url}")
            };
            return Err(Exit::failed(text));
        }
    }
    Ok(urls)
}

/// Prints the response to a command that changes the cluster. The format `fields` is not supported.
fn show<M: Message>(output: &Output, name: &str, answer: &M, simple_text: String) -> Result<(), Exit> {
    if output.format == Format::Json && output.hex {
        return write(json(name, answer, true) + "\n");
    }
    output.show_without_fields(name, answer, |out| out.extend_from_slice(simple_text.as_bytes()))
}

fn change_text(id: u64, action: &str, header: Option<&ResponseHeader>) -> String {
    format!("Member {id:16x} {action} cluster {:16x}\n", header.map_or(0, |header| header.cluster_id))
}

async fn add(call: Call, flags: AddFlags) -> Result<(), Exit> {
    let given = &call.given;
    if given.args.is_empty() {
        return Err(Exit::bad_args("member name not provided"));
    }
    if given.args.len() > 1 {
        let urls = (0..given.args.len()).map(|i| given.arg(i)).filter(|arg| arg.starts_with("http"));
        let hints: String = urls.map(|arg| format!(", did you mean --peer-urls={arg}")).collect();
        return Err(Exit::bad_args(format!("too many arguments{hints}")));
    }
    let (output, urls, name) = (Output::of(&call)?, peer_urls(&flags.urls)?, given.arg(0));
    let is_learner = flags.learner;
    let client = call.client_with_timeout().await?;
    let added = client.member_add(MemberAddRequest { peer_urls: urls, is_learner }).await?;
    let member = added.member.clone().unwrap_or_default();
    let action = if is_learner { "added as learner to" } else { "added to" };
    let mut text = change_text(member.id, action, added.header.as_ref());
    let mut cluster = Vec::new();
    for member in &added.members {
        let name = if Some(member.id) == added.member.as_ref().map(|new| new.id) { &name } else { &member.name };
        cluster.extend(member.peer_urls.iter().map(|url| format!("{name}={url}")));
    }
    let quoted = |text: &str| quote(text.as_bytes());
    text += &format!(
        "\nETCD_NAME={}\nETCD_INITIAL_CLUSTER={}\nETCD_INITIAL_ADVERTISE_PEER_URLS={}\nETCD_INITIAL_CLUSTER_STATE=\"existing\"\n",
        quoted(&name),
        quoted(&cluster.join(",")),
        quoted(&flags.urls.peer_urls),
    );
    show(&output, "MemberAddResponse", &added, text)
}

/// Asks Kubernetes whether the StatefulSet of this pod no longer has a place for it. Retries for a minute, because a
/// member that stays although its pod ends for good would still count towards the quorum.
async fn is_scaled_down() -> Result<bool, Exit> {
    let name = std::env::var("HOSTNAME").map_err(|_| Exit::failed("cannot find this pod: HOSTNAME is not set"))?;
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        match kubernetes::Pod::read(&name).await {
            Ok(pod) => return Ok(pod.is_scaled_down()),
            Err(kubernetes::Error::NoResponse(_)) if Instant::now() < deadline => {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            Err(e) => return Err(Exit::failed(e.to_string())),
        }
    }
}

async fn leave(call: Call, flags: LeaveFlags) -> Result<(), Exit> {
    call.given.expect_args(
        0,
        "member leave takes no arguments; select the member with --endpoints, or use `member remove`",
    )?;
    if flags.kubernetes && !is_scaled_down().await? {
        return write(b"The StatefulSet still includes this pod, so its member stays in the cluster.\n");
    }
    let target = call.target().await?;
    // The client is only used to log in. Its token is sent with the request.
    let client = call.client_of(target.clone()).await?;
    request(None, &target, Some(&client), (Method::POST, "/leave"), String::new()).await?;
    write(b"The member has left its cluster and is shutting down.\n")
}

async fn prune(call: Call) -> Result<(), Exit> {
    call.given.expect_args(1, "member prune needs one list of all members to keep, separated by commas")?;
    let kept = InitialCluster::parse(&call.given.arg(0));
    let kept = kept.map_err(|e| Exit::bad_args(format!("the list of members is invalid: {e}")))?;
    let is_kept =
        |m: &Member| kept.has_member(&m.name) || kept.urls().any(|url| m.peer_urls.iter().any(|own| own == url));
    let (client, deadline) = (call.client_with_timeout().await?, Instant::now() + Duration::from_secs(60));
    for attempt in 0.. {
        let members = client.member_list(MemberListRequest { linearizable: true }).await?.members;
        let (staying, surplus): (Vec<_>, Vec<_>) = members.into_iter().partition(is_kept);
        if staying.is_empty() {
            return Err(Exit::failed("the list contains no member of this cluster; nothing was removed"));
        }
        let Some(&Member { id, .. }) = surplus.get(attempt % surplus.len().max(1)) else { break };
        match client.member_remove(MemberRemoveRequest { id }).await {
            Ok(answer) => write(change_text(id, "removed from", answer.header.as_ref()))?,
            Err(_) if Instant::now() < deadline => tokio::time::sleep(Duration::from_secs(1)).await,
            Err(e) => return Err(e.into()),
        }
    }
    Ok(())
}

async fn rejoin(_: Arguments, flags: DataDirFlag) -> Result<(), Exit> {
    let data_dir = Path::new(&flags.data_dir);
    let renamed = fs::rename(data_dir.join(STOPPED_FILE), data_dir.join(STANDBY_FILE));
    renamed.map_err(|e| {
        Exit::failed(format!("no member is waiting for this command in --data-dir={}: {e}", flags.data_dir))
    })?;
    write(b"The member will move its data aside and rejoin its previous cluster.\n")
}

async fn stay_alone(_: Arguments, flags: DataDirFlag) -> Result<(), Exit> {
    let data_dir = Path::new(&flags.data_dir);
    // The order matters: the member must not be able to stop again in between.
    if let [Err(e), Err(_)] = [CREATED_ALONE_FILE, STOPPED_FILE].map(|file| fs::remove_file(data_dir.join(file))) {
        return Err(Exit::failed(format!("no member needs this command in --data-dir={}: {e}", flags.data_dir)));
    }
    write(b"The member will keep serving its own data. Stop the members of the previous cluster.\n")
}

async fn remove(call: Call) -> Result<(), Exit> {
    let (id, output) = (member_id(&call)?, Output::of(&call)?);
    let answer = call.client_with_timeout().await?.member_remove(MemberRemoveRequest { id }).await?;
    show(&output, "MemberRemoveResponse", &answer, change_text(id, "removed from", answer.header.as_ref()))
}

async fn update(call: Call, flags: PeerUrlsFlag) -> Result<(), Exit> {
    let (id, output) = (member_id(&call)?, Output::of(&call)?);
    let request = MemberUpdateRequest { id, peer_urls: peer_urls(&flags)? };
    let answer = call.client_with_timeout().await?.member_update(request).await?;
    show(&output, "MemberUpdateResponse", &answer, change_text(id, "updated in", answer.header.as_ref()))
}

async fn promote(call: Call) -> Result<(), Exit> {
    let (id, output) = (member_id(&call)?, Output::of(&call)?);
    let answer = call.client_with_timeout().await?.member_promote(MemberPromoteRequest { id }).await?;
    show(&output, "MemberPromoteResponse", &answer, change_text(id, "promoted in", answer.header.as_ref()))
}

fn row(member: &Member) -> Vec<String> {
    let status = if member.name.is_empty() { "unstarted" } else { "started" };
    vec![
        format!("{:x}", member.id),
        status.to_owned(),
        member.name.clone(),
        member.peer_urls.join(","),
        member.client_urls.join(","),
        member.is_learner.to_string(),
    ]
}

fn member_fields(fields: &mut Fields, member: &Member) {
    fields.id("ID", member.id);
    fields.quoted_text("Name", member.name.as_bytes());
    member.peer_urls.iter().for_each(|url| fields.quoted_text("PeerURL", url.as_bytes()));
    member.client_urls.iter().for_each(|url| fields.quoted_text("ClientURL", url.as_bytes()));
    fields.field("IsLearner", member.is_learner);
    fields.text.push('\n');
}

async fn list(call: Call, flags: ListFlags) -> Result<(), Exit> {
    let (linearizable, output) = (!is_serializable(&flags.consistency)?, Output::of(&call)?);
    let found = call.client_with_timeout().await?.member_list(MemberListRequest { linearizable }).await?;
    let rows: Vec<_> = found.members.iter().map(row).collect();
    match output.format {
        Format::Table => {
            let headings = ["id", "status", "name", "peer addrs", "client addrs", "is learner"];
            write(table::render(&headings, &rows))
        }
        Format::Json => write(json("MemberListResponse", &found, output.hex) + "\n"),
        _ => {
            let simple = |out: &mut Vec<u8>| rows.iter().for_each(|row| _ = writeln!(out, "{}", row.join(", ")));
            output.show("MemberListResponse", &found, simple, |fields| {
                fields.header(found.header.as_ref());
                found.members.iter().for_each(|member| member_fields(fields, member));
            })
        }
    }
}

async fn move_leader(call: Call) -> Result<(), Exit> {
    call.given.expect_args(1, "move-leader command needs 1 argument")?;
    let target_id = go::parse_uint(&call.given.arg(0), 16).map_err(Exit::bad_args)?;
    let output = Output::of(&call)?;
    for (_, client) in call.clients(false).await? {
        let status = client.status(StatusRequest {}).await?;
        let id = status.header.map_or(0, |header| header.member_id);
        if id != status.leader {
            continue;
        }
        let moved = client.move_leader(MoveLeaderRequest { target_id }).await?;
        let text = format!("Leadership transferred from {id:x} to {target_id:x}\n");
        return show(&output, "MoveLeaderResponse", &moved, text);
    }
    let text = format!("no leader endpoint given at [{}]", call.listed_endpoints().join(" "));
    Err(Exit::new(BAD_ARGS, text))
}

async fn downgrade(call: Call, action: DowngradeAction) -> Result<(), Exit> {
    let mut version = String::new();
    if action != DowngradeAction::Cancel {
        match call.given.args.len() {
            0 => return Err(Exit::bad_args("TARGET_VERSION not provided")),
            1 => version = call.given.arg(0),
            _ => return Err(Exit::bad_args("too many arguments")),
        }
        if version.is_empty() {
            return Err(Exit::bad_args("target version not provided"));
        }
    }
    let output = Output::of(&call)?;
    let client = call.client_with_timeout().await?;
    let answer = client.downgrade(DowngradeRequest { action: action.into(), version }).await;
    let answer = answer.map_err(|status| Exit::failed(error_text(&status)))?;
    let name = match action {
        DowngradeAction::Validate => "validate",
        DowngradeAction::Enable => "enable",
        DowngradeAction::Cancel => "cancel",
    };
    let text = format!("Downgrade {name} success, cluster version {}\n", answer.version);
    show(&output, "DowngradeResponse", &answer, text)
}
