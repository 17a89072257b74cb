//! The command `lease`: grants, renews, lists and revokes leases.

use std::io::Write;

use actd_cli::{
    Command, Exit, Task,
    exit::{NO_CONNECTION, error_text, write},
    go,
};
use actd_client::pb::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveResponse, LeaseLeasesRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest,
};
use clap::Args;

use crate::{
    connect::Call,
    output::{Format, Output, header_json_fields},
};

pub(crate) static LEASE: Command = Command::new("lease", "Grants, renews and revokes leases").group(&[
    &GRANT,
    &KEEP_ALIVE,
    &LIST,
    &REVOKE,
    &TIMETOLIVE,
]);

static GRANT: Command =
    Command::new("grant <ttl>", "Creates a lease that expires after <ttl> seconds").remote(|| Task::new(grant));

static KEEP_ALIVE: Command =
    Command::new("keep-alive [options] <leaseID>", "Renews a lease until the command is interrupted")
        .remote(|| Task::with_flags(keep_alive));

#[derive(Args)]
struct KeepAliveFlags {
    /// renew the lease once
    once: bool,
}

static LIST: Command = Command::new("list", "Lists all leases").remote(|| Task::new(list));

static REVOKE: Command =
    Command::new("revoke <leaseID>", "Revokes a lease and deletes its keys").remote(|| Task::new(revoke));

static TIMETOLIVE: Command = Command::new("timetolive <leaseID> [options]", "Shows the remaining time of a lease")
    .remote(|| Task::with_flags(time_to_live));

#[derive(Args)]
struct TimeToLiveFlags {
    /// also list its keys
    keys: bool,
}

/// Parses the only argument as a lease ID. Fails with `text` if there are more or fewer arguments.
fn lease_id(call: &Call, text: &str) -> Result<i64, Exit> {
    call.given.expect_args(1, text)?;
    call.hex_lease_id(0, |reason| format!("bad lease ID arg ({reason}), expecting ID in Hex"))
}

/// Converts any error of a call to an exit with the code for connection errors, as etcdctl does in some commands.
fn connection_error(status: actd_client::Error) -> Exit {
    Exit::new(NO_CONNECTION, error_text(&status))
}

async fn grant(call: Call) -> Result<(), Exit> {
    call.given.expect_args(1, "lease grant command needs TTL argument")?;
    let ttl = go::parse_int(&call.given.arg(0), 10).map_err(|e| Exit::bad_args(format!("bad TTL ({e})")))?;
    let output = Output::of(&call)?;
    let granted = call.client_with_timeout().await?.lease_grant(LeaseGrantRequest { ttl, id: 0 }).await;
    let lease = granted.map_err(|e| Exit::failed(format!("failed to grant lease ({})", error_text(&e))))?;
    if output.format == Format::Json {
        let (header, error) = (header_json_fields(lease.header.as_ref()), crate::output::json_string(&lease.error));
        return write(format!("{{{header}\"ID\":{},\"TTL\":{},\"Error\":{error}}}\n", lease.id, lease.ttl));
    }
    let simple = |out: &mut Vec<u8>| _ = writeln!(out, "lease {:016x} granted with TTL({}s)", lease.id, lease.ttl);
    output.show("LeaseGrantResponse", &lease, simple, |fields| {
        fields.header(lease.header.as_ref());
        fields.lease("ID", lease.id);
        fields.field("TTL", lease.ttl);
    })
}

async fn revoke(call: Call) -> Result<(), Exit> {
    let id = lease_id(&call, "lease revoke command needs 1 argument")?;
    let output = Output::of(&call)?;
    let revoked = call.client_with_timeout().await?.lease_revoke(LeaseRevokeRequest { id }).await;
    let revoked = revoked.map_err(|e| Exit::failed(format!("failed to revoke lease ({})", error_text(&e))))?;
    let simple = |out: &mut Vec<u8>| _ = writeln!(out, "lease {id:016x} revoked");
    output.show("LeaseRevokeResponse", &revoked, simple, |fields| fields.header(revoked.header.as_ref()))
}

