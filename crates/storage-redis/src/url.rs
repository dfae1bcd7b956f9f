//! Redis storage URLs.

use std::{
    fmt,
    fs::{self, File},
    io::{self, Read},
    net::IpAddr,
    path::{Path, PathBuf},
    str::FromStr,
};

use coracle_storage::{Result as StorageResult, StorageError};
use percent_encoding::{CONTROLS, percent_decode_str, utf8_percent_encode};
use redis::ConnectionAddr;
use url::{Host, Url};

use crate::RedisTls;

/// Default Redis port.
const PORT: u16 = 6379;
/// Maximum namespace length in bytes. The namespace is part of every key.
const NAMESPACE_BYTES_MAX: usize = 64;
/// Maximum password file size in bytes.
const PASSWORD_BYTES_MAX: u64 = 4096;

/// The URL of a Redis server and this node's namespace on it.
///
/// - `redis://[user[:password]@]host[:port][/db]?namespace=n1`
/// - `rediss://…`: the same over TLS. Add `&ca=FILE` if the system does not trust the server's CA, and
///   `&cert=FILE&key=FILE` for a client certificate. All files are in PEM format.
/// - `redis+unix:///path/to/socket?namespace=n1[&db=0][&user=…][&password=…]`
///
/// In all three forms, `&password-file=FILE` reads the password from a file when the store is opened. Percent-encode
/// reserved characters, for example `%40` for `@`. When displayed, the URL never includes the password, and includes
/// the user only if a password file is set.
///
/// ```
/// use coracle_storage_redis::RedisUrl;
///
/// let url: RedisUrl = "redis://:secret@localhost/2?namespace=n1".parse()?;
/// assert_eq!(url.to_string(), "redis://localhost:6379/2?namespace=n1");
/// assert!("redis://localhost".parse::<RedisUrl>().is_err(), "the namespace is missing");
/// # Ok::<(), coracle_storage_redis::RedisUrlError>(())
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct RedisUrl {
    pub(crate) address: Address,
    pub(crate) login: Login,
    pub(crate) namespace: String,
    pub(crate) certificates: Certificates,
}

/// User, password and database for each connection.
#[derive(Clone, PartialEq, Eq, Default)]
pub(crate) struct Login {
    pub(crate) user: Option<String>,
    pub(crate) password: Option<String>,
    /// File that contains the password.
    password_file: Option<PathBuf>,
    pub(crate) db: u32,
}

/// Reads a password from a single-line file.
fn read_password(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    File::open(path)?.take(PASSWORD_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    let text = str::from_utf8(&bytes).ok().filter(|_| bytes.len() as u64 <= PASSWORD_BYTES_MAX);
    // Windows editors add a byte order mark.
    let line = text.map(|text| {
        let text = text.trim_start_matches('\u{feff}');
        text.split_once(['\r', '\n']).filter(|(_, rest)| rest.trim().is_empty()).map_or(text, |(first, _)| first)
    });
    let password = line.filter(|line| !line.is_empty() && !line.contains(['\r', '\n', '\0']));
    let is_doubtful = |it: &str| it.trim() != it || it.contains(|it: char| it.is_whitespace() && !it.is_ascii());
    if password.is_some_and(is_doubtful) {
        let file = path.display();
        tracing::warn!(%file, "a leading, trailing or no-break space in the password file is part of the password");
    }
    password.map(str::to_owned).ok_or_else(|| {
        let expected = format!("expected one line of UTF-8 text, at most {PASSWORD_BYTES_MAX} bytes");
        io::Error::new(io::ErrorKind::InvalidData, expected)
    })
}

/// Certificate files that a URL names.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub(crate) struct Certificates {
    authority: Option<PathBuf>,
    /// Certificate and key of this node.
    identity: Option<(PathBuf, PathBuf)>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Address {
    Tcp { host: String, port: u16, is_tls: bool },
    Unix(PathBuf),
}

/// Error returned for an invalid URL. It omits the URL itself, which may contain a password.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid Redis storage URL: {reason}; expected redis://host[:port][/db]?namespace=NAME, rediss://… or redis+unix:///path?namespace=NAME"
)]
pub struct RedisUrlError {
    /// Description of the invalid part.
    pub reason: String,
}

