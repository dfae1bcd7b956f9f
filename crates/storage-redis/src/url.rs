//! URLs of Redis stores.

use std::{
    fmt,
    fs::{self, File},
    io::{self, Read},
    net::IpAddr,
    path::{Path, PathBuf},
    str::FromStr,
};

use coracle_storage::{Result as StorageResult, StorageError};
use redis::ConnectionAddr;

use crate::RedisTls;

/// Default port of a Redis server.
const PORT: u16 = 6379;
/// Maximum length of a namespace in bytes. The namespace is a part of every key.
const NAMESPACE_BYTES_MAX: usize = 64;
/// Maximum size of a password file in bytes.
const PASSWORD_BYTES_MAX: u64 = 4096;

/// The URL of a Redis server and this node's namespace on it.
///
/// - `redis://[user[:password]@]host[:port][/db]?namespace=n1`
/// - `rediss://…`: the same over TLS. Add `&ca=FILE` if the system does not trust the server's CA, and `&cert=FILE&key=FILE` for a client certificate. All files are in PEM format.
/// - `redis+unix:///path/to/socket?namespace=n1[&db=0][&user=…][&password=…]`
///
/// In all three forms, `&password-file=FILE` reads the password from a file when the store is opened. Percent-encode reserved characters, for example `%40` for `@`. When displayed, the URL never includes the password, and includes the user only if a password file is set.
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

/// Reads a password from the only line of a file.
fn read_password(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    File::open(path)?.take(PASSWORD_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    let text = str::from_utf8(&bytes).ok().filter(|_| bytes.len() as u64 <= PASSWORD_BYTES_MAX);
    // Windows editors add a byte order mark.
    let line = text.map(|text| text.trim_start_matches('\u{feff}').trim_end_matches(['\r', '\n']));
    let password = line.filter(|line| !line.is_empty() && !line.contains(['\r', '\n', '\0']));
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

/// Address of a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Address {
    Tcp { host: String, port: u16, is_tls: bool },
    Unix(PathBuf),
}

/// Error returned for an invalid URL. It omits the URL itself, which may contain a password.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "not the URL of a Redis store: {reason}; expected redis://host[:port][/db]?namespace=NAME, rediss://… or redis+unix:///path?namespace=NAME"
)]
pub struct RedisUrlError {
    /// Description of the invalid part.
    pub reason: String,
}

/// Returns the error for an invalid URL.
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

    /// Returns the URL of the server that a client is for.
    pub(crate) fn from_client(client: &redis::Client, namespace: &str) -> Result<RedisUrl, RedisUrlError> {
        check_namespace(namespace)?;
        let info = client.get_connection_info();
        let address = match info.addr() {
            ConnectionAddr::Tcp(host, port) => Address::Tcp { host: host.clone(), port: *port, is_tls: false },
            ConnectionAddr::TcpTls { host, port, .. } => Address::Tcp { host: host.clone(), port: *port, is_tls: true },
            ConnectionAddr::Unix(path) => Address::Unix(path.clone()),
            other => return invalid(format!("the client's address {other} is neither TCP nor a socket")),
        };
        let settings = info.redis_settings();
        let (user, password) = (settings.username().map(str::to_owned), settings.password().map(str::to_owned));
        let db = parse_number("db", &settings.db().to_string())?;
        let login = Login { user, password, password_file: None, db };
        let (namespace, certificates) = (namespace.to_owned(), Certificates::default());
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

    /// Reads the certificate files of the URL. Certificates that it does not name are taken from `given`.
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
        let Some((scheme, rest)) = text.split_once("://") else { return invalid("it has no scheme with \"://\"") };
        if rest.contains('#') {
            return invalid("it has a \"#\", which has to be written as %23");
        }
        let (place, query) = rest.split_once('?').unwrap_or((rest, ""));
        let mut options = Options::parse(query)?;
        let mut url = match scheme {
            "redis" | "rediss" => parse_server(place, scheme == "rediss", &mut options)?,
            "redis+unix" => parse_socket(place, &mut options)?,
            scheme if scheme.contains([':', '@', '=']) => return invalid("the scheme is unknown"),
            scheme => return invalid(format!("the scheme \"{scheme}\" is unknown")),
        };
        let Some(namespace) = options.take("namespace")? else {
            return invalid("the option namespace is missing: each node needs its own");
        };
        check_namespace(&namespace)?;
        url.namespace = namespace;
        url.login.password_file = match options.take("password-file")? {
            Some(path) if path.is_empty() => return invalid("the option password-file names no file"),
            Some(_) if url.login.password.is_some() => {
                return invalid("it has both a password and the option password-file; remove one");
            }
            path => path.map(PathBuf::from),
        };
        if url.is_tls() {
            url.certificates = certificates(&mut options)?;
        }
        if query.contains("password=") && !options.0.is_empty() && scheme == "redis+unix" {
            // The name of the unknown option may be the rest of the password.
            return invalid("an option is unknown; write & in a password as %26");
        }
        options.expect_empty()?;
        Ok(url)
    }
}

