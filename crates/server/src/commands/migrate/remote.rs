//! The addresses and credentials for both ends of a move.

use std::{path::PathBuf, sync::Arc, time::Duration};

use bytes::Bytes;
use clap::Args;
use coracle::client::Credentials;
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};

use super::connection::Server;
use crate::common::{
    connect::ClusterArgs,
    exit::{Code, Failure, Outcome},
    input, parse,
};

/// Timeout for each request, unless `--timeout` is set.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
const PEM_BYTES_MAX: u64 = 1 << 20;

/// Options for the server that is not part of the cluster.
#[derive(Debug, Args)]
pub(super) struct RemoteArgs {
    /// File containing USER:PASSWORD for the other server, or only the PASSWORD for Redis
    #[arg(long, value_name = "FILE")]
    remote_credentials: Option<PathBuf>,
    /// Connect to the other server over TLS, and verify it against this CA certificate
    #[arg(long, value_name = "FILE")]
    remote_tls_ca: Option<PathBuf>,
    /// Client certificate for the other server
    #[arg(long, value_name = "FILE", requires = "remote_tls_key")]
    remote_tls_cert: Option<PathBuf>,
    /// Private key for --remote-tls-cert
    #[arg(long, value_name = "FILE", requires = "remote_tls_cert")]
    remote_tls_key: Option<PathBuf>,
}

impl RemoteArgs {
    /// Returns the user, if there is one, and the password.
    pub(super) fn login(&self) -> Outcome<Vec<String>> {
        let text =
            self.remote_credentials.as_deref().map(|file| input::line(file, "--remote-credentials")).transpose()?;
        Ok(text.iter().flat_map(|text| text.splitn(2, ':')).map(str::to_owned).collect())
    }

    /// Reads the CA certificate, the client certificate and its key.
    pub(super) fn tls_files(&self) -> Outcome<[Option<Bytes>; 3]> {
        self.remote_tls_key.iter().try_for_each(|file| input::check_secret_file(file, "--remote-tls-key"))?;
        let [ca, certificate, key] = [&self.remote_tls_ca, &self.remote_tls_cert, &self.remote_tls_key].map(|file| {
            file.as_ref().map(|file| input::file(file, PEM_BYTES_MAX).map(input::without_mark)).transpose()
        });
        Ok([ca?, certificate?, key?])
    }

    /// Describes the Redis server at a `redis://` or `rediss://` URL, or at `HOST:PORT`.
    pub(super) fn redis(&self, cluster: &ClusterArgs, url: &str) -> Outcome<Server> {
        let (address, requires_tls) = parse_url(url)?;
        let files = self.tls_files()?;
        Ok(Server {
            name: format!("Redis at {address}"),
            fallbacks: Vec::new(),
            address,
            tls: (requires_tls || files.iter().any(Option::is_some)).then(|| tls_config(files)).transpose()?,
            login: self.login()?,
            timeout: cluster.timeout_or(REQUEST_TIMEOUT),
            hint: "Check the address. --remote-credentials and the --remote-tls options apply to this server.",
        })
    }
}

/// Describes the cluster's Redis port, which is by default on the first endpoint's host.
pub(super) fn redis_port(cluster: &ClusterArgs, addresses: &[String]) -> Outcome<Server> {
    let host = cluster.endpoints.first().and_then(|endpoint| endpoint.rsplit_once(':')).unwrap_or_default().0;
    let address = addresses.first().cloned().unwrap_or_else(|| format!("{host}:9690"));
    #[cfg(feature = "tls")]
    let tls = cluster.tls.load()?.map(|_| tls_config(cluster.tls.files()?)).transpose()?;
    #[cfg(not(feature = "tls"))]
    let tls = None;
    let login = match cluster.credentials()? {
        Some(Credentials::Password { user, password }) => vec![user, password],
        Some(Credentials::Token(token)) => vec![token],
        _ => Vec::new(),
    };
    Ok(Server {
        name: format!("Coracle at {address}"),
        address,
        fallbacks: addresses.iter().skip(1).cloned().collect(),
        tls,
        login,
        timeout: cluster.timeout_or(REQUEST_TIMEOUT),
        hint: "Use the Redis port of a node that runs with --redis. --credentials and the --tls options apply to it.",
    })
}