fn invalid<T>(reason: impl Into<String>) -> Result<T, RedisUrlError> {
    Err(RedisUrlError { reason: reason.into() })
}

impl RedisUrl {
    /// Parses a URL.
    ///
    /// # Errors
    /// Fails if a part is missing, unknown or out of range.
    pub fn parse(text: &str) -> Result<RedisUrl, RedisUrlError> {
        text.parse()
    }

    /// Builds a URL from a client's connection settings.
    pub(crate) fn from_client(client: &redis::Client, namespace: &str) -> Result<RedisUrl, RedisUrlError> {
        let namespace = parse_namespace(namespace)?;
        let info = client.get_connection_info();
        let address = match info.addr() {
            ConnectionAddr::Tcp(host, port) => Address::Tcp { host: host.clone(), port: *port, is_tls: false },
            ConnectionAddr::TcpTls { host, port, .. } => Address::Tcp { host: host.clone(), port: *port, is_tls: true },
            ConnectionAddr::Unix(path) => Address::Unix(path.clone()),
            other => return invalid(format!("unsupported client address {other}")),
        };
        let settings = info.redis_settings();
        let user = settings.username().map(str::to_owned);
        let password = settings.password().map(str::to_owned);
        let db = parse_db(&settings.db().to_string())?;
        let login = Login { user, password, password_file: None, db };
        let certificates = Certificates::default();
        Ok(RedisUrl { address, login, namespace, certificates })
    }

    /// Returns the namespace, which is part of every key's prefix.
    pub fn namespace(&self) -> &str {
        &self.namespace
    }

    /// Returns whether the server is local: a Unix socket, a loopback address, or `localhost`.
    pub fn is_local(&self) -> bool {
        match &self.address {
            Address::Unix(_) => true,
            Address::Tcp { host, .. } => {
                host.eq_ignore_ascii_case("localhost") || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
            }
        }
    }

    /// Returns whether the connection uses TLS.
    pub fn is_tls(&self) -> bool {
        matches!(self.address, Address::Tcp { is_tls: true, .. })
    }

    /// Returns the URL with the password from its password file, if it has one.
    pub(crate) fn with_password_read(&self) -> StorageResult<RedisUrl> {
        let mut url = self.clone();
        if let Some(path) = &self.login.password_file {
            let failed = |error| StorageError::io(format!("read the password file {}", path.display()), error);
            url.login.password = Some(read_password(path).map_err(failed)?);
        }
        Ok(url)
    }

    /// Reads the certificate files named in the URL, falling back to `given`.
    pub(crate) fn tls(&self, given: &RedisTls) -> StorageResult<RedisTls> {
        let read = |path: &PathBuf| {
            fs::read(path).map_err(|error| StorageError::io(format!("read {}", path.display()), error))
        };
        let Certificates { authority, identity } = &self.certificates;
        let authority = authority.as_ref().map(read).transpose()?;
        let identity =
            identity.as_ref().map(|(cert, key)| Ok::<_, StorageError>((read(cert)?, read(key)?))).transpose()?;
        let RedisTls { authority: given_authority, identity: given_identity } = given.clone();
        Ok(RedisTls { authority: authority.or(given_authority), identity: identity.or(given_identity) })
    }
}

impl FromStr for RedisUrl {
    type Err = RedisUrlError;

    fn from_str(text: &str) -> Result<RedisUrl, RedisUrlError> {
        let Some((scheme, rest)) = text.split_once("://") else { return invalid("missing scheme") };
        if rest.contains('#') {
            return invalid("unescaped #; write it as %23");
        }
        // `percent_encoding` passes malformed escapes through, which would hide a mistyped password.
        if rest.split('%').skip(1).any(|after| after.get(..2).is_none_or(|digits| hex::decode(digits).is_err())) {
            return invalid("% must be followed by two hexadecimal digits; write a literal % as %25");
        }
        let (place, query) = rest.split_once('?').unwrap_or((rest, ""));
        let mut options = Options::parse(query)?;
        let mut url = match scheme {
            "redis" | "rediss" => parse_server(place, scheme == "rediss", &mut options)?,
            "redis+unix" => parse_socket(place, &mut options)?,
            scheme if scheme.contains([':', '@', '=']) => return invalid("unknown scheme"),
            scheme => return invalid(format!("unknown scheme \"{scheme}\"")),
        };
        let Some(namespace) = options.take("namespace")? else {
            return invalid("missing namespace option (each node needs its own namespace)");
        };
        url.namespace = parse_namespace(&namespace)?;
        url.login.password_file = match options.take("password-file")? {
            Some(path) if path.is_empty() => return invalid("the password-file option is empty"),
            Some(_) if url.login.password.is_some() => {
                return invalid("both a password and password-file are set; remove one");
            }
            path => path.map(PathBuf::from),
        };
        if url.is_tls() {
            url.certificates = certificates(&mut options)?;
        }
        if query.contains("password=") && !options.0.is_empty() && scheme == "redis+unix" {
            // The unknown option's name may be the tail of a password.
            return invalid("unknown option; write & in a password as %26");
        }
        options.expect_empty()?;
        Ok(url)
    }
}