/// Parses the options `ca`, `cert` and `key`.
fn certificates(options: &mut Options) -> Result<Certificates, RedisUrlError> {
    let mut path = |name: &str| match options.take(name)? {
        Some(path) if path.is_empty() => invalid(format!("the option {name} names no file")),
        path => Ok(path.map(PathBuf::from)),
    };
    let (authority, cert, key) = (path("ca")?, path("cert")?, path("key")?);
    let identity = match (cert, key) {
        (Some(cert), Some(key)) => Some((cert, key)),
        (None, None) => None,
        _ => return invalid("the options cert and key are only valid together"),
    };
    Ok(Certificates { authority, identity })
}

/// Parses `[user[:password]@]host[:port][/db]`.
fn parse_server(place: &str, is_tls: bool, options: &mut Options) -> Result<RedisUrl, RedisUrlError> {
    let (authority, db) = place.split_once('/').unwrap_or((place, ""));
    let (credentials, address) =
        authority.rsplit_once('@').map_or((None, authority), |(who, address)| (Some(who), address));
    let (user, password) = match credentials.map(|who| who.split_once(':').unwrap_or((who, ""))) {
        Some((user, password)) => (non_empty(percent_decode(user)?), non_empty(percent_decode(password)?)),
        None => (None, None),
    };
    let (host, port) = parse_host_and_port(address)?;
    let db = match (db, options.take("db")?) {
        ("", None) => 0,
        ("", Some(db)) => parse_number("db", &db)?,
        (db, None) => parse_number("db", db)?,
        (_, Some(_)) => return invalid("the option db is given, but the path has a database, too"),
    };
    let address = Address::Tcp { host, port, is_tls };
    let login = Login { user, password, password_file: None, db };
    Ok(RedisUrl { address, login, namespace: String::new(), certificates: Certificates::default() })
}

/// Parses `/path/to/socket`. User, password and database are options.
fn parse_socket(place: &str, options: &mut Options) -> Result<RedisUrl, RedisUrlError> {
    let path = percent_decode(place)?;
    if !path.starts_with('/') || path.ends_with('/') {
        return invalid("expected the absolute path of a socket, as in redis+unix:///path");
    }
    let db = options.take("db")?.map_or(Ok(0), |db| parse_number("db", &db))?;
    let (user, password) = (options.take("user")?, options.take("password")?);
    let address = Address::Unix(path.into());
    let login = Login { user, password, password_file: None, db };
    Ok(RedisUrl { address, login, namespace: String::new(), certificates: Certificates::default() })
}

fn parse_host_and_port(address: &str) -> Result<(String, u16), RedisUrlError> {
    let (host, port) = if let Some(rest) = address.strip_prefix('[') {
        let Some((host, port)) = rest.split_once(']') else { return invalid("the ] of an IPv6 address is missing") };
        match port.strip_prefix(':') {
            None if port.is_empty() => (host, None),
            Some(port) => (host, Some(port)),
            None => return invalid("the text after an IPv6 address is not a port"),
        }
    } else {
        match address.split_once(':') {
            Some((host, port)) => (host, Some(port)),
            None => (address, None),
        }
    };
    if host.is_empty() {
        return invalid("the host is missing");
    }
    let port = port.map_or(Ok(PORT), |port| parse_number("port", port))?;
    let host = percent_decode(host)?;
    // A host with an @ would be parsed as a password and a host after the URL is displayed.
    let is_reserved = |char: char| char.is_control() || char.is_whitespace() || "@/?#&[]%\\".contains(char);
    if host.contains(is_reserved) {
        return invalid("the host has an invalid character; write @ and : in a password as %40 and %3A");
    }
    Ok((host, port))
}

