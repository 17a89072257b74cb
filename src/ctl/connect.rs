//! Defines the global flags, and creates clients from them.

use std::{fs::File, io, time::Duration};

use actd_client::{
    Client, Options,
    tls::{self, Connector},
};
use actd_replica::discovery::dns::Resolver;
use actd_store::cluster::srv;

use super::{
    command::{BAD_ARGS, Call, Exit, Flag, NO_CONNECTION},
    go,
    output::{Format, error_text},
    terminal,
};

/// If no member accepts a connection, or if there is no leader, `actdctl` reports it after this time.
const GIVE_UP_AFTER: Duration = Duration::from_millis(1500);

pub const GLOBAL_FLAGS: &[Flag] = &[
    Flag::text("auth-jwt-token", "", "token to send with each request, instead of a user and password"),
    Flag::text("cacert", "", "file with the CA certificates that verify servers"),
    Flag::text("cert", "", "file with the client's TLS certificate"),
    Flag::duration("command-timeout", "5s", "time limit of short requests"),
    Flag::switch("debug", "print the values of all global flags"),
    Flag::duration("dial-timeout", "2s", "time limit for connecting, and for the login"),
    Flag::text("discovery-srv", "", "domain whose SRV records list the endpoints").short('d'),
    Flag::text("discovery-srv-name", "", "suffix of the service name in SRV records"),
    Flag::list("endpoints", "127.0.0.1:2379", "addresses of members"),
    Flag::switch("hex", "print keys and values as hexadecimal bytes"),
    Flag::switch_on("insecure-discovery", "accept endpoints without TLS from SRV records"),
    Flag::switch("insecure-skip-tls-verify", "accept any server certificate (only for tests)"),
    Flag::switch_on("insecure-transport", "connect without TLS unless another flag requires it"),
    Flag::duration("keepalive-time", "2s", "time between pings on an idle connection"),
    Flag::duration("keepalive-timeout", "6s", "time limit for the response to a ping"),
    Flag::text("key", "", "file with the private key of the client's TLS certificate"),
    Flag::int("max-recv-bytes", "0", "largest response in bytes (0: 2 GiB)"),
    Flag::int("max-request-bytes", "0", "largest request in bytes (0: 2 MiB)"),
    Flag::text("password", "", "password; --user must then contain only the name"),
    Flag::text("user", "", "name[:password]; prompts for the password if it is missing"),
    Flag::text("write-out", "simple", "format of the output: fields, json, protobuf, simple, table").short('w'),
];

/// The endpoints of a cluster, and the certificates and user for connecting to it. Certificates and keys are paths of
/// files.
#[derive(Clone, Debug, Default)]
pub struct Target {
    pub endpoints: Vec<String>,
    pub cert: String,
    pub key: String,
    pub cacert: String,
    pub insecure_transport: bool,
    pub insecure_skip_verify: bool,
    /// The servers' certificates must be valid for this name. If it is empty, they must be valid for the endpoint's
    /// host.
    pub server_name: String,
    /// Name and password.
    pub user: Option<(String, String)>,
}

impl Target {
    /// Returns the TLS connector for HTTP/1.1, or `None` if no setting requires TLS.
    pub fn tls(&self) -> Result<Option<Connector>, Exit> {
        let files = [&self.cert, &self.key, &self.cacert];
        for file in files.into_iter().filter(|file| !file.is_empty()) {
            File::open(file).map_err(|e| Exit::bad_args(open_error(file, &e)))?;
        }
        let needs_tls = files.into_iter().any(|file| !file.is_empty())
            || !self.insecure_transport
            || self.insecure_skip_verify
            || !self.server_name.is_empty();
        if !needs_tls {
            return Ok(None);
        }
        let settings = tls::Settings {
            cert_file: self.cert.clone(),
            key_file: self.key.clone(),
            trusted_ca_file: self.cacert.clone(),
            insecure_skip_verify: self.insecure_skip_verify,
            server_name: self.server_name.clone(),
            ..tls::Settings::default()
        };
        let connector = Connector::new(&settings).map_err(|e| Exit::bad_args(e.to_string()))?;
        Ok(Some(connector))
    }
}

