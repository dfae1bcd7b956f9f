//! The options for an S3 store, and their checks.

use std::{
    collections::BTreeMap,
    env, fmt,
    io::{self, ErrorKind},
    sync::Arc,
};

use object_store::{
    ClientConfigKey, RetryConfig, StaticCredentialProvider,
    aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Key, AwsCredential, AwsCredentialProvider, Checksum},
    path::Path,
};
use url::Url;

use super::{
    RequestThread, S3,
    credentials::{CredentialsFile, checked},
    root_cause,
    transport::{Connector, TIMEOUT},
};

/// Number of retries that hide a single failed request. Longer failures are left to the caller.
pub(super) const QUICK_RETRIES: usize = 3;

/// Options for an [`S3`] store.
///
/// The defaults come from the usual environment variables: `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY`,
/// `AWS_SESSION_TOKEN`, `AWS_REGION` and `AWS_ENDPOINT_URL`. The other `AWS_*` variables of the `object_store` crate
/// apply too, but profiles in `~/.aws` do not. For a private CA, set `SSL_CERT_FILE`.
///
/// Without an access key or discovery, each request reads `AWS_PROFILE` from `AWS_SHARED_CREDENTIALS_FILE`, so that
/// another program can renew a session token. Uploads have a SHA-256 checksum, unless
/// `AWS_REQUEST_CHECKSUM_CALCULATION` is `when_required`.
#[derive(Clone)]
#[must_use = "a builder does nothing until it is built"]
pub struct S3Builder {
    url: String,
    options: AmazonS3Builder,
    /// The access key's ID and secret, which replace all credentials in the environment.
    credentials: Option<[String; 2]>,
    credentials_file: Option<CredentialsFile>,
    discovers_credentials: bool,
}

impl S3Builder {
    pub(super) fn new(url: String) -> S3Builder {
        let variables =
            env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        S3Builder::with_variables(url, variables)
    }

    /// Unlike `AmazonS3Builder::from_env`, this ignores empty variables, and the line break that a secret from a file
    /// often ends in.
    pub(super) fn with_variables(url: String, variables: impl Iterator<Item = (String, String)>) -> S3Builder {
        let variables = variables.map(|(name, value)| (name, value.trim().to_owned()));
        let variables =
            BTreeMap::from_iter(variables.filter(|(name, value)| name.starts_with("AWS_") && !value.is_empty()));
        let mut options = AmazonS3Builder::new();
        if !variables.get("AWS_REQUEST_CHECKSUM_CALCULATION").is_some_and(|it| it.eq_ignore_ascii_case("when_required"))
        {
            // Buckets with Object Lock require one.
            options = options.with_checksum_algorithm(Checksum::SHA256);
        }
        for (name, value) in &variables {
            if let Ok(key) = name.to_ascii_lowercase().parse() {
                options = options.with_config(key, value);
            }
        }
        let profile = variables.get("AWS_PROFILE").map_or("default", String::as_str).to_owned();
        let credentials_file =
            variables.get("AWS_SHARED_CREDENTIALS_FILE").map(|path| CredentialsFile { path: path.clone(), profile });
        S3Builder { url, options, credentials: None, credentials_file, discovers_credentials: false }
    }

    /// Sets the URL of a server other than Amazon's. With `http://`, requests are signed but not encrypted.
    pub fn endpoint(self, url: impl Into<String>) -> S3Builder {
        S3Builder { options: self.options.with_config(Key::S3Endpoint, url), ..self }
    }

    /// Sets the bucket's region. Default: `AWS_REGION`, or else `us-east-1`.
    pub fn region(self, region: impl Into<String>) -> S3Builder {
        S3Builder { options: self.options.with_region(region), ..self }
    }

    /// Sets the access key.
    pub fn credentials(self, key_id: impl Into<String>, secret_key: impl Into<String>) -> S3Builder {
        S3Builder { credentials: Some([key_id.into(), secret_key.into()]), ..self }
    }

    /// Without an access key, gets the credentials of the instance's, container's or pod's role from the cloud's
    /// metadata service. Default: `false`.
    pub fn discover_credentials(self, is_enabled: bool) -> S3Builder {
        S3Builder { discovers_credentials: is_enabled, ..self }
    }