async fn time_to_live(call: Call, flags: TimeToLiveFlags) -> Result<(), Exit> {
    let id = lease_id(&call, "lease timetolive command needs lease ID as argument")?;
    let (output, shows_keys) = (Output::of(&call)?, flags.keys);
    let request = LeaseTimeToLiveRequest { id, keys: shows_keys };
    let lease = call.client().await?.lease_time_to_live(request).await.map_err(connection_error)?;
    if output.format == Format::Json {
        use base64::{Engine, prelude::BASE64_STANDARD};
        let keys: Vec<_> = lease.keys.iter().map(|key| format!("\"{}\"", BASE64_STANDARD.encode(key))).collect();
        let keys = if keys.is_empty() { "null".to_owned() } else { format!("[{}]", keys.join(",")) };
        let (header, ttl, granted) = (header_json_fields(lease.header.as_ref()), lease.ttl, lease.granted_ttl);
        let json = format!("{{{header}\"id\":{id},\"ttl\":{ttl},\"granted-ttl\":{granted},\"keys\":{keys}}}\n");
        return write(json);
    }
    let simple = |out: &mut Vec<u8>| {
        if lease.granted_ttl == 0 && lease.ttl == -1 {
            _ = writeln!(out, "lease {id:016x} already expired");
            return;
        }
        _ = write!(out, "lease {id:016x} granted with TTL({}s), remaining({}s)", lease.granted_ttl, lease.ttl);
        if shows_keys {
            out.extend_from_slice(b", attached keys([");
            out.extend_from_slice(&lease.keys.join(&b" "[..]));
            out.extend_from_slice(b"])");
        }
        out.push(b'\n');
    };
    output.show("LeaseTimeToLiveResponse", &lease, simple, |fields| {
        fields.header(lease.header.as_ref());
        fields.lease("ID", lease.id);
        fields.field("TTL", lease.ttl);
        fields.field("GrantedTTL", lease.granted_ttl);
        lease.keys.iter().for_each(|key| fields.quoted_text("Key", key));
    })
}

async fn list(call: Call) -> Result<(), Exit> {
    let output = Output::of(&call)?;
    let found = call.client().await?.lease_leases(LeaseLeasesRequest {}).await.map_err(connection_error)?;
    if output.format == Format::Json {
        let leases: Vec<_> = found.leases.iter().map(|lease| format!("{{\"id\":{}}}", lease.id)).collect();
        let json = format!("{{{}\"leases\":[{}]}}\n", header_json_fields(found.header.as_ref()), leases.join(","));
        return write(json);
    }
    let simple = |out: &mut Vec<u8>| {
        _ = writeln!(out, "found {} leases", found.leases.len());
        found.leases.iter().for_each(|lease| _ = writeln!(out, "{:016x}", lease.id));
    };
    output.show("LeaseLeasesResponse", &found, simple, |fields| {
        fields.header(found.header.as_ref());
        found.leases.iter().for_each(|lease| fields.lease("ID", lease.id));
    })
}

async fn keep_alive(call: Call, flags: KeepAliveFlags) -> Result<(), Exit> {
    let id = lease_id(&call, "lease keep-alive command needs lease ID as argument")?;
    let output = Output::of(&call)?;
    let show = |lease: &LeaseKeepAliveResponse| {
        if output.format == Format::Json {
            let header = header_json_fields(lease.header.as_ref());
            return write(format!("{{{header}\"ID\":{},\"TTL\":{}}}\n", lease.id, lease.ttl));
        }
        let simple =
            |out: &mut Vec<u8>| _ = writeln!(out, "lease {:016x} keepalived with TTL({})", lease.id, lease.ttl);
        output.show("LeaseKeepAliveResponse", lease, simple, |fields| {
            fields.header(lease.header.as_ref());
            fields.lease("ID", lease.id);
            fields.field("TTL", lease.ttl);
        })
    };
    let client = call.client().await?;
    if flags.once {
        return show(&client.lease_keep_alive_once(id).await.map_err(connection_error)?);
    }
    let mut renewals = client.lease_keep_alive(id);
    while let Some(renewed) = renewals.next().await.map_err(connection_error)? {
        show(&renewed)?;
    }
    if output.format == Format::Simple {
        write(format!("lease {id:016x} expired or revoked.\n"))?;
    }
    Ok(())
}