/// Parses a number. The error does not have the text, which is a password if the host is missing.
fn parse_number<T: FromStr>(what: &str, text: &str) -> Result<T, RedisUrlError> {
    text.parse().or_else(|_| invalid(format!("the {what} is not a number in range")))
}

fn non_empty(text: String) -> Option<String> {
    (!text.is_empty()).then_some(text)
}

fn check_namespace(namespace: &str) -> Result<(), RedisUrlError> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    if namespace.is_empty() || namespace.len() > NAMESPACE_BYTES_MAX || !namespace.bytes().all(is_plain) {
        // After a mistyped separator, the value may include the password.
        return invalid(format!(
            "the namespace is not 1 to {NAMESPACE_BYTES_MAX} letters, digits, dots, hyphens and underscores"
        ));
    }
    Ok(())
}

/// Decodes percent-encoded characters.
fn percent_decode(text: &str) -> Result<String, RedisUrlError> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.bytes();
    while let Some(byte) = rest.next() {
        if byte != b'%' {
            bytes.push(byte);
            continue;
        }
        let digit = |byte: Option<u8>| byte.and_then(|byte| char::from(byte).to_digit(16)).map(|digit| digit as u8);
        let (Some(high), Some(low)) = (digit(rest.next()), digit(rest.next())) else {
            return invalid("it has a % without two hexadecimal digits after it");
        };
        bytes.push(high << 4 | low);
    }
    String::from_utf8(bytes).or_else(|_| invalid("it is not UTF-8"))
}

/// Options after the `?`.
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
            return invalid(format!("the option {name} is given twice"));
        }
        Ok(Some(value))
    }

    fn expect_empty(&self) -> Result<(), RedisUrlError> {
        match self.0.first() {
            Some((name, _)) => invalid(format!("the option \"{name}\" is unknown")),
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

/// Encodes the reserved characters of a path.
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
        let (user, password) = (user.map(str::to_owned), password.map(str::to_owned));
        let login = Login { user, password, password_file: None, db };
        RedisUrl { address, login, namespace: "n1".into(), certificates: Certificates::default() }
    }

    #[test]
    fn all_url_forms_are_parsed() {
        let socket = || Address::Unix("/run/a b.sock".into());
        for (text, expected) in [
            ("redis://h?namespace=n1", url(tcp("h", 6379, false), None, None, 0)),
            ("redis://h/?namespace=n1", url(tcp("h", 6379, false), None, None, 0)),
            ("redis://h:1/3?namespace=n1", url(tcp("h", 1, false), None, None, 3)),
            ("redis://h?db=3&namespace=n1", url(tcp("h", 6379, false), None, None, 3)),
            ("rediss://u:p%40%3a@[::1]:7?namespace=n1", url(tcp("::1", 7, true), Some("u"), Some("p@:"), 0)),
            ("redis://:p@[::1]?namespace=n1", url(tcp("::1", 6379, false), None, Some("p"), 0)),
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
            ("", "no scheme"),
            ("http://h?namespace=n1", "scheme \"http\" is unknown"),
            ("redis://h", "namespace is missing"),
            ("redis://h?namespace=", "is not 1 to 64"),
            ("redis://h?namespace=a{b}", "is not 1 to 64"),
            ("redis://?namespace=n1", "host is missing"),
            ("redis://h:x?namespace=n1", "the port is not a number"),
            ("redis://h:65536?namespace=n1", "the port is not a number"),
            ("redis://[::1?namespace=n1", "]"),
            ("redis://h/x?namespace=n1", "the db is not a number"),
            ("redis://h/1?namespace=n1&db=2", "option db is given"),
            ("redis://h?namespace=n1&namespace=n2", "given twice"),
            ("redis://h?namespace=n1&timeout=5", "option \"timeout\" is unknown"),
            ("redis://epass%40h:1?namespace=n1", "invalid character"),
            ("redis://h?namespace", "has no value"),
            ("redis://h?namespace=n1&password-file=", "names no file"),
            ("redis://:p@h?namespace=n1&password-file=f", "remove one"),
            ("redis://h?namespace=n1&ca=a.pem", "option \"ca\" is unknown"),
            ("rediss://h?namespace=n1&ca=", "ca names no file"),
            ("rediss://h?namespace=n1&cert=c.pem", "valid together"),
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
        for content in ["a b", "a b\n", "\u{feff}a b\r\n\r\n"] {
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
        assert!(RedisUrl::from_client(&client, "a{b}").unwrap_err().reason.contains("is not 1 to 64"));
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
}