    /// Creates the store, without contacting it.
    ///
    /// # Errors
    /// Fails if an option is invalid, or if there are no credentials.
    pub fn build(self) -> io::Result<S3> {
        let (bucket, root) = parse_url(&self.url)?;
        let mut options = self.options.clone().with_bucket_name(bucket);
        let mut place = self.url.clone();
        let mut is_plaintext = false;
        if let Some(endpoint) = self.get(Key::S3Endpoint).or_else(|| self.get(Key::Endpoint)) {
            let mut endpoint = parse_endpoint(&endpoint)?;
            if self.is_enabled(Key::VirtualHostedStyleRequest) {
                // `object_store` expects the bucket in the host name. An IP address has no room for it.
                options = options.with_virtual_hosted_style_request(endpoint.domain().is_some());
                if let Some(host) = endpoint.domain().filter(|host| !host.starts_with(&format!("{bucket}."))) {
                    let host = format!("{bucket}.{host}");
                    endpoint.set_host(Some(&host)).map_err(|_| invalid(format!("invalid S3 host {host:?}")))?;
                }
            }
            place += &format!(" at {}", endpoint.origin().ascii_serialization());
            is_plaintext = endpoint.scheme() == "http";
            options = options
                .with_allow_http(is_plaintext)
                .with_config(Key::S3Endpoint, endpoint.as_str().trim_end_matches('/'));
        }
        let region = self.get(Key::Region).unwrap_or_else(|| "us-east-1".to_owned());
        if !is_plain_name(&region) {
            return Err(invalid(format!("invalid S3 region {region:?}")));
        }
        let retry = RetryConfig { max_retries: QUICK_RETRIES, retry_timeout: TIMEOUT / 2, ..RetryConfig::default() };
        let options = options.with_region(region).with_retry(retry);
        let credentials = self.credential_provider(&options)?;
        let mut options = options.with_credentials(credentials).with_http_connector(Connector);
        if is_plaintext {
            // The HTTP client otherwise needs the system's root certificates, which a small container lacks.
            options = options.with_config(Key::Client(ClientConfigKey::NoSystemCertificates), "true");
        }
        let bucket = connect(options)?;
        let has_sorted_listings = !self.is_enabled(Key::S3Express);
        Ok(S3 { place, bucket, root, has_sorted_listings, requests: Arc::new(RequestThread::start()?) })
    }

    fn get(&self, key: Key) -> Option<String> {
        self.options.get_config_value(&key)
    }

    /// Reads a switch as `object_store` does.
    fn is_enabled(&self, key: Key) -> bool {
        self.get(key).is_some_and(|value| matches!(&*value.to_ascii_lowercase(), "1" | "true" | "on" | "yes" | "y"))
    }

    fn credential_provider(&self, options: &AmazonS3Builder) -> io::Result<AwsCredentialProvider> {
        match (self.static_credential()?, &self.credentials_file) {
            (Some(credential), _) => Ok(Arc::new(StaticCredentialProvider::new(credential))),
            // Metadata services are not S3 servers, so they get the default transport.
            (None, _) if self.discovers_credentials => Ok(connect(options.clone())?.credentials().clone()),
            (None, Some(file)) => file.read().map(|_| Arc::new(file.clone()) as _),
            (None, None) => Err(no_credentials()),
        }
    }

    /// Returns the access key, if one was given.
    fn static_credential(&self) -> io::Result<Option<AwsCredential>> {
        let credential = match (self.credentials.clone(), self.get(Key::AccessKeyId), self.get(Key::SecretAccessKey)) {
            (Some([key_id, secret_key]), ..) => AwsCredential { key_id, secret_key, token: None },
            (None, Some(key_id), Some(secret_key)) => AwsCredential { key_id, secret_key, token: self.get(Key::Token) },
            (None, None, None) => return Ok(None),
            _ => return Err(no_credentials()),
        };
        checked(credential).map(Some)
    }
}

impl fmt::Debug for S3Builder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("S3Builder").finish_non_exhaustive()
    }
}

fn connect(options: AmazonS3Builder) -> io::Result<AmazonS3> {
    options.build().map_err(|error| invalid(format!("cannot set up the S3 client: {}", root_cause(&error))))
}

fn no_credentials() -> io::Error {
    invalid("no S3 credentials; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or enable credential discovery")
}

/// Returns the bucket and the folder. Errors do not quote the URL, which may contain credentials.
fn parse_url(url: &str) -> io::Result<(&str, Path)> {
    let malformed = || invalid("invalid S3 URL; expected s3://BUCKET/FOLDER, without credentials or options");
    let place = url.strip_prefix("s3://").filter(|place| !place.contains(['@', '?'])).ok_or_else(malformed)?;
    let (bucket, folder) = place.split_once('/').unwrap_or((place, ""));
    let root = Path::parse(folder).map_err(|_| malformed())?;
    if is_plain_name(bucket) { Ok((bucket, root)) } else { Err(malformed()) }
}

