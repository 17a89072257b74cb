use super::{test_support::*, *};

#[tokio::test]
async fn records_from_udp_and_tcp_are_sorted_by_priority() {
    let records: &[(u16, &str, u16)] = &[(2, "b.example.org", 2), (1, "a.example.org", 1), (2, "a.example.org", 3)];
    // With the limit 0, every response over UDP is truncated, so the query is repeated over TCP.
    for limit in [512, 0] {
        let server = name_server(&[("_s._tcp.example.org", records)], limit).await;
        let found = resolver_at(&[server]).srv("_s._tcp.example.org").await.unwrap();
        let found: Vec<_> = found.iter().map(|r| (r.priority, r.target.as_str(), r.port)).collect();
        assert_eq!(found, [(1, "a.example.org.", 1), (2, "a.example.org.", 3), (2, "b.example.org.", 2)]);
    }
}

#[tokio::test]
async fn errors_contain_the_name_and_the_server() {
    let server = name_server(&[("empty.org", &[])], 512).await;
    let resolver = resolver_at(&[server]);
    for name in ["nobody.org", "empty.org", "nobody.org."] {
        assert_eq!(resolver.srv(name).await.unwrap_err(), format!("lookup {name} on {server}: no such host"));
    }
    let broken = resolver.srv("broken.org").await.unwrap_err();
    assert_eq!(broken, format!("lookup broken.org on {server}: server misbehaving"));
    let long = format!("{}.org", "x".repeat(64));
    assert_eq!(resolver.srv(&long).await.unwrap_err(), format!("lookup {long} on {server}: no such host"));
}

#[tokio::test]
async fn next_server_is_queried_after_a_timeout_or_failure() {
    let silent_socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let silent = silent_socket.local_addr().unwrap();
    let empty = name_server(&[], 512).await;
    let good = name_server(&[("broken.org", &[(0, "a", 1)]), ("x.org", &[(0, "a", 1)])], 512).await;
    let mut resolver = resolver_at(&[silent, good]);
    resolver.timeout = Duration::from_millis(200);
    assert_eq!(resolver.srv("x.org").await.unwrap().len(), 1);
    assert_eq!(resolver_at(&[empty, good]).srv("broken.org").await.unwrap().len(), 1);
    // If a server responds that the name does not exist, the next server is not queried.
    assert!(resolver_at(&[empty, good]).srv("x.org").await.unwrap_err().ends_with("no such host"));
    resolver.servers = vec![silent];
    assert_eq!(resolver.srv("x.org").await.unwrap_err(), format!("lookup x.org on {silent}: i/o timeout"));
}

#[tokio::test]
async fn short_names_are_completed_with_search_domains() {
    let server = name_server(&[("_s._tcp.db.here.org", &[(0, "a", 1)])], 512).await;
    let mut resolver = resolver_at(&[server]);
    resolver.search = vec!["there.org".into(), "here.org.".into()];
    assert_eq!(resolver.srv("_s._tcp.db").await.unwrap().len(), 1);
    assert_eq!(resolver.candidates("a.b"), ["a.b", "a.b.there.org", "a.b.here.org"]);
    assert_eq!(resolver.candidates("a.b."), ["a.b"]);
    resolver.ndots = 5;
    assert_eq!(resolver.candidates("a.b"), ["a.b.there.org", "a.b.here.org", "a.b"]);
    resolver.search.clear();
    let error = resolver.srv("_s._tcp.db").await.unwrap_err();
    assert_eq!(error, format!("lookup _s._tcp.db on {server}: no such host"));
}

#[test]
fn invalid_lines_of_resolv_conf_are_ignored() {
    let text = b"nonsense\nnameserver 10.0.0.1\nnameserver x\nnameserver fd00::1 # comment\nsearch a.org b.org\n\
                 nameserver 10.0.0.2\nnameserver 10.0.0.3\noptions ndots:5 attempts:3 timeout:2 whatever\n";
    assert_eq!(
        Resolver::parse(text),
        Resolver {
            servers: ["10.0.0.1:53", "[fd00::1]:53", "10.0.0.2:53"].map(|text| text.parse().unwrap()).to_vec(),
            search: vec!["a.org".into(), "b.org".into()],
            ndots: 5,
            timeout: Duration::from_secs(2),
            attempts: 3,
        }
    );
    let defaults = Resolver::parse(b"");
    assert_eq!(defaults.servers, ["127.0.0.1:53", "[::1]:53"].map(|text| text.parse().unwrap()));
    assert_eq!((defaults.ndots, defaults.timeout, defaults.attempts), (1, Duration::from_secs(5), 2));
}

#[test]
fn invalid_messages_do_not_panic() {
    use rand::{RngExt, SeedableRng, rngs::StdRng};
    let name = "_s._tcp.example.org";
    let known =
        [(name.to_owned(), vec![SrvRecord { priority: 1, weight: 2, target: "a.example.org.".into(), port: 3 }])];
    let good = answer(&known, &encode_query(7, name).unwrap(), false);
    assert!(matches!(parse_response(7, name, &good), Some(Answer::Records(_))));
    assert!(parse_response(8, name, &good).is_none());
    assert!(parse_response(7, "_s._tcp.example.com", &good).is_none());
    assert!(parse_response(7, name, &encode_query(7, name).unwrap()).is_none());
    let mut random = StdRng::seed_from_u64(1);
    for _ in 0..20_000 {
        let mut message = good.clone();
        for _ in 0..random.random_range(1..6) {
            let position = random.random_range(0..message.len());
            message[position] = random.random();
        }
        message.truncate(random.random_range(0..=message.len()));
        let _ = parse_response(7, name, &message);
    }
}