/// Parses the `ca`, `cert` and `key` options.
fn certificates(options: &mut Options) -> Result<Certificates, RedisUrlError> {
    let mut path = |name: &str| match options.take(name)? {
        Some(path) if path.is_empty() => invalid(format!("the {name} option is empty")),
        path => Ok(path.map(PathBuf::from)),
    };
    let authority = path("ca")?;
    let cert = path("cert")?;
    let key = path("key")?;
    let identity = match (cert, key) {
        (Some(cert), Some(key)) => Some((cert, key)),
        (None, None) => None,
        _ => return invalid("the cert and key options must be set together"),
    };
    Ok(Certificates { authority, identity })
}

/// Parses `[user[:password]@]host[:port][/db]`.
fn parse_server(place: &str, is_tls: bool, options: &mut Options) -> Result<RedisUrl, RedisUrlError> {
    // `Url` silently drops tabs, newlines and trailing spaces, which may be part of a password.
    let escaped = utf8_percent_encode(place, const { &CONTROLS.add(b' ') });
    let url = Url::parse(&format!("redis://{escaped}")).or_else(|error| invalid(error.to_string()))?;
    // `Url` also accepts an empty port and resolves `..`. Either would silently select another server or database.
    let (authority, db) = place.split_once('/').unwrap_or((place, ""));
    if authority.ends_with(':') {
        return invalid("missing port after the colon");
    }
    let host = match url.host() {
        None | Some(Host::Domain("")) => return invalid("missing host"),
        Some(Host::Domain(name)) => parse_host_name(name)?,
        Some(Host::Ipv4(ip)) => ip.to_string(),
        Some(Host::Ipv6(ip)) => ip.to_string(),
    };
    let credential = |text| percent_decode(text).map(|text| Some(text).filter(|text| !text.is_empty()));
    let user = credential(url.username())?;
    let password = credential(url.password().unwrap_or(""))?;
    let db = match (db, options.take("db")?) {
        ("", None) => 0,
        ("", Some(db)) => parse_db(&db)?,
        (db, None) => parse_db(db)?,
        (_, Some(_)) => return invalid("the database is set in both the path and the db option"),
    };
    let address = Address::Tcp { host, port: url.port().unwrap_or(PORT), is_tls };
    let login = Login { user, password, password_file: None, db };
    Ok(RedisUrl { address, login, namespace: String::new(), certificates: Certificates::default() })
}

/// Parses `/path/to/socket`. The user, password and database are options.
///
/// This bypasses `Url`, which resolves `..` without following symlinks.
fn parse_socket(place: &str, options: &mut Options) -> Result<RedisUrl, RedisUrlError> {
    let path = percent_decode(place)?;
    if !path.starts_with('/') || path.ends_with('/') {
        return invalid("the socket path must be an absolute path to a file");
    }
    let db = options.take("db")?.map_or(Ok(0), |db| parse_db(&db))?;
    let user = options.take("user")?;
    let password = options.take("password")?;
    let address = Address::Unix(path.into());
    let login = Login { user, password, password_file: None, db };
    Ok(RedisUrl { address, login, namespace: String::new(), certificates: Certificates::default() })
}

fn parse_host_name(name: &str) -> Result<String, RedisUrlError> {
    let name = percent_decode(name)?;
    // The name is displayed unescaped, and the displayed URL must parse back to the same host.
    if name.contains(|char: char| char.is_control() || char.is_whitespace() || "@:/?#&[]%\\<>^|".contains(char)) {
        return invalid("invalid character in the host; write @ and : in a password as %40 and %3A");
    }
    Ok(name)
}

