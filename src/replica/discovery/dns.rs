//! Looks up DNS SRV records, which the system's resolver functions do not support. The name servers and search domains
//! come from `/etc/resolv.conf`. The system resolves host names to addresses, and also reads `/etc/hosts` for this.

use std::{
    hash::{BuildHasher, Hasher, RandomState},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use actd_client::names;
use actd_store::cluster::srv::SrvRecord;
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, TYPE, rdata::RData};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpStream, UdpSocket},
    time::timeout,
};

const RESOLV_CONF: &str = "/etc/resolv.conf";
const DNS_PORT: u16 = 53;
/// Maximum number of name servers, as in the system's resolver.
const SERVERS_MAX: usize = 3;
/// Buffer size for a response. The standard allows 512 bytes, but some servers send more.
const DATAGRAM_MAX: usize = 4096;
const NO_SUCH_HOST: &str = "no such host";

/// A resolver for SRV records, with the settings of the system's resolver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Resolver {
    pub servers: Vec<SocketAddr>,
    /// Domains that are appended to a name.
    pub search: Vec<String>,
    /// A name with at least this many dots is looked up unchanged first, and then with the search domains.
    pub ndots: usize,
    /// Time limit for the response of one server.
    pub timeout: Duration,
    /// How many times each server is queried before the lookup fails.
    pub attempts: u32,
}

/// The response of one server.
enum Answer {
    Records(Vec<SrvRecord>),
    /// The name does not exist or has no SRV records.
    NotFound,
    /// The response is too long for UDP.
    Truncated,
    /// The server could not answer, so the next one is queried.
    Failed(&'static str),
}

impl Resolver {
    pub fn system() -> Self {
        // If the file is missing, a name server on this machine is used. Invalid lines are ignored.
        Self::parse(&std::fs::read(RESOLV_CONF).unwrap_or_default())
    }

    fn parse(text: &[u8]) -> Self {
        let (settings, _) = resolv_conf::Config::parse_with_errors(text);
        let server = |ip: &resolv_conf::ScopedIp| SocketAddr::new(ip.into(), DNS_PORT);
        Self {
            servers: settings.get_nameservers_or_local().iter().take(SERVERS_MAX).map(server).collect(),
            search: settings.get_last_search_or_domain().cloned().collect(),
            ndots: settings.ndots as usize,
            timeout: Duration::from_secs(settings.timeout.max(1).into()),
            attempts: settings.attempts.max(1),
        }
    }

    /// The SRV records of a name, sorted by priority.
    pub async fn srv(&self, name: &str) -> Result<Vec<SrvRecord>, String> {
        let mut problem = String::new();
        for candidate in self.candidates(name) {
            match self.query_servers(&candidate).await {
                Ok(mut records) => {
                    records.sort();
                    return Ok(records);
                }
                Err(reason) => problem = reason,
            }
        }
        Err(format!("lookup {name}{problem}"))
    }

    /// The absolute names that `name` may stand for, in the order in which they are tried.
    fn candidates(&self, name: &str) -> Vec<String> {
        if let Some(absolute) = name.strip_suffix('.') {
            return vec![absolute.to_owned()];
        }
        let searched = self.search.iter().map(|domain| format!("{name}.{}", domain.trim_end_matches('.')));
        let has_enough_dots = name.matches('.').count() >= self.ndots;
        let first = has_enough_dots.then(|| name.to_owned());
        let last = (!has_enough_dots).then(|| name.to_owned());
        first.into_iter().chain(searched).chain(last).collect()
    }