fn parse_endpoint(text: &str) -> io::Result<Url> {
    let is_valid = |url: &Url| {
        let has_extras = url.authority().contains('@') || url.query().is_some() || url.fragment().is_some();
        // The client panics on some names that a URL may have, such as an unexpanded `${HOST}`.
        matches!(url.scheme(), "http" | "https") && url.domain().is_none_or(is_plain_name) && !has_extras
    };
    let malformed = || invalid("invalid S3 endpoint; expected https://HOST:PORT or http://HOST:PORT");
    Url::parse(text).ok().filter(is_valid).ok_or_else(malformed)
}

fn is_plain_name(name: &str) -> bool {
    name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.chars().all(|it| it.is_ascii_alphanumeric() || matches!(it, '-' | '.' | '_'))
}

fn invalid(why: impl Into<String>) -> io::Error {
    io::Error::new(ErrorKind::InvalidInput, why.into())
}

#[cfg(test)]
mod tests {
    use object_store::signer::Signer;

    use super::*;

    fn with_variables(url: &str, variables: &[(&str, &str)]) -> S3Builder {
        let variables = variables.iter().map(|(name, value)| (name.to_string(), value.to_string()));
        S3Builder::with_variables(url.to_owned(), variables)
    }

    #[test]
    fn variables_are_trimmed_and_explicit_credentials_replace_all_of_them() {
        let variables =
            [("AWS_ACCESS_KEY_ID", "id\n"), ("AWS_SECRET_ACCESS_KEY", "hush\n"), ("AWS_SESSION_TOKEN", "t")];
        let builder = with_variables("s3://backups", &[&variables[..], &[("AWS_ENDPOINT_URL", "")]].concat());
        let found = builder.static_credential().unwrap().unwrap();
        assert_eq!((&*found.key_id, &*found.secret_key, found.token.as_deref()), ("id", "hush", Some("t")));
        assert_eq!(builder.get(Key::Endpoint), None);
        let found = builder.credentials("own", "secret").static_credential().unwrap().unwrap();
        assert_eq!((&*found.key_id, found.token), ("own", None));
    }

    #[tokio::test]
    async fn virtual_hosted_endpoint_names_the_bucket() {
        for (endpoint, expected) in [
            ("http://s3.invalid:9000", "http://backups.s3.invalid:9000/shop/a?"),
            ("http://backups.s3.invalid", "http://backups.s3.invalid/shop/a?"),
            ("http://127.0.0.1:9000", "http://127.0.0.1:9000/backups/shop/a?"),
        ] {
            let builder = with_variables("s3://backups/shop", &[("AWS_VIRTUAL_HOSTED_STYLE_REQUEST", "true")]);
            let store = builder.endpoint(endpoint).credentials("id", "hush").build().unwrap();
            // Signing sends no request.
            let url = store.bucket.signed_url("GET".parse().unwrap(), &store.path("a"), TIMEOUT).await.unwrap();
            assert!(url.as_str().starts_with(expected), "{url}");
        }
    }

    #[test]
    fn invalid_options_are_rejected_without_quoting_secrets() {
        let with_key = |url| with_variables(url, &[]).credentials("id", "hush");
        let cases = [
            (with_variables("s3://backups", &[]), "no S3 credentials"),
            (with_key("s3://id:hush/hush@backups"), "invalid S3 URL"),
            (with_key("s3://backups/shop?secret=hush"), "invalid S3 URL"),
            (with_key("s3:///shop"), "invalid S3 URL"),
            (with_key("s3://backups/../shop"), "invalid S3 URL"),
            (with_key("s3://backups").endpoint("localhost:8333"), "invalid S3 endpoint"),
            (with_key("s3://backups").endpoint("http://id:hush@localhost"), "invalid S3 endpoint"),
            (with_key("s3://backups").endpoint("http://${HOST}:9000"), "invalid S3 endpoint"),
            (with_key("s3://backups").region("eu west"), "invalid S3 region"),
            (with_key("s3://backups").credentials("hush\nid", "hush"), "invalid character"),
        ];
        for (builder, reason) in cases {
            let error = builder.build().unwrap_err().to_string();
            assert!(error.contains(reason) && !error.contains("hush"), "{error}");
        }
    }
}