/// Parses a database number. The error omits the text, which may be part of a mistyped password.
fn parse_db(text: &str) -> Result<u32, RedisUrlError> {
    text.parse().or_else(|_| invalid("invalid database number"))
}

/// Checks a namespace. It may be written as a hash tag, `{name}`, which is how it appears in every key.
fn parse_namespace(text: &str) -> Result<String, RedisUrlError> {
    let namespace = text.strip_prefix('{').and_then(|rest| rest.strip_suffix('}')).unwrap_or(text);
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    if namespace.is_empty() || namespace.len() > NAMESPACE_BYTES_MAX || !namespace.bytes().all(is_plain) {
        // After a mistyped separator, the value may include the password.
        return invalid(format!(
            "the namespace must be 1 to {NAMESPACE_BYTES_MAX} letters, digits, dots, hyphens or underscores"
        ));
    }
    Ok(namespace.to_owned())
}

fn percent_decode(text: &str) -> Result<String, RedisUrlError> {
    percent_decode_str(text).decode_utf8().map(String::from).or_else(|_| invalid("invalid UTF-8"))
}

/// The query parameters. `Url::query_pairs` is unsuitable because it turns a `+` in a password into a space.
struct Options(Vec<(String, String)>);

impl Options {
    fn parse(query: &str) -> Result<Options, RedisUrlError> {
        let pairs = query.split('&').filter(|pair| !pair.is_empty());
        let pair = |pair: &str| match pair.split_once('=') {
            Some((name, value)) => Ok((percent_decode(name)?, percent_decode(value)?)),
            None => invalid("an option has no value; write ? and & in a password as %3F and %26"),
        };
        pairs.map(pair).collect::<Result<_, _>>().map(Options)
    }

    fn take(&mut self, name: &str) -> Result<Option<String>, RedisUrlError> {
        let Some(at) = self.0.iter().position(|(other, _)| other == name) else { return Ok(None) };
        let (_, value) = self.0.remove(at);
        if self.0.iter().any(|(other, _)| other == name) {
            return invalid(format!("duplicate option {name}"));
        }
        Ok(Some(value))
    }

    fn expect_empty(&self) -> Result<(), RedisUrlError> {
        match self.0.first() {
            Some((name, _)) => invalid(format!("unknown option \"{name}\"")),
            None => Ok(()),
        }
    }
}

impl fmt::Display for RedisUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let RedisUrl { address, login: Login { db, user, password: _, password_file }, namespace, certificates } = self;
        // With a password file, the URL contains no secret and has to work as it is displayed.
        let user = user.as_deref().filter(|_| password_file.is_some()).map(percent_encode_user);
        match address {
            Address::Tcp { host, port, is_tls } => {
                let scheme = if *is_tls { "rediss" } else { "redis" };
                let (open, close) = if host.contains(':') { ("[", "]") } else { ("", "") };
                let user = user.map(|user| format!("{user}@")).unwrap_or_default();
                write!(f, "{scheme}://{user}{open}{host}{close}:{port}/{db}?namespace={namespace}")?;
            }
            Address::Unix(path) => {
                write!(f, "redis+unix://{}?namespace={namespace}", percent_encode(path))?;
                if *db != 0 {
                    write!(f, "&db={db}")?;
                }
                if let Some(user) = user {
                    write!(f, "&user={user}")?;
                }
            }
        }
        if let Some(file) = password_file {
            write!(f, "&password-file={}", percent_encode(file))?;
        }
        let Certificates { authority, identity } = certificates;
        if let Some(authority) = authority {
            write!(f, "&ca={}", percent_encode(authority))?;
        }
        match identity {
            Some((cert, key)) => write!(f, "&cert={}&key={}", percent_encode(cert), percent_encode(key)),
            None => Ok(()),
        }
    }
}

/// Escapes the reserved characters in a path. Unlike `percent_encoding`, this leaves non-ASCII text readable.
fn percent_encode(path: &Path) -> String {
    let mut text = path.display().to_string().replace('%', "%25");
    for (reserved, encoded) in [("?", "%3F"), ("#", "%23"), ("&", "%26")] {
        text = text.replace(reserved, encoded);
    }
    text
}

