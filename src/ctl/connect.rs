//! Defines the global flags, and creates clients from them.

use std::time::Duration;

use actd_cli::{
    Arguments, Exit, FromCommandLine,
    connect::{Target, discover_endpoints},
    exit::{BAD_ARGS, NO_CONNECTION, error_text},
    go, split_list, values_as_text,
};
use actd_client::{Client, Options, tls::Connector};
use actd_kit::go::GoDuration;
use clap::{ArgMatches, Args, FromArgMatches, parser::ValueSource};

use crate::{
    output::{Format, FormatFlag},
    terminal,
};

/// If no member accepts a connection, or if there is no leader, `actdctl` reports it after this time.
const GIVE_UP_AFTER: Duration = Duration::from_millis(1500);

#[derive(Args, Clone, Debug)]
pub(crate) struct GlobalFlags {
    /// token to send with each request, instead of a user and password
    pub auth_jwt_token: String,
    /// file with the CA certificates that verify servers
    cacert: Option<String>,
    /// file with the client's TLS certificate
    cert: Option<String>,
    /// timeout for short requests
    #[arg(default_value = "5s")]
    command_timeout: GoDuration,
    /// print the values of all global flags
    debug: bool,
    /// timeout for connecting and authenticating
    #[arg(default_value = "2s")]
    pub dial_timeout: GoDuration,
    /// domain whose SRV records list the endpoints
    #[arg(short = 'd')]
    discovery_srv: String,
    /// suffix of the service name in SRV records
    discovery_srv_name: String,
    /// addresses of members
    #[arg(default_value = "127.0.0.1:2379")]
    endpoints: Vec<String>,
    /// print keys and values as hexadecimal bytes
    pub hex: bool,
    /// accept endpoints without TLS from SRV records
    #[arg(default_value = "true")]
    insecure_discovery: bool,
    /// accept any server certificate (only for tests)
    insecure_skip_tls_verify: bool,
    /// connect without TLS unless another flag requires it
    #[arg(default_value = "true")]
    insecure_transport: bool,
    /// time between pings on an idle connection
    #[arg(default_value = "2s")]
    keepalive_time: GoDuration,
    /// timeout for the response to a ping
    #[arg(default_value = "6s")]
    keepalive_timeout: GoDuration,
    /// file with the private key of the client's TLS certificate
    key: Option<String>,
    /// largest response in bytes (0: 2 GiB)
    max_recv_bytes: i64,
    /// largest request in bytes (0: 2 MiB)
    max_request_bytes: i64,
    /// password; --user must then contain only the name
    password: String,
    #[arg(help = "name[:password]; prompts for the password if it is missing")]
    pub user: String,
    #[command(flatten)]
    pub format: FormatFlag,
}

/// The arguments and global flags of a command that connects to a cluster.
#[derive(Clone, Debug)]
pub(crate) struct Call {
    pub given: Arguments,
    pub flags: GlobalFlags,
    /// Whether the user has set `--command-timeout`, even to its default.
    pub is_timeout_set: bool,
    /// The output of `--debug`.
    debug_text: String,
}

impl FromCommandLine for Call {
    fn from_command_line(given: Arguments, matches: &ArgMatches) -> Result<Self, clap::Error> {
        let variable = |(id, value): (String, String)| format!("ETCDCTL_{}={value}\n", id.to_uppercase());
        Ok(Self {
            given,
            flags: GlobalFlags::from_arg_matches(matches)?,
            is_timeout_set: matches.value_source("command_timeout") == Some(ValueSource::CommandLine),
            debug_text: values_as_text::<GlobalFlags>(matches).into_iter().map(variable).collect(),
        })
    }
}