    /// Queries the servers one after the other until one responds. Error texts have the form ` on SERVER: REASON`, so
    /// that the caller can put the name before them.
    async fn query_servers(&self, name: &str) -> Result<Vec<SrvRecord>, String> {
        let mut problem = String::new();
        for server in (0..self.attempts).flat_map(|_| &self.servers) {
            let reason = match timeout(self.timeout, query(*server, name)).await {
                Ok(Ok(Answer::Records(records))) => return Ok(records),
                Ok(Ok(Answer::NotFound)) => return Err(format!(" on {server}: {NO_SUCH_HOST}")),
                Ok(Ok(Answer::Truncated)) => "answer too long".to_owned(),
                Ok(Ok(Answer::Failed(reason))) => reason.to_owned(),
                Ok(Err(e)) => e.to_string(),
                Err(_) => "i/o timeout".to_owned(),
            };
            problem = format!(" on {server}: {reason}");
        }
        Err(problem)
    }
}

/// Queries a server over UDP, and repeats the query over TCP if the response is too long.
async fn query(server: SocketAddr, name: &str) -> std::io::Result<Answer> {
    // A random id, like the random port, protects against forged responses.
    let id = RandomState::new().build_hasher().finish() as u16;
    let Some(question) = encode_query(id, name) else { return Ok(Answer::NotFound) };
    let local: IpAddr = if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((local, 0)).await?;
    socket.connect(server).await?;
    socket.send(&question).await?;
    let mut datagram = vec![0; DATAGRAM_MAX];
    let answer = loop {
        let length = socket.recv(&mut datagram).await?;
        // Ignore datagrams that do not belong to this query.
        if let Some(answer) = parse_response(id, name, &datagram[..length]) {
            break answer;
        }
    };
    if !matches!(answer, Answer::Truncated) {
        return Ok(answer);
    }
    let mut stream = TcpStream::connect(server).await?;
    let length = u16::try_from(question.len()).expect("a query is shorter than 64 KiB");
    stream.write_all(&[&length.to_be_bytes()[..], &question].concat()).await?;
    let length = stream.read_u16().await?;
    let mut message = vec![0; length.into()];
    stream.read_exact(&mut message).await?;
    Ok(parse_response(id, name, &message).unwrap_or(Answer::Failed("cannot unmarshal DNS message")))
}

/// Encodes a query for SRV records. Returns `None` if `name` is not a valid DNS name.
fn encode_query(id: u16, name: &str) -> Option<Vec<u8>> {
    let mut packet = Packet::new_query(id);
    packet.set_flags(PacketFlag::RECURSION_DESIRED);
    packet.questions.push(Question::new(Name::new(name).ok()?, TYPE::SRV.into(), CLASS::IN.into(), false));
    packet.build_bytes_vec().ok()
}

/// Parses a response. Returns `None` if it does not belong to this query.
fn parse_response(id: u16, name: &str, message: &[u8]) -> Option<Answer> {
    let packet = Packet::parse(message).ok()?;
    let question = packet.questions.first()?;
    let is_response = packet.id() == id
        && packet.has_flags(PacketFlag::RESPONSE)
        && question.qtype == TYPE::SRV.into()
        && question.qname.to_string().eq_ignore_ascii_case(&Name::new(name).ok()?.to_string());
    if !is_response {
        return None;
    }
    if packet.has_flags(PacketFlag::TRUNCATION) {
        return Some(Answer::Truncated);
    }
    match packet.rcode() {
        RCODE::NoError => {}
        RCODE::NameError => return Some(Answer::NotFound),
        _ => return Some(Answer::Failed("server misbehaving")),
    }
    let record = |data: &RData| match data {
        RData::SRV(srv) => Some(SrvRecord {
            priority: srv.priority,
            weight: srv.weight,
            target: format!("{}.", srv.target),
            port: srv.port,
        }),
        _ => None,
    };
    let records: Vec<SrvRecord> = packet.answers.iter().filter_map(|answer| record(&answer.rdata)).collect();
    Some(if records.is_empty() { Answer::NotFound } else { Answer::Records(records) })
}

/// Resolves `host:port`. Prefers IPv4 addresses, because not every network supports IPv6.
pub async fn resolve_address(host_and_port: &str) -> Result<SocketAddr, String> {
    let host = host_and_port.rsplit_once(':').map_or(host_and_port, |(host, _)| host);
    if host.is_empty() {
        // An SRV record without a target means that the domain does not offer the service.
        return Err(format!("lookup .: {NO_SUCH_HOST}"));
    }
    let addresses = names::resolve(host_and_port).await.map_err(|e| format!("lookup {host}: {e}"))?;
    let best = addresses.iter().find(|address| address.is_ipv4()).or(addresses.first());
    best.copied().ok_or_else(|| format!("lookup {host}: {NO_SUCH_HOST}"))
}

pub mod test_support;
#[cfg(test)]
mod tests;
