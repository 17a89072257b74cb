//! The command `gateway`: forwards each TCP connection to a member, without interpreting the data.

use std::{
    io::{self, ErrorKind},
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use actd_cli::{Arguments, Command, Exit, Task};
use actd_client::names;
use actd_kit::{actor::spawn_task, go::GoDuration, web::listen::accept_next};
use clap::Args;
use futures_util::future::join_all;
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpSocket, TcpStream},
    time::{sleep, timeout},
};

use super::{CommonFlags, start_log};

/// Time limit for a new attempt to connect to an unreachable member. The limit includes the lookup of the member's host
/// name, which takes long if a name server does not answer.
const RETRY_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) static START: Command = Command::new("start", "Starts the gateway").local(|| Task::with_flags(start));

#[derive(Args)]
struct Flags {
    #[command(flatten)]
    common: CommonFlags,
    /// file with the CA certificates that verify members from SRV records
    trusted_ca_file: String,
    /// time after which a member that failed is tried again
    #[arg(default_value = "1m0s")]
    retry_delay: GoDuration,
}

struct Member {
    address: String,
    is_reachable: AtomicBool,
}

async fn start(_: Arguments, flags: Flags) -> Result<(), Exit> {
    start_log("info")?;
    let members = flags.common.members().await?;
    let parse_address = |endpoint: &String| {
        let address = endpoint.split_once("://").map_or(&endpoint[..], |(_, rest)| rest);
        let has_port =
            address.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok());
        has_port.then(|| address.to_owned()).ok_or_else(|| Exit::failed(format!("error parsing endpoint {endpoint:?}")))
    };
    let members = members.iter().map(parse_address).collect::<Result<Vec<_>, _>>()?;
    let listen = &flags.common.listen_addr;
    let listen_addresses =
        names::resolve(listen).await.map_err(|_| Exit::failed(format!("failed to resolve listen host: {listen}")))?;
    for member in &members {
        let member_addresses = names::resolve(member)
            .await
            .map_err(|_| Exit::failed(format!("failed to resolve endpoint host: {member}")))?;
        if member_addresses.iter().any(|address| listen_addresses.contains(address)) {
            let text = format!(
                "SRV or endpoint ({member}->{member}) should not resolve to the gateway listen addr ({listen})"
            );
            return Err(Exit::failed(text));
        }
    }
    if members.is_empty() {
        return Err(Exit::failed("no endpoints found"));
    }
    let listener = TcpListener::bind(&listen_addresses[..])
        .await
        .map_err(|e| Exit::failed(format!("cannot listen on {listen}: {e}")))?;
    tracing::info!(endpoints = ?members, "ready to proxy client requests");
    let members = members.into_iter().map(|address| Member { address, is_reachable: AtomicBool::new(true) });
    serve(listener, members.collect(), flags.retry_delay.to_std()).await
}

async fn serve(listener: TcpListener, members: Arc<[Member]>, retry_delay: Duration) -> Result<(), Exit> {
    let next_member = Arc::new(AtomicUsize::new(0));
    spawn_task(check_unreachable_members(members.clone(), retry_delay.max(Duration::from_millis(1))));
    loop {
        let (mut client, _) = accept_next(|| listener.accept()).await;
        let (members, next_member) = (members.clone(), next_member.clone());
        tokio::spawn(async move {
            let Ok(own_address) = client.local_addr() else { return };
            let Some(mut member) = connect(&members, &next_member, own_address.ip()).await else { return };
            let _ = (client.set_nodelay(true), member.set_nodelay(true));
            let _ = copy_bidirectional(&mut client, &mut member).await;
        });
    }
}

