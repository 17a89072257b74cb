//! Bootstrap through DNS (`--discovery-srv`). SRV records contain the hosts and ports of the initial members. There are
//! two DNS services: one for members that use TLS, and one for members that do not.
//!
//! This module builds the names of these services and evaluates their records. `lifecycle::joining::srv` queries DNS.

/// An SRV record from DNS, which contains the host and the port of one member.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SrvRecord {
    pub priority: u16,
    pub weight: u16,
    /// The host name of the member. It ends with a dot.
    pub target: String,
    pub port: u16,
}

impl SrvRecord {
    /// Returns `host:port` for use in a URL. The dot at the end of the host name is removed.
    pub fn host_and_port(&self) -> String {
        join_host_port(self.target.strip_suffix('.').unwrap_or(&self.target), self.port)
    }
}

fn join_host_port(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// A peer URL that this member advertises.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdvertisedUrl {
    /// The IP address and port of the URL, after its host name was resolved.
    pub address: String,
    pub scheme: String,
    pub url: String,
}

/// Returns the URL scheme and the name of both DNS services. The service with TLS comes first. `suffix` is the value of
/// `--discovery-srv-name`.
pub fn dns_services(suffix: &str) -> [(&'static str, String); 2] {
    let named = |service: &str| match suffix {
        "" => service.to_owned(),
        _ => format!("{service}-{suffix}"),
    };
    [("https", named("etcd-server-ssl")), ("http", named("etcd-server"))]
}

/// Converts the records of one DNS service to `name=url` pairs. The function `resolve` returns the IP address and port
/// of a record. If `advertised` contains this address, the record describes this member, and its name is `name`. The
/// other members get numbers as names. Unusable records are skipped. If all records are unusable, the last problem is
/// returned as an error.
pub fn members_from_records(
    (scheme, service): (&str, &str),
    name: &str,
    advertised: &[AdvertisedUrl],
    records: &[SrvRecord],
    resolve: impl Fn(&SrvRecord) -> Result<String, String>,
) -> Result<Vec<String>, String> {
    let mut members = Vec::new();
    let mut next_number = 0;
    let mut problem = None;
    for record in records {
        let address = match resolve(record) {
            Ok(address) => address,
            Err(reason) => {
                problem = Some(reason);
                continue;
            }
        };
        let url = format!("{scheme}://{}", record.host_and_port());
        // If two advertised URLs have the same address, the last one is used, as in etcd.
        let own = advertised.iter().rfind(|own| own.address == address);
        let member = match own {
            Some(_) if !name.is_empty() => name.to_owned(),
            _ => {
                next_number += 1;
                (next_number - 1).to_string()
            }
        };
        match own {
            Some(own) if own.scheme != scheme => {
                problem = Some(format!(
                    "bootstrap at {url} from DNS for {service} has scheme mismatch with expected peer {}",
                    own.url
                ));
            }
            _ => members.push(format!("{member}={url}")),
        }
    }
    match problem {
        Some(reason) if members.is_empty() => Err(lookup_error(service, &reason)),
        _ => Ok(members),
    }
}

/// Returns the error text for a DNS service that has no usable records.
pub fn lookup_error(service: &str, reason: &str) -> String {
    format!("error querying DNS SRV records for _{service} {reason}")
}

/// Joins the members of both DNS services into one list. Fails only if a query has failed and no members were found.
pub fn join_member_lists(answers: Vec<Result<Vec<String>, String>>) -> Result<String, String> {
    let (found, failed): (Vec<_>, Vec<_>) = answers.into_iter().partition(Result::is_ok);
    let found: Vec<String> = found.into_iter().flatten().flatten().collect();
    let failed: Vec<String> = failed.into_iter().filter_map(Result::err).collect();
    if found.is_empty() && !failed.is_empty() { Err(failed.join("\n")) } else { Ok(found.join(",")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLAIN_SERVICE: (&str, &str) = ("http", "etcd-server");

    fn record(target: &str, port: u16) -> SrvRecord {
        SrvRecord { priority: 0, weight: 0, target: target.into(), port }
    }

    fn advertised_url(address: &str, url: &str) -> AdvertisedUrl {
        let scheme = url.split(':').next().unwrap().to_owned();
        AdvertisedUrl { address: address.into(), scheme, url: url.into() }
    }

    /// Resolves test hosts: the host `a.` has the IP address 1.1.1.1, `b.` has 1.1.1.2, and so on.
    fn resolve(record: &SrvRecord) -> Result<String, String> {
        match record.target.as_bytes() {
            [letter @ b'a'..=b'f', b'.'] => Ok(format!("1.1.1.{}:{}", letter - b'a' + 1, record.port)),
            _ => Err(format!("lookup {}: no such host", record.target)),
        }
    }

    #[test]
    fn service_names_may_have_a_suffix() {
        // Reference: `tests/data/reference/limits.md`, section 17
        assert_eq!(dns_services(""), [("https", "etcd-server-ssl".into()), ("http", "etcd-server".into())]);
        assert_eq!(dns_services("x"), [("https", "etcd-server-ssl-x".into()), ("http", "etcd-server-x".into())]);
    }

    #[test]
    fn this_member_is_found_by_its_address_and_others_are_numbered() {
        let records = [record("a.", 1), record("b.", 1), record("c.", 1)];
        let found = members_from_records(
            PLAIN_SERVICE,
            "me",
            &[advertised_url("1.1.1.2:1", "http://other:1")],
            &records,
            resolve,
        );
        assert_eq!(found.unwrap(), ["0=http://a:1", "me=http://b:1", "1=http://c:1"]);
        // A record with the same host but another port describes another member.
        let found =
            members_from_records(PLAIN_SERVICE, "me", &[advertised_url("1.1.1.2:2", "http://b:2")], &records, resolve);
        assert_eq!(found.unwrap(), ["0=http://a:1", "1=http://b:1", "2=http://c:1"]);
        assert_eq!(
            members_from_records(
                PLAIN_SERVICE,
                "",
                &[advertised_url("1.1.1.1:1", "http://a:1")],
                &records[..1],
                resolve
            )
            .unwrap(),
            ["0=http://a:1"]
        );
        assert_eq!(members_from_records(PLAIN_SERVICE, "me", &[], &[], resolve), Ok(Vec::new()));
    }

    #[test]
    fn unusable_records_are_skipped() {
        let records = [record("zz.", 1), record("b.", 1), record("yy.", 1)];
        assert_eq!(members_from_records(PLAIN_SERVICE, "me", &[], &records, resolve).unwrap(), ["0=http://b:1"]);
        let unresolvable = [record("zz.", 1), record("yy.", 1)];
        assert_eq!(
            members_from_records(PLAIN_SERVICE, "me", &[], &unresolvable, resolve).unwrap_err(),
            "error querying DNS SRV records for _etcd-server lookup yy.: no such host"
        );
        let advertised = [advertised_url("1.1.1.2:1", "http://b:1")];
        let tls_service = ("https", "etcd-server-ssl");
        assert_eq!(
            members_from_records(tls_service, "me", &advertised, &records[1..2], resolve).unwrap_err(),
            "error querying DNS SRV records for _etcd-server-ssl bootstrap at https://b:1 from DNS for etcd-server-ssl \
             has scheme mismatch with expected peer http://b:1"
        );
        let records = [record("b.", 1), record("c.", 1)];
        assert_eq!(members_from_records(tls_service, "me", &advertised, &records, resolve).unwrap(), ["0=https://c:1"]);
    }

    #[test]
    fn one_failed_lookup_is_ignored() {
        let texts = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>();
        let failed = |text: &str| Err(text.to_owned());
        assert_eq!(
            join_member_lists(vec![failed("x"), Ok(texts(&["a=http://a:1", "0=http://b:1"]))]).unwrap(),
            "a=http://a:1,0=http://b:1"
        );
        assert_eq!(join_member_lists(vec![Ok(texts(&["0=https://b:1"])), failed("x")]).unwrap(), "0=https://b:1");
        let both = join_member_lists(vec![Ok(texts(&["0=https://b:1"])), Ok(texts(&["0=http://b:2"]))]);
        assert_eq!(both.unwrap(), "0=https://b:1,0=http://b:2");
        assert_eq!(join_member_lists(vec![failed("x"), failed("y")]).unwrap_err(), "x\ny");
        assert_eq!(join_member_lists(vec![Ok(Vec::new()), Ok(Vec::new())]).unwrap(), "");
    }

    #[test]
    fn ipv6_addresses_are_in_brackets() {
        assert_eq!(record("::1", 5).host_and_port(), "[::1]:5");
        assert_eq!(record("h.", 5).host_and_port(), "h:5");
    }
}
