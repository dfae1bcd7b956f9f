//! Connects commands to a cluster.

use std::{
    io::{self, IsTerminal},
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use clap::{Args, builder::FalseyValueParser};
#[cfg(feature = "tls")]
use coracle::client::ClientTls;
use coracle::{
    client::{Client, ClientOptions, ConnectError, Credentials, NodeView},
    level::{Error, HandleOptions, Level},
};
use tokio::time::{Instant, sleep, timeout};

use super::{
    exit::{Code, Failure, Outcome},
    input, out, parse,
};

pub(crate) const ENDPOINTS_VARIABLE: &str = "CORACLE_ENDPOINTS";
const CREDENTIALS_VARIABLE: &str = "CORACLE_CREDENTIALS";

/// Options for the connection to a cluster.
#[derive(Debug, Args)]
#[command(next_help_heading = "Client options (all commands except serve)")]
pub struct ClusterArgs {
    /// Client addresses of the cluster's nodes; any subset will do
    #[arg(
        long,
        global = true,
        env = ENDPOINTS_VARIABLE,
        hide_env_values = true,
        value_name = "HOST:PORT,…",
        value_delimiter = ',',
        value_parser = parse::endpoint_or_url,
        default_value = "127.0.0.1:9590,127.0.0.1:9591,127.0.0.1:9592"
    )]
    pub endpoints: Vec<String>,
    /// Timeout per operation, including retries [default: 10s; 60s for join, leave, import and export; none for defrag]
    #[arg(long, global = true, value_name = "DURATION", value_parser = parse::duration)]
    timeout: Option<Duration>,
    /// File containing a token or USER:PASSWORD
    #[arg(long, global = true, env = CREDENTIALS_VARIABLE, hide_env_values = true, value_name = "FILE")]
    credentials: Option<PathBuf>,
    /// Don't discover new members or probe their advertised addresses
    #[arg(long, global = true, env = "CORACLE_NO_MEMBER_REFRESH", value_parser = FalseyValueParser::new())]
    no_member_refresh: bool,
    /// The files for TLS.
    #[cfg(feature = "tls")]
    #[command(flatten)]
    pub tls: ClientTlsArgs,
    /// Print JSON, one value per line
    #[arg(long, global = true, help_heading = "Output")]
    pub json: bool,
}

impl ClusterArgs {
    /// Converts `https://` endpoints to addresses, provided that the client will use TLS.
    pub(crate) fn without_https(mut self) -> Outcome<ClusterArgs> {
        #[cfg(feature = "tls")]
        let has_ca = self.tls.tls_ca.is_some() || std::env::var_os(CA_VARIABLE).is_some_and(|file| !file.is_empty());
        #[cfg(not(feature = "tls"))]
        let has_ca = false;
        for endpoint in &mut self.endpoints {
            match endpoint.strip_prefix(parse::HTTPS) {
                Some(address) if has_ca => *endpoint = address.to_owned(),
                Some(_) => return Err(Failure::new(Code::Usage, "an https:// endpoint requires --tls-ca")),
                None => {}
            }
        }
        Ok(self)
    }

    /// Returns the operation timeout.
    pub fn timeout(&self) -> Duration {
        self.timeout_or(Duration::from_secs(10))
    }

    /// Returns the operation timeout, or `default` if the user has not set one.
    pub fn timeout_or(&self, default: Duration) -> Duration {
        self.timeout.unwrap_or(default)
    }

    /// Reads the user's credentials, if any.
    pub fn credentials(&self) -> Outcome<Option<Credentials>> {
        let Some(file) = &self.credentials else { return Ok(None) };
        let is_variable = std::env::var_os(CREDENTIALS_VARIABLE).is_some_and(|value| value == **file);
        let source = if is_variable { CREDENTIALS_VARIABLE } else { "--credentials" };
        let text = input::line(file, source).map_err(|failure| {
            failure.hint("--credentials takes a file containing a token or USER:PASSWORD. If all credentials are lost, see `coracle user recover --help`.")
        })?;
        Ok(Some(match text.split_once(':') {
            Some((user, password)) => Credentials::Password { user: user.to_owned(), password: password.to_owned() },
            None => Credentials::Token(text),
        }))
    }
}

/// Files for connections to a cluster. The options have the same names and IDs as those of `serve`, which take their
/// place there.
#[cfg(feature = "tls")]
#[derive(Debug, Args)]
pub struct ClientTlsArgs {
    /// Connect over TLS and verify the nodes against this CA certificate [env: CORACLE_CLIENT_TLS_CA=]
    #[arg(long, global = true, value_name = "FILE")]
    tls_ca: Option<PathBuf>,
    /// Authenticate with this client certificate instead of --credentials [env: CORACLE_CLIENT_TLS_CERT=]
    #[arg(long, global = true, value_name = "FILE")]
    tls_cert: Option<PathBuf>,
    /// Private key for --tls-cert [env: CORACLE_CLIENT_TLS_KEY=]
    #[arg(long, global = true, value_name = "FILE")]
    tls_key: Option<PathBuf>,
}