fn percent_encode_user(user: &str) -> String {
    percent_encode(Path::new(user)).replace(':', "%3A").replace('/', "%2F").replace('@', "%40")
}

impl fmt::Debug for RedisUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RedisUrl({self})")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tcp(host: &str, port: u16, is_tls: bool) -> Address {
        Address::Tcp { host: host.into(), port, is_tls }
    }

    fn url(address: Address, user: Option<&str>, password: Option<&str>, db: u32) -> RedisUrl {
        let user = user.map(str::to_owned);
        let password = password.map(str::to_owned);
        let login = Login { user, password, password_file: None, db };
        RedisUrl { address, login, namespace: "n1".into(), certificates: Certificates::default() }
    }

    #[test]
    fn all_url_forms_are_parsed() {
        let socket = || Address::Unix("/run/a b.sock".into());
        for (text, expected) in [
            ("redis://h?namespace=n1", url(tcp("h", 6379, false), None, None, 0)),
            ("redis://h?namespace={n1}", url(tcp("h", 6379, false), None, None, 0)),
            ("redis://h?namespace=%7Bn1%7D", url(tcp("h", 6379, false), None, None, 0)),
            ("redis://h/?namespace=n1", url(tcp("h", 6379, false), None, None, 0)),
            ("redis://h:1/3?namespace=n1", url(tcp("h", 1, false), None, None, 3)),
            ("redis://h?db=3&namespace=n1", url(tcp("h", 6379, false), None, None, 3)),
            ("rediss://u:p%40%3a@[::1]:7?namespace=n1", url(tcp("::1", 7, true), Some("u"), Some("p@:"), 0)),
            ("redis://:p@[::1]?namespace=n1", url(tcp("::1", 6379, false), None, Some("p"), 0)),
            ("redis://u:a+b c\t@é:@H?namespace=n1", url(tcp("H", 6379, false), Some("u"), Some("a+b c\t@é:"), 0)),
            ("redis://@bücher.example?namespace=n1", url(tcp("bücher.example", 6379, false), None, None, 0)),
            (
                "redis+unix:///link/../s?namespace=n1&password=a+b ",
                url(Address::Unix("/link/../s".into()), None, Some("a+b "), 0),
            ),
            ("redis+unix:///run/a%20b.sock?namespace=n1", url(socket(), None, None, 0)),
            (
                "redis+unix:///run/a b.sock?db=2&password=p%26&user=u&namespace=n1",
                url(socket(), Some("u"), Some("p&"), 2),
            ),
        ] {
            assert_eq!(RedisUrl::parse(text), Ok(expected), "{text}");
        }
    }

    #[test]
    fn tls_url_has_certificate_files() {
        let parsed = RedisUrl::parse("rediss://h?namespace=n1&key=k.pem&ca=/etc/a%26b.pem&cert=c.pem").unwrap();
        let identity = Some(("c.pem".into(), "k.pem".into()));
        assert_eq!(parsed.certificates, Certificates { authority: Some("/etc/a&b.pem".into()), identity });
    }

    #[test]
    fn invalid_url_is_rejected_with_reason() {
        for (text, reason) in [
            ("", "missing scheme"),
            ("http://h?namespace=n1", "unknown scheme \"http\""),
            ("redis://h", "missing namespace"),
            ("redis://h?namespace=", "must be 1 to 64"),
            ("redis://h?namespace={}", "must be 1 to 64"),
            ("redis://h?namespace=a{b}", "must be 1 to 64"),
            ("redis://?namespace=n1", "missing host"),
            ("redis://h:x?namespace=n1", "invalid port"),
            ("redis://h:65536?namespace=n1", "invalid port"),
            ("redis://[::1?namespace=n1", "invalid IPv6 address"),
            ("redis://h/x?namespace=n1", "invalid database number"),
            ("redis://h/1?namespace=n1&db=2", "both the path and the db option"),
            ("redis://h?namespace=n1&namespace=n2", "duplicate option namespace"),
            ("redis://h?namespace=n1&timeout=5", "unknown option \"timeout\""),
            ("redis://epass%40h:1?namespace=n1", "invalid character"),
            ("redis://a%3Ab?namespace=n1", "invalid character"),
            ("redis://:50%@h?namespace=n1", "%25"),
            ("redis://h?namespace", "has no value"),
            ("redis://h?namespace=n1&password-file=", "password-file option is empty"),
            ("redis://:p@h?namespace=n1&password-file=f", "remove one"),
            ("redis://h?namespace=n1&ca=a.pem", "unknown option \"ca\""),
            ("rediss://h?namespace=n1&ca=", "ca option is empty"),
            ("rediss://h?namespace=n1&cert=c.pem", "set together"),
            ("redis://h?namespace=%4", "hexadecimal"),
            ("redis://h?namespace=%ff", "UTF-8"),
            ("redis://h?namespace=n#1", "%23"),
            ("redis+unix://run/socket?namespace=n1", "absolute path"),
            ("redis+unix:///run/?namespace=n1", "absolute path"),
        ] {
            let error = RedisUrl::parse(text).expect_err(text).to_string();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }

    #[test]
    fn errors_of_mistyped_urls_contain_no_password() {
        for text in [
            "redis+unix://:hunter2@/run/socket?namespace=n1",
            "redis+unix:///run/socket?namespace=n1?password=hunter2",
            "redis+unix:///run/socket?namespace=n1&password=a&hunter2=b",
            "redis:hunter2@h://",
            "redis://user:hunter2?namespace=n1",
            "redis://user:1/hunter2@h?namespace=n1",
        ] {
            let error = RedisUrl::parse(text).expect_err(text).to_string();
            assert!(!error.contains("hunter2"), "{error}");
        }
    }

    #[test]
    fn password_file_has_one_line() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let url = RedisUrl::parse(&format!("redis://h?namespace=n1&password-file={}", file.path().display())).unwrap();
        let read = |content: &[u8]| {
            fs::write(&file, content).unwrap();
            url.with_password_read().map(|url| url.login.password.unwrap()).map_err(|error| error.to_string())
        };
        for content in ["a b", "a b\n", "a b\n  \n", "\u{feff}a b\r\n\r\n"] {
            assert_eq!(read(content.as_bytes()).as_deref(), Ok("a b"));
        }
        for content in [&b"\n"[..], b"hunter2\nb", b"\xff\xfea\0", b"a\0b\0", &[b'a'; 4097]] {
            let error = read(content).unwrap_err();
            assert!(error.contains("one line") && !error.contains("hunter2"), "{error}");
        }
    }

    #[test]
    fn client_has_the_same_server_and_login_as_a_url() {
        for text in ["redis://u:p@h:7/2", "redis://h", "redis+unix:///run/socket?db=2&user=u&pass=p"] {
            let url = RedisUrl::from_client(&redis::Client::open(text).unwrap(), "n1").unwrap();
            let separator = if text.contains('?') { '&' } else { '?' };
            let expected = format!("{text}{separator}namespace=n1").replace("pass=", "password=");
            assert_eq!(Ok(url), RedisUrl::parse(&expected), "{text}");
        }
        let client = redis::Client::open("redis://h").unwrap();
        assert!(RedisUrl::from_client(&client, "a{b}").unwrap_err().reason.contains("must be 1 to 64"));
    }

    #[test]
    fn displayed_url_parses_back_and_has_no_password() {
        for text in [
            "redis://h:6379/0?namespace=n1",
            "rediss://[::1]:7/2?namespace=n1",
            "rediss://h:7/2?namespace=n1&ca=/etc/a%26b.pem&cert=c.pem&key=k.pem",
            "redis+unix:///run/socket?namespace=n1",
            "redis+unix:///run/socket?namespace=n1&db=2",
            "redis+unix:///run/a%3Fb%25%23?namespace=n1",
            "redis://a%40b@h:6379/0?namespace=n1&password-file=/etc/a%26b",
            "redis+unix:///run/socket?namespace=n1&user=u&password-file=p",
        ] {
            let url = RedisUrl::parse(text).unwrap();
            assert_eq!(url.to_string(), text);
        }
        let secret = RedisUrl::parse("redis://u:secret@h?namespace=n1").unwrap();
        assert!(!format!("{secret} {secret:?}").contains("secret"));
    }

    #[test]
    fn empty_port_and_dot_segments_are_rejected() {
        for url in ["redis://localhost:?namespace=n", "redis://localhost:1/..?namespace=n"] {
            assert!(url.parse::<RedisUrl>().is_err(), "{url}");
        }
    }
}