/// Connects to a member. Each call begins with the next reachable member. If the connection fails, the member counts as
/// unreachable, and the next one is tried. Returns `None` if no member can be reached. `own_address` is the address of
/// this gateway that the client has used.
async fn connect(members: &[Member], next_member: &AtomicUsize, own_address: IpAddr) -> Option<TcpStream> {
    for _ in 0..members.len() {
        let reachable: Vec<&Member> = members.iter().filter(|member| member.is_reachable.load(Relaxed)).collect();
        let member = reachable.get(next_member.fetch_add(1, Relaxed) % reachable.len().max(1))?;
        match connect_from(own_address.to_canonical(), &member.address).await {
            Ok(stream) => return Some(stream),
            Err(e) if e.kind() == ErrorKind::Unsupported => tracing::warn!(endpoint = member.address, "{e}"),
            Err(e) => {
                tracing::warn!(endpoint = member.address, "deactivated endpoint: {e}");
                member.is_reachable.store(false, Relaxed);
            }
        }
    }
    None
}

/// Connects to a member for a client that has reached this gateway at `own_address`.
///
/// Members give additional rights to clients on their own machine. Clients of other machines must not get these rights
/// through this gateway. So if the member has a loopback address, their connections come from `own_address`, which is
/// not loopback.
async fn connect_from(own_address: IpAddr, member: &str) -> io::Result<TcpStream> {
    let is_remote_client = !own_address.is_loopback();
    let text = "a client on another machine cannot use this loopback address; use another address of the member";
    let mut result = Err(io::Error::new(ErrorKind::Unsupported, text));
    for address in names::resolve(member).await? {
        result = if !address.ip().is_loopback() || !is_remote_client {
            TcpStream::connect(address).await
        } else if address.is_ipv4() != own_address.is_ipv4() {
            // An IPv6 address cannot connect to an IPv4 address.
            continue;
        } else {
            let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
            socket.bind((own_address, 0).into()).map_err(|e| io::Error::new(ErrorKind::Unsupported, e))?;
            socket.connect(address).await
        };
        if result.is_ok() {
            break;
        }
    }
    result
}

async fn check_unreachable_members(members: Arc<[Member]>, interval: Duration) {
    loop {
        sleep(interval).await;
        // Try all unreachable members at once, so that a member that does not answer does not delay the others.
        let unreachable = members.iter().filter(|member| !member.is_reachable.load(Relaxed));
        let attempts = unreachable.map(async |member| {
            if let Ok(Ok(_)) = timeout(RETRY_TIMEOUT, names::connect(&member.address)).await {
                tracing::info!(endpoint = member.address, "activated endpoint");
                member.is_reachable.store(true, Relaxed);
            }
        });
        join_all(attempts).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn clients_of_other_machines_do_not_look_local() {
        let member = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let member_address = member.local_addr().unwrap().to_string();
        let client_address = async |own_address: IpAddr| {
            let stream = connect_from(own_address, &member_address).await?;
            assert_eq!(member.accept().await?.1, stream.local_addr()?);
            stream.local_addr().map(|address| address.ip())
        };
        assert!(client_address("127.0.0.1".parse().unwrap()).await.unwrap().is_loopback());
        assert!(client_address("::1".parse().unwrap()).await.unwrap().is_loopback());
        let other_family = client_address("2001:db8::1".parse().unwrap()).await;
        assert_eq!(other_family.unwrap_err().kind(), ErrorKind::Unsupported);
        // A machine without a network has only loopback addresses.
        if let Ok(own_address @ IpAddr::V4(_)) = actd_kit::web::default_host() {
            assert_eq!(client_address(own_address).await.unwrap(), own_address);
        }
    }

    #[tokio::test]
    async fn a_member_that_does_not_answer_does_not_delay_the_others() {
        // This socket accepts a single connection. Later ones get no answer.
        let silent = TcpSocket::new_v4().unwrap();
        silent.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let silent = silent.listen(0).unwrap();
        let _only_connection = TcpStream::connect(silent.local_addr().unwrap()).await.unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addresses = [&silent, &listener].map(|listener| listener.local_addr().unwrap().to_string());
        let members: Arc<[Member]> =
            addresses.map(|address| Member { address, is_reachable: AtomicBool::new(false) }).into();
        let is_reachable = async {
            while !members[1].is_reachable.load(Relaxed) {
                sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::select! {
            () = check_unreachable_members(members.clone(), Duration::from_millis(1)) => {}
            () = is_reachable => {}
            () = sleep(RETRY_TIMEOUT / 2) => panic!("the second member is still unreachable"),
        }
    }
}