#[cfg(feature = "tls")]
const CA_VARIABLE: &str = "CORACLE_CLIENT_TLS_CA";

#[cfg(feature = "tls")]
impl ClientTlsArgs {
    const FILE_BYTES_MAX: u64 = 1 << 20;

    /// Reads the CA certificate, the client certificate and its key.
    pub fn files(&self) -> Outcome<[Option<bytes::Bytes>; 3]> {
        // The `serve` variables must not apply here, because many nodes have certificates but no client TLS.
        let path = |option: &Option<PathBuf>, variable: &str| {
            let variable = || std::env::var_os(variable).filter(|file| !file.is_empty()).map(PathBuf::from);
            option.clone().or_else(variable)
        };
        let read = |file: PathBuf| input::file(&file, ClientTlsArgs::FILE_BYTES_MAX).map(input::without_mark);
        let ca = path(&self.tls_ca, CA_VARIABLE).map(read).transpose()?;
        let certificate = path(&self.tls_cert, "CORACLE_CLIENT_TLS_CERT").map(read).transpose()?;
        let key = path(&self.tls_key, "CORACLE_CLIENT_TLS_KEY");
        let key = key.map(|file| input::check_secret_file(&file, "--tls-key").and_then(|()| read(file))).transpose()?;
        Ok([ca, certificate, key])
    }

    /// Reads the files. Returns `None` for connections without TLS.
    pub fn load(&self) -> Outcome<Option<ClientTls>> {
        match self.files()?.into() {
            (None, None, None) => Ok(None),
            (Some(ca), None, None) => Ok(Some(ClientTls::new(ca))),
            (Some(ca), Some(certificate), Some(key)) => Ok(Some(ClientTls::new(ca).with_certificate(certificate, key))),
            _ => Err(Failure::new(Code::Usage, "--tls-cert and --tls-key must be used together, and require --tls-ca")),
        }
    }
}

/// Time that the `Level` handle waits beyond its client's deadline.
const GRACE: Duration = Duration::from_millis(20);

/// The client's maximum retry backoff. It can give up this long before its deadline, when no further pause fits.
const CLIENT_PAUSE_MAX: Duration = Duration::from_millis(250);

/// Time that a command waits for its session to close: enough to send the request, and for a healthy cluster to reply.
const CLOSE_WAIT_MIN: Duration = Duration::from_millis(100);
pub(crate) const CLOSE_WAIT_MAX: Duration = Duration::from_secs(1);

/// Creates a cluster client, which connects on the first request.
pub fn client(cluster: &ClusterArgs) -> Outcome<Client> {
    client_within(cluster, cluster.timeout())
}

/// Returns a client whose requests may take up to `deadline`.
pub fn client_within(cluster: &ClusterArgs, deadline: Duration) -> Outcome<Client> {
    let client = connect(&cluster.endpoints, options(cluster, deadline)?)?;
    // Some commands have several clients.
    if io::stderr().is_terminal() && !IS_WAIT_EXPLAINED.swap(true, Ordering::Relaxed) {
        let client = client.clone();
        tokio::spawn(async move {
            sleep(SILENCE_MAX).await;
            if let Some(reason) = reason_to_wait(&client.statuses().await) {
                out::message(format_args!("{reason}; retrying for up to {deadline:?} (--timeout)"));
            }
        });
    }
    Ok(client)
}

/// Time without output after which a command in a terminal explains what it is waiting for.
const SILENCE_MAX: Duration = Duration::from_secs(2);

/// Whether a client in this process already explains its waits.
static IS_WAIT_EXPLAINED: AtomicBool = AtomicBool::new(false);

/// Returns why no node can serve a request, if their statuses show it.
fn reason_to_wait(nodes: &[NodeView]) -> Option<String> {
    let is_other_reason = |node: &NodeView| match &node.status {
        Ok(status) => status.leader_id.is_some(),
        Err(error) => matches!(error, Error::Unauthenticated(_) | Error::PermissionDenied(_)),
    };
    if nodes.iter().any(is_other_reason) {
        return None;
    }
    let endpoints: Vec<&str> = nodes.iter().map(|node| &node.endpoint[..]).collect();
    let is_there = nodes.iter().any(|node| node.is_waiting || node.status.is_ok());
    Some(format!("no node at {} {}", endpoints.join(", "), if is_there { "has a leader" } else { "is responding" }))
}

/// Returns the client options, including the user's credentials.
pub fn options(cluster: &ClusterArgs, deadline: Duration) -> Outcome<ClientOptions> {
    let mut options = anonymous_options(cluster, deadline)?;
    options.credentials = cluster.credentials()?;
    Ok(options)
}