/// Returns the error text of Go's `os.Open` for a file that cannot be opened.
pub fn open_error(file: &str, error: &io::Error) -> String {
    let reason = match error.kind() {
        io::ErrorKind::NotFound => "no such file or directory".to_owned(),
        io::ErrorKind::PermissionDenied => "permission denied".to_owned(),
        _ => error.to_string(),
    };
    format!("open {file}: {reason}")
}

/// Returns name and password from the values of `--user` and `--password`. Prompts for the password if it is missing.
pub fn name_and_password(user: &str, password: &str, prompt: &str) -> Result<Option<(String, String)>, Exit> {
    if user.is_empty() {
        return Ok(None);
    }
    if !password.is_empty() {
        return Ok(Some((user.to_owned(), password.to_owned())));
    }
    if let Some((name, password)) = user.split_once(':') {
        return Ok(Some((name.to_owned(), password.to_owned())));
    }
    let password = terminal::read_password(prompt)?;
    // If the user enters no password, the client does not log in.
    Ok((!password.is_empty()).then(|| (user.to_owned(), password)))
}

impl Call {
    /// Returns the timeout for short requests.
    pub fn timeout(&self) -> Option<Duration> {
        // Zero or a negative value does not disable the timeout. As in etcdctl, requests then fail at once.
        Some(self.given.duration("command-timeout").to_std())
    }

    /// Returns the value of `--endpoints`.
    pub fn listed_endpoints(&self) -> Vec<String> {
        self.given.list("endpoints")
    }

    pub async fn target(&self) -> Result<Target, Exit> {
        let given = &self.given;
        for flag in ["cert", "key", "cacert"] {
            if given.is_set(flag) && given.text(flag).is_empty() {
                return Err(Exit::bad_args(format!("empty string is passed to --{flag} option")));
            }
        }
        let mut target = Target {
            endpoints: self.listed_endpoints().iter().map(|endpoint| endpoint.trim().to_owned()).collect(),
            cert: given.text("cert").to_owned(),
            key: given.text("key").to_owned(),
            cacert: given.text("cacert").to_owned(),
            insecure_transport: given.is_on("insecure-transport"),
            insecure_skip_verify: given.is_on("insecure-skip-tls-verify"),
            server_name: String::new(),
            user: None,
        };
        let found = self.discover_endpoints().await?;
        if !found.is_empty() {
            target.endpoints = found;
        }
        if !given.is_on("insecure-discovery") {
            given.text("discovery-srv").clone_into(&mut target.server_name);
        }
        if given.text("auth-jwt-token").is_empty() {
            target.user = name_and_password(given.text("user"), given.text("password"), "Password: ")?;
        }
        Ok(target)
    }

    /// Looks up endpoints in DNS, if `--discovery-srv` is set.
    pub async fn discover_endpoints(&self) -> Result<Vec<String>, Exit> {
        let domain = self.given.text("discovery-srv");
        if domain.is_empty() {
            return Ok(Vec::new());
        }
        let suffix = match self.given.text("discovery-srv-name") {
            "" => String::new(),
            name => format!("-{name}"),
        };
        let (resolver, mut found, mut errors) = (Resolver::system(), Vec::new(), Vec::new());
        for (scheme, service) in [("https", "etcd-client-ssl"), ("http", "etcd-client")] {
            let service = format!("{service}{suffix}");
            match resolver.srv(&format!("_{service}._tcp.{domain}")).await {
                Ok(records) => {
                    found.extend(records.iter().map(|record| format!("{scheme}://{}", record.host_and_port())))
                }
                Err(reason) => errors.push(srv::lookup_error(&service, &reason)),
            }
        }
        if errors.len() == 2 {
            return Err(Exit::failed(format!("dns lookup errors: {}", errors.join(" and "))));
        }
        if !self.given.is_on("insecure-discovery") {
            found.retain(|endpoint| {
                let is_secure = endpoint.starts_with("https://");
                if !is_secure {
                    eprintln!("ignoring discovered insecure endpoint {}", go::quote(endpoint.as_bytes()));
                }
                is_secure
            });
        }
        Ok(found)
    }