/// Returns name and password from the values of `--user` and `--password`. Prompts for the password if it is missing.
pub(crate) fn name_and_password(user: &str, password: &str, prompt: &str) -> Result<Option<(String, String)>, Exit> {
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
    pub(crate) fn timeout(&self) -> Option<Duration> {
        // Zero or a negative value does not disable the timeout. As in etcdctl, requests then fail at once.
        Some(self.flags.command_timeout.to_std())
    }

    /// Returns the value of `--endpoints`.
    pub(crate) fn listed_endpoints(&self) -> Vec<String> {
        split_list(&self.flags.endpoints.join(","))
    }

    pub(crate) async fn target(&self) -> Result<Target, Exit> {
        let flags = &self.flags;
        for (flag, file) in [("cert", &flags.cert), ("key", &flags.key), ("cacert", &flags.cacert)] {
            if file.as_deref() == Some("") {
                return Err(Exit::bad_args(format!("empty string is passed to --{flag} option")));
            }
        }
        let mut target = Target {
            endpoints: self.listed_endpoints().iter().map(|endpoint| endpoint.trim().to_owned()).collect(),
            cert: flags.cert.clone().unwrap_or_default(),
            key: flags.key.clone().unwrap_or_default(),
            cacert: flags.cacert.clone().unwrap_or_default(),
            insecure_transport: flags.insecure_transport,
            insecure_skip_verify: flags.insecure_skip_tls_verify,
            server_name: String::new(),
            user: None,
        };
        let found =
            discover_endpoints(&flags.discovery_srv, &flags.discovery_srv_name, flags.insecure_discovery).await?;
        if !found.is_empty() {
            target.endpoints = found;
        }
        if !flags.insecure_discovery {
            flags.discovery_srv.clone_into(&mut target.server_name);
        }
        if flags.auth_jwt_token.is_empty() {
            target.user = name_and_password(&flags.user, &flags.password, "Password: ")?;
        }
        Ok(target)
    }

    /// Returns a client without a timeout for its calls.
    pub(crate) async fn client(&self) -> Result<Client, Exit> {
        self.client_of(self.target().await?).await
    }

    /// Returns a client with the timeout `--command-timeout` for its calls.
    pub(crate) async fn client_with_timeout(&self) -> Result<Client, Exit> {
        Ok(self.client().await?.with_timeout(self.timeout()))
    }

    /// Returns a client for `target`, after logging in if a user is set.
    pub(crate) async fn client_of(&self, target: Target) -> Result<Client, Exit> {
        let client = self.lazy_client(target)?;
        let login_error = |error| Exit::new(NO_CONNECTION, error_text(&error));
        client.with_timeout(self.flags.dial_timeout.if_positive()).log_in().await.map_err(login_error)?;
        Ok(client)
    }

    /// Returns `count` clients, each with a connection and a login of its own.
    pub(crate) async fn connections(&self, count: u64, timeout: Option<Duration>) -> Result<Vec<Client>, Exit> {
        let (target, mut clients) = (self.target().await?, Vec::new());
        for _ in 0..count {
            clients.push(self.client_of(target.clone()).await?.with_timeout(timeout));
        }
        Ok(clients)
    }

    /// Returns a client that connects and logs in when the first call is made.
    pub(crate) fn lazy_client(&self, target: Target) -> Result<Client, Exit> {
        // Report an invalid `--write-out` before a request is sent.
        Format::of(self)?;
        let flags = &self.flags;
        if flags.debug {
            eprint!("{}", self.debug_text);
        }
        let limit = |bytes: i64, default| match usize::try_from(bytes) {
            Ok(0) | Err(_) => default,
            Ok(bytes) => bytes,
        };
        let mut options = Options::from(&target.endpoints);
        options.tls = target.tls()?.map(Connector::for_grpc);
        options.token = Some(flags.auth_jwt_token.clone()).filter(|token| !token.is_empty());
        if let Some(limit) = flags.dial_timeout.if_positive() {
            options.connect_timeout = limit;
        }
        // Scripts can rely on etcdctl to wait for a restart or an election.
        options.give_up_after = (self.given.tool == "actdctl").then_some(GIVE_UP_AFTER);
        options.pings = flags.keepalive_time.if_positive().map(|interval| (interval, flags.keepalive_timeout.to_std()));
        options.max_request_bytes = limit(flags.max_request_bytes, options.max_request_bytes);
        options.max_response_bytes = limit(flags.max_recv_bytes, options.max_response_bytes);
        options.user = target.user;
        Client::new(options).map_err(|e| Exit::new(NO_CONNECTION, e.message()))
    }

    /// Returns one client for each endpoint in `--endpoints`. If `all_members` is set, uses the endpoints in the
    /// cluster's member list instead.
    pub(crate) async fn clients(&self, all_members: bool) -> Result<Vec<(String, Client)>, Exit> {
        let target = self.target().await?;
        let endpoints = if all_members {
            let client = self.client_of(target.clone()).await?.with_timeout(self.timeout());
            let members = client.member_list(Default::default()).await.map_err(|status| {
                let text = error_text(&status);
                Exit::failed(format!("failed to fetch endpoints from etcd cluster member list: {text}"))
            })?;
            members.members.into_iter().flat_map(|member| member.client_urls).collect()
        } else {
            self.listed_endpoints()
        };
        let client_at =
            |endpoint: &str| Ok::<_, Exit>(self.lazy_client(target.at(endpoint))?.with_timeout(self.timeout()));
        endpoints.into_iter().map(|endpoint| client_at(&endpoint).map(|client| (endpoint, client))).collect()
    }

    /// Parses the argument with this index as a hexadecimal lease ID. `describe` turns the reason of an error into the
    /// error text.
    pub(crate) fn hex_lease_id(&self, index: usize, describe: impl Fn(String) -> String) -> Result<i64, Exit> {
        go::parse_int(&self.given.arg(index), 16).map_err(|e| Exit::new(BAD_ARGS, describe(e)))
    }
}
