//! A name server for tests.

use simple_dns::{ResourceRecord, rdata::SRV};
use tokio::net::TcpListener;

use super::*;

/// A name and its SRV records as (priority, target, port).
type NameRecords<'a> = (&'a str, &'a [(u16, &'a str, u16)]);

/// Starts a name server on loopback that serves these SRV records. For other names it responds that the name does not
/// exist, or with a server failure if the name contains `broken`. Over UDP, responses longer than `limit` bytes are
/// truncated.
pub async fn name_server(known: &[NameRecords<'_>], limit: usize) -> SocketAddr {
    let known: Vec<(String, Vec<SrvRecord>)> = known
        .iter()
        .map(|(name, records)| {
            let record = |(priority, target, port): &(u16, &str, u16)| SrvRecord {
                priority: *priority,
                weight: 0,
                target: (*target).to_owned(),
                port: *port,
            };
            ((*name).to_owned(), records.iter().map(record).collect())
        })
        .collect();
    let (udp, tcp) = loop {
        let udp = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        // UDP and TCP need the same port. Try another one if it is in use.
        if let Ok(tcp) = TcpListener::bind(udp.local_addr().unwrap()).await {
            break (udp, tcp);
        }
    };
    let server = udp.local_addr().unwrap();
    let known_for_tcp = known.clone();
    tokio::spawn(async move {
        let mut datagram = [0; 512];
        while let Ok((length, client)) = udp.recv_from(&mut datagram).await {
            // The resolver must ignore this invalid response.
            udp.send_to(b"noise", client).await.unwrap();
            let full_answer = answer(&known, &datagram[..length], false);
            let sent = if full_answer.len() > limit { answer(&known, &datagram[..length], true) } else { full_answer };
            udp.send_to(&sent, client).await.unwrap();
        }
    });
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = tcp.accept().await {
            let length = stream.read_u16().await.unwrap();
            let mut question = vec![0; length.into()];
            stream.read_exact(&mut question).await.unwrap();
            let answer = answer(&known_for_tcp, &question, false);
            stream.write_u16(answer.len() as u16).await.unwrap();
            stream.write_all(&answer).await.unwrap();
        }
    });
    server
}

pub fn answer(known: &[(String, Vec<SrvRecord>)], question: &[u8], truncated: bool) -> Vec<u8> {
    let question = Packet::parse(question).unwrap();
    assert!(question.has_flags(PacketFlag::RECURSION_DESIRED));
    let srv_question = question.questions[0].clone();
    let name = srv_question.qname.to_string();
    let mut packet = Packet::new_reply(question.id());
    packet.questions.push(srv_question.clone());
    let found = known.iter().find(|(known_name, _)| *known_name == name);
    *packet.rcode_mut() = match (found, name.contains("broken")) {
        (Some(_), _) => RCODE::NoError,
        (None, true) => RCODE::ServerFailure,
        (None, false) => RCODE::NameError,
    };
    if truncated {
        packet.set_flags(PacketFlag::TRUNCATION);
    } else {
        for record in found.iter().flat_map(|(_, records)| records) {
            let target = Name::new(record.target.trim_end_matches('.')).unwrap();
            let srv = SRV { priority: record.priority, weight: record.weight, port: record.port, target };
            packet.answers.push(ResourceRecord::new(srv_question.qname.clone(), CLASS::IN, 60, RData::SRV(srv)));
        }
    }
    packet.build_bytes_vec_compressed().unwrap()
}

pub fn resolver_at(servers: &[SocketAddr]) -> Resolver {
    Resolver { servers: servers.to_vec(), search: Vec::new(), ndots: 1, timeout: Duration::from_secs(5), attempts: 1 }
}