    /// Returns a client without a timeout for its calls.
    pub async fn client(&self) -> Result<Client, Exit> {
        self.client_of(self.target().await?).await
    }

    /// Returns a client with the timeout `--command-timeout` for its calls.
    pub async fn client_with_timeout(&self) -> Result<Client, Exit> {
        Ok(self.client().await?.with_timeout(self.timeout()))
    }

    /// Returns a client for `target`, after logging in if a user is set.
    pub async fn client_of(&self, target: Target) -> Result<Client, Exit> {
        let client = self.lazy_client(target)?;
        let login_error = |error| Exit::new(NO_CONNECTION, error_text(&error));
        client.with_timeout(self.given.duration("dial-timeout").if_positive()).log_in().await.map_err(login_error)?;
        Ok(client)
    }

    /// Returns a client that connects and logs in when the first call is made.
    pub fn lazy_client(&self, target: Target) -> Result<Client, Exit> {
        // Report an invalid `--write-out` before a request is sent.
        Format::of(self)?;
        let given = &self.given;
        if given.is_on("debug") {
            GLOBAL_FLAGS.iter().for_each(|flag| {
                let variable = flag.name.to_uppercase().replace('-', "_");
                eprintln!("ETCDCTL_{variable}={}", given.text(flag.name));
            });
        }
        let limit = |flag, default| match usize::try_from(given.int(flag)) {
            Ok(0) | Err(_) => default,
            Ok(bytes) => bytes,
        };
        let mut options = Options::from(&target.endpoints);
        options.tls = target.tls()?.map(Connector::for_grpc);
        options.token = Some(given.text("auth-jwt-token").to_owned()).filter(|token| !token.is_empty());
        if let Some(limit) = given.duration("dial-timeout").if_positive() {
            options.connect_timeout = limit;
        }
        // Scripts can rely on etcdctl to wait for a restart or an election.
        options.give_up_after = (self.tool == "actdctl").then_some(GIVE_UP_AFTER);
        options.pings = given
            .duration("keepalive-time")
            .if_positive()
            .map(|interval| (interval, given.duration("keepalive-timeout").to_std()));
        options.max_request_bytes = limit("max-request-bytes", options.max_request_bytes);
        options.max_response_bytes = limit("max-recv-bytes", options.max_response_bytes);
        options.user = target.user;
        Client::new(options).map_err(|e| Exit::new(NO_CONNECTION, e.message()))
    }

    /// Returns one client for each endpoint in `--endpoints`. If `all_members` is set, uses the endpoints in the
    /// cluster's member list instead.
    pub async fn clients(&self, all_members: bool) -> Result<Vec<(String, Client)>, Exit> {
        let mut target = self.target().await?;
        let endpoints = match all_members {
            true => {
                let client = self.client_of(target.clone()).await?.with_timeout(self.timeout());
                let members = client.member_list(Default::default()).await.map_err(|status| {
                    let text = error_text(&status);
                    Exit::failed(format!("failed to fetch endpoints from etcd cluster member list: {text}"))
                })?;
                members.members.into_iter().flat_map(|member| member.client_urls).collect()
            }
            false => self.listed_endpoints(),
        };
        let mut clients = Vec::new();
        for endpoint in endpoints {
            target.endpoints = vec![endpoint.clone()];
            let client = self.lazy_client(target.clone())?;
            clients.push((endpoint, client.with_timeout(self.timeout())));
        }
        Ok(clients)
    }

    /// Parses the argument with this index as a hexadecimal lease ID. `describe` turns the reason of an error into the
    /// error text.
    pub fn hex_lease_id(&self, index: usize, describe: impl Fn(String) -> String) -> Result<i64, Exit> {
        go::parse_int(&self.given.arg(index), 16).map_err(|e| Exit::new(BAD_ARGS, describe(e)))
    }
}