/// Returns the client options for comparing survivors after quorum loss. The status timeout is longer than usual,
/// because a slow node that counts as lost may hold the newest writes.
pub(crate) fn survey_options(cluster: &ClusterArgs) -> Outcome<ClientOptions> {
    let mut options = options(cluster, cluster.timeout())?;
    options.status = cluster.timeout_or(Duration::from_secs(5));
    Ok(options)
}

/// Returns the client options without reading the user's credentials.
pub fn anonymous_options(cluster: &ClusterArgs, deadline: Duration) -> Outcome<ClientOptions> {
    let mut options = ClientOptions::default().with_deadline(deadline);
    options.status = options.status.min(deadline);
    // A retry repeats a write's syncs, and a client leaves a dead or deposed node without this timeout.
    options.attempt = options.attempt.max(deadline / 2);
    options.rejects_wrong_endpoints = true;
    options.member_refresh = options.member_refresh.filter(|_| !cluster.no_member_refresh);
    #[cfg(feature = "tls")]
    {
        options.tls = cluster.tls.load()?;
    }
    Ok(options)
}

/// Creates a client for these endpoints.
pub(crate) fn connect(endpoints: &[String], options: ClientOptions) -> Outcome<Client> {
    Client::connect_lazy(endpoints, options).map_err(|error| match error {
        ConnectError::NoEndpoints | ConnectError::Address { .. } => {
            Failure::new(Code::Usage, format!("--endpoints: {error}"))
        }
        ConnectError::Token | ConnectError::Certificates { .. } => Failure::new(Code::Configuration, error.to_string()),
        _ => Failure::new(Code::Unavailable, error.to_string()),
    })
}

/// Returns a `Level` handle for the cluster. It has its own session, so that each write takes effect once, even after
/// retries.
pub fn level(cluster: &ClusterArgs) -> Outcome<Level> {
    Ok(level_on(client(cluster)?, cluster.timeout()))
}

/// Returns a `Level` handle whose operations may take up to `deadline`.
pub fn level_on(client: Client, deadline: Duration) -> Level {
    let options = HandleOptions {
        // The client alone retries, and its deadline comes first: only the client knows whether an unanswered request
        // may have taken effect.
        deadline: deadline + GRACE,
        // The handle's pause is at least half of this, so no further attempt fits in after the client has given up.
        backoff_min: 2 * (CLIENT_PAUSE_MAX + GRACE),
        ..HandleOptions::default()
    };
    Level::with_options(Arc::new(client), options)
}

/// Calls `work` with a `Level` handle, and then closes its session.
pub async fn with_level<T, E>(cluster: &ClusterArgs, work: impl AsyncFnOnce(&Level) -> Result<T, E>) -> Outcome<T>
where
    Failure: From<E>,
{
    let level = level(cluster)?;
    let began = Instant::now();
    let done = work(&level).await;
    let remaining = cluster.timeout().saturating_sub(began.elapsed());
    close_within(level, remaining.clamp(CLOSE_WAIT_MIN, CLOSE_WAIT_MAX)).await;
    Ok(done?)
}

/// Closes a short-lived command's session, which the cluster would otherwise keep until it expires.
pub async fn close(level: Level) {
    close_within(level, CLOSE_WAIT_MAX).await;
}

async fn close_within(level: Level, wait_max: Duration) {
    // The command's result does not depend on this, and a request that was sent takes effect without its client.
    let _ = timeout(wait_max, level.close()).await;
}

/// Returns the error for a response that does not match its request.
pub fn mismatched() -> Error {
    Error::Protocol("unexpected response type".to_owned())
}

/// Returns the cluster ID that the first node with one reports.
pub async fn cluster_id(client: &Client, timeout: Duration) -> Result<u64, Error> {
    let started = Instant::now();
    let mut failure = Error::Unavailable("no node belongs to a cluster".to_owned());
    loop {
        for view in client.statuses().await {
            match view.status.map(|status| status.cluster_id) {
                Ok(Some(id)) => return Ok(id),
                Err(error) if matches!(failure, Error::Unavailable(_)) => failure = error,
                _ => {}
            }
        }
        if !matches!(failure, Error::Unavailable(_)) || started.elapsed() >= timeout {
            return Err(failure);
        }
        sleep(Duration::from_millis(200)).await;
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpSocket;

    use super::*;

    #[tokio::test]
    async fn error_of_the_client_is_not_replaced_by_a_timeout_of_the_handle() {
        // This socket does not listen, so the system refuses all connections at once.
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let endpoint = socket.local_addr().unwrap().to_string();
        let deadline = Duration::from_millis(600);
        let client = Client::connect_lazy([&endpoint], ClientOptions::default().with_deadline(deadline)).unwrap();
        assert_eq!(reason_to_wait(&client.statuses().await), Some(format!("no node at {endpoint} is responding")));
        let error = level_on(client, deadline).put("k", "v").await.unwrap_err().to_string();
        assert!(error.contains("gave up after 600 ms") && !error.contains("previous attempt"), "{error}");
    }
}