/// Parses the address of the cluster's Redis port.
pub(super) fn port_address(text: &str) -> Result<String, String> {
    if text.starts_with("rediss://") {
        return Err("expected HOST:PORT; the --tls options enable TLS for the cluster".to_owned());
    }
    if text.contains('@') {
        return Err("expected HOST:PORT; put the user and the password in a file for --credentials".to_owned());
    }
    parse::endpoint(text.strip_prefix("redis://").unwrap_or(text).trim_end_matches('/'))
}

/// Returns the address, and whether the scheme requires TLS.
fn parse_url(url: &str) -> Outcome<(String, bool)> {
    let usage = |problem: &str| Failure::new(Code::Usage, format!("invalid Redis address: {problem}"));
    let (scheme, rest) = url.split_once("://").unwrap_or(("redis", url));
    let rest = rest.trim_end_matches('/');
    if rest.contains('@') {
        let hint = "Other users can see arguments. Put the password in a file, and pass --remote-credentials.";
        return Err(usage("it must not contain a user or a password").hint(hint));
    }
    if !matches!(scheme, "redis" | "rediss") {
        return Err(usage("expected redis://HOST:PORT or rediss://HOST:PORT"));
    }
    if rest.contains(['/', '?']) {
        return Err(usage("it must not contain a database or options, because all databases are copied"));
    }
    let address = if rest.contains(':') && !rest.ends_with(']') { rest.to_owned() } else { format!("{rest}:6379") };
    parse::host_and_port(&address).map_err(|_| usage("expected a host and a port, such as 10.0.0.1:6379"))?;
    Ok((address, scheme == "rediss"))
}

/// Without a CA certificate, the system's are trusted.
fn tls_config([ca, certificate, key]: [Option<Bytes>; 3]) -> Outcome<Arc<ClientConfig>> {
    let build = || -> Result<ClientConfig, Box<dyn std::error::Error>> {
        // The parser's errors quote the file.
        let chain = |pem: &[u8]| {
            CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>().or(Err("a certificate is not valid PEM"))
        };
        let private = |pem: &[u8]| PrivateKeyDer::from_pem_slice(pem).or(Err("no valid PEM private key found"));
        let mut roots = RootCertStore::empty();
        let trusted = ca.map_or_else(|| Ok(rustls_native_certs::load_native_certs().certs), |ca| chain(&ca))?;
        if roots.add_parsable_certificates(trusted).0 == 0 {
            return Err("no CA certificate found".into());
        }
        let builder = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()));
        let builder = builder.with_safe_default_protocol_versions()?.with_root_certificates(roots);
        Ok(match certificate.zip(key) {
            Some((own, key)) => builder.with_client_auth_cert(chain(&own)?, private(&key)?)?,
            None => builder.with_no_client_auth(),
        })
    };
    build().map(Arc::new).map_err(|error| Failure::new(Code::Configuration, format!("invalid TLS files: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_has_a_default_port_and_no_secrets() {
        assert_eq!(parse_url("rediss://cache/").unwrap(), ("cache:6379".to_owned(), true));
        assert_eq!(parse_url("redis://[::1]").unwrap(), ("[::1]:6379".to_owned(), false));
        assert_eq!(parse_url("cache:7000").unwrap(), ("cache:7000".to_owned(), false));
        for url in ["redis://:secret@cache", "redis://cache?password=secret", "redis://cache/1", "http://cache", "a:b"]
        {
            assert!(!parse_url(url).unwrap_err().to_string().contains("secret"), "{url}");
        }
    }
}
