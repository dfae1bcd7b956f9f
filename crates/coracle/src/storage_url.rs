//! Storage URLs.

use std::{
    env, fmt,
    path::{Component, Path, PathBuf, is_separator},
    str::FromStr,
};

use coracle_storage::{StorageError, files::identity};

/// Data directory for nodes without a storage URL.
pub(crate) const DEFAULT_DIRECTORY: &str = "./coracle-data";
/// Environment variable that names the home directory.
const HOME: &str = if cfg!(windows) { "USERPROFILE" } else { "HOME" };

/// A node's storage location: `file:./directory`, `sled:./directory`, `memory:` or
/// `redis://host:port/0?namespace=n1`. A leading `~` expands to the home directory, as in `file:~/data`.
///
/// Windows paths need no escaping: `file:C:\data`, `file:C:/data` and `file:///C:/data` name the same directory.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum StorageUrl {
    /// In memory. The data is lost when the process exits.
    Memory,
    /// An embedded sled database.
    Sled {
        /// The data directory.
        path: PathBuf,
    },
    /// A write-ahead log and snapshots in plain files.
    File {
        /// The data directory.
        path: PathBuf,
        /// The engine for the key-value data.
        state: StateEngine,
    },
    /// A Redis server.
    #[cfg(feature = "redis")]
    Redis(coracle_storage_redis::RedisUrl),
}

/// The key-value engine for `file:` storage: [`Disk`](StateEngine::Disk), the default, or
/// [`Memory`](StateEngine::Memory), as in `file:./directory?state=memory`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StateEngine {
    /// In a redb database next to the log, so the data can be larger than memory.
    #[default]
    Disk,
    /// In memory. The data is rebuilt from the snapshot and the log at every start.
    Memory,
}

/// Error from parsing a storage URL.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{what}: {reason}; expected file:./directory, sled:./directory, memory: or redis://host:port/0?namespace=NAME")]
pub struct StorageUrlError {
    /// Identifies the URL. It is quoted only if it cannot contain a password.
    pub what: String,
    /// The invalid part and the reason.
    pub reason: String,
}

impl StorageUrl {
    /// Returns the storage engine's name.
    pub fn engine(&self) -> &'static str {
        match self {
            StorageUrl::Memory => "memory",
            StorageUrl::Sled { .. } => "sled",
            StorageUrl::File { .. } => "file",
            #[cfg(feature = "redis")]
            StorageUrl::Redis(_) => "redis",
        }
    }

    /// Returns whether data travels to a remote host unencrypted.
    pub fn is_plaintext_beyond_this_machine(&self) -> bool {
        match self {
            #[cfg(feature = "redis")]
            StorageUrl::Redis(url) => !url.is_tls() && !url.is_local(),
            _ => false,
        }
    }

    /// Returns the URL for a directory, using the engine that created it. A new directory gets `file:` storage, or
    /// `sled:` if file storage is not compiled in.
    ///
    /// # Errors
    /// Fails if the directory's identity is corrupt or unreadable, or names an unknown engine.
    pub fn of_directory(path: impl AsRef<Path>) -> Result<StorageUrl, StorageError> {
        let path = path.as_ref().to_owned();
        let found = identity::read(&path)?.map(|identity| identity.engine);
        match found.as_deref() {
            Some("sled") => Ok(StorageUrl::Sled { path }),
            Some(engine) if engine.split('-').next() == Some("file") => {
                Ok(StorageUrl::File { path, state: StateEngine::default() })
            }
            Some(_) => Err(StorageError::Engine {
                place: path.display().to_string(),
                found: found.unwrap_or_default(),
                expected: "file or sled".to_owned(),
            }),
            None if cfg!(feature = "file-redb") => Ok(StorageUrl::File { path, state: StateEngine::default() }),
            None => Ok(StorageUrl::Sled { path }),
        }
    }

    /// Returns the default URL, which is [`StorageUrl::of_directory`] for `./coracle-data`.
    ///
    /// # Errors
    /// See [`StorageUrl::of_directory`].
    pub fn found_or_default() -> Result<StorageUrl, StorageError> {
        StorageUrl::of_directory(DEFAULT_DIRECTORY)
    }
}

impl fmt::Display for StorageUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            StorageUrl::Memory => f.write_str("memory:"),
            StorageUrl::Sled { path } => write!(f, "sled:{}", path.display()),
            StorageUrl::File { path, state: StateEngine::Disk } => write!(f, "file:{}", path.display()),
            StorageUrl::File { path, state: StateEngine::Memory } => write!(f, "file:{}?state=memory", path.display()),
            #[cfg(feature = "redis")]
            StorageUrl::Redis(url) => url.fmt(f),
        }
    }
}

// This does not use the `url` crate, because everything after the scheme is a literal path. A URL parser would make
// `file:./data` absolute, resolve `..`, and give `%`, `#` and spaces another meaning. The only query is one fixed
// option.
impl FromStr for StorageUrl {
    type Err = StorageUrlError;

    fn from_str(url: &str) -> Result<StorageUrl, StorageUrlError> {
        // With a mistyped scheme, the text may be a Redis URL with a password.
        let may_have_login = url.contains('@') || url.contains("pass") || url.matches(':').count() > 1;
        let what =
            if may_have_login { "invalid storage URL".to_owned() } else { format!("invalid storage URL \"{url}\"") };
        let wrong = |reason: String| StorageUrlError { what: what.clone(), reason };
        let (scheme, rest) = url.split_once(':').ok_or_else(|| wrong("it has no scheme".to_owned()))?;
        match scheme {
            "memory" if rest.is_empty() => Ok(StorageUrl::Memory),
            "memory" => Err(wrong(format!("unexpected \"{rest}\" after memory:"))),
            "sled" if rest.contains('#') || split_query(rest).is_some() => {
                Err(wrong("sled storage takes no options".to_owned()))
            }
            "sled" => Ok(StorageUrl::Sled { path: directory("sled", rest).map_err(wrong)? }),
            "file" => {
                let (place, query) = split_query(rest).unwrap_or((rest, ""));
                let path = directory("file", place).map_err(wrong)?;
                Ok(StorageUrl::File { path, state: state_engine(query).map_err(wrong)? })
            }
            "redis" | "rediss" | "redis+unix" => redis(url),
            _ if has_windows_prefix(url) => Err(wrong("it has no scheme; put file: before the path".to_owned())),
            _ if may_have_login => {
                Err(wrong("the scheme must be file, sled, memory, redis, rediss or redis+unix".to_owned()))
            }
            scheme => Err(wrong(format!("unknown scheme \"{scheme}\""))),
        }
    }
}

/// Splits off the query. The question mark in a canonical Windows path, `\\?\C:\data`, does not start one.
fn split_query(text: &str) -> Option<(&str, &str)> {
    let in_prefix = usize::from(cfg!(windows) && text.starts_with(r"\\?\"));
    text.match_indices('?').nth(in_prefix).map(|(at, _)| (&text[..at], &text[at + 1..]))
}

/// Returns whether a path starts with a drive or a network share. Never true on Unix.
fn has_windows_prefix(path: &str) -> bool {
    matches!(Path::new(path).components().next(), Some(Component::Prefix(_)))
}

/// Returns the directory in a URL. `file:///data` and `file:/data` name the same one.
fn directory(engine: &str, text: &str) -> Result<PathBuf, String> {
    if text.is_empty() {
        return Err(format!("missing directory after {engine}:"));
    }
    if cfg!(windows) && text.contains('"') {
        return Err("a Windows path cannot contain quotes; remove them, even if the path has spaces".to_owned());
    }
    if text.starts_with('~') {
        let home = env::var_os(HOME).filter(|home| !home.is_empty()).map(PathBuf::from);
        return home_directory(engine, text, home);
    }
    let path = text.strip_prefix("//").filter(|path| path.starts_with('/')).unwrap_or(text);
    if path.starts_with("//") {
        return Err(format!("{engine} storage takes no host; use {engine}:./directory or {engine}:/directory"));
    }
    Ok(PathBuf::from(path.strip_prefix('/').filter(|path| has_windows_prefix(path)).unwrap_or(path)))
}

/// Expands a leading `~`, which shells do not expand after a colon.
fn home_directory(engine: &str, text: &str, home: Option<PathBuf>) -> Result<PathBuf, String> {
    let rest =
        text.strip_prefix('~').filter(|rest| rest.is_empty() || rest.starts_with(is_separator)).ok_or_else(|| {
            format!(
                "cannot expand {text}; use {engine}:~/directory, or {engine}:./{text} for a directory with that name"
            )
        })?;
    let home = home.ok_or_else(|| format!("cannot expand ~ because {HOME} is not set"))?;
    let path = home.join(rest.trim_start_matches(is_separator));
    // Early versions did not expand ~, and a node must not start without its data.
    if Path::new(text).exists() {
        let path = path.display();
        return Err(format!(
            "an earlier version created {text} in a directory literally named ~; move it to {path}, or use {engine}:./{text}"
        ));
    }
    Ok(path)
}

fn state_engine(query: &str) -> Result<StateEngine, String> {
    match query {
        // `state=sled` is the older name of `state=disk`.
        "" | "state=sled" | "state=disk" => Ok(StateEngine::Disk),
        "state=memory" => Ok(StateEngine::Memory),
        other => Err(format!("unknown option \"{other}\"; use state=disk or state=memory")),
    }
}

// The error does not repeat the URL, which may contain a password.
#[cfg(feature = "redis")]
fn redis(url: &str) -> Result<StorageUrl, StorageUrlError> {
    let parsed: Result<coracle_storage_redis::RedisUrl, _> = url.parse();
    let wrong = |reason: String| StorageUrlError { what: "invalid Redis URL".to_owned(), reason };
    parsed.map(StorageUrl::Redis).map_err(|error| wrong(error.reason))
}

#[cfg(not(feature = "redis"))]
fn redis(_: &str) -> Result<StorageUrl, StorageUrlError> {
    let reason = "it requires the \"redis\" feature of the coracle crate".to_owned();
    Err(StorageUrlError { what: "cannot use Redis storage".to_owned(), reason })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_parse_and_display_the_same() {
        let sled = |path: &str| Ok(StorageUrl::Sled { path: path.into() });
        let file = |path: &str, state| Ok(StorageUrl::File { path: path.into(), state });
        assert_eq!("memory:".parse(), Ok(StorageUrl::Memory));
        assert_eq!("sled:./data/n1".parse(), sled("./data/n1"));
        assert_eq!("sled:data".parse(), sled("data"));
        assert_eq!("sled:/var/lib/c".parse(), sled("/var/lib/c"));
        assert_eq!("sled:///var/lib/c".parse(), sled("/var/lib/c"));
        assert_eq!("file:./data/n1".parse(), file("./data/n1", StateEngine::Disk));
        assert_eq!("file:///data?state=sled".parse(), file("/data", StateEngine::Disk));
        assert_eq!("file:/data?state=memory".parse(), file("/data", StateEngine::Memory));
        for url in
            ["memory:", "sled:./data/n1", "sled:/var/lib/c", "file:./a", "file:../a b+c%20#d", "file:/a?state=memory"]
        {
            let parsed: StorageUrl = url.parse().unwrap();
            assert_eq!(parsed.to_string(), url);
        }
    }

    #[cfg(windows)]
    #[test]
    fn urls_take_windows_paths() {
        let literal = [r"C:\my data\n1", "c:/data", r".\data", r"\\server\share\data", r"\\?\C:\data"];
        for (text, path) in literal.map(|path| (path, path)).into_iter().chain([("///C:/data", r"C:\data")]) {
            assert_eq!(format!("sled:{text}").parse(), Ok(StorageUrl::Sled { path: path.into() }));
            for (query, state) in [("", StateEngine::Disk), ("?state=memory", StateEngine::Memory)] {
                assert_eq!(format!("file:{text}{query}").parse(), Ok(StorageUrl::File { path: path.into(), state }));
            }
        }
        assert_eq!(home_directory("file", r"~\data", Some(r"C:\home".into())), Ok(r"C:\home\data".into()));
        assert!(r"C:\data".parse::<StorageUrl>().unwrap_err().reason.contains("put file: before"));
    }

    #[cfg(unix)]
    #[test]
    fn drive_letters_are_ordinary_names_on_unix() {
        assert_eq!("sled:///C:/data".parse(), Ok(StorageUrl::Sled { path: "/C:/data".into() }));
    }

    #[test]
    fn quoted_paths_are_rejected_only_on_windows() {
        for url in [r#"file:"C:\my data""#, r#"file:"C:\data"?state=memory"#, r#"sled:C:\"my data""#] {
            let parsed = url.parse::<StorageUrl>();
            if cfg!(windows) {
                assert!(parsed.unwrap_err().reason.contains("cannot contain quotes"), "{url}");
            } else {
                assert_eq!(parsed.unwrap().to_string(), url);
            }
        }
    }

    #[test]
    fn errors_name_the_invalid_part_of_a_url() {
        for (url, part) in [
            ("", "no scheme"),
            ("data", "no scheme"),
            ("memory:x", "\"x\""),
            ("sled:", "directory after sled:"),
            ("sled:./a?b=c", "no options"),
            ("sled://host/a", "no host"),
            ("file:", "directory after file:"),
            ("file:~user/a", "file:~/directory"),
            ("file:./a?state=redis", "\"state=redis\""),
            ("file://host/a", "no host"),
            ("redis://127.0.0.1:6379", "namespace"),
            ("rocks:./a", "\"rocks\""),
        ] {
            let error = url.parse::<StorageUrl>().unwrap_err().to_string();
            let is_not_compiled = url.starts_with("redis") && cfg!(not(feature = "redis"));
            assert!(error.contains(if is_not_compiled { "feature" } else { part }), "{url}: {error}");
        }
    }

    #[test]
    fn tilde_is_the_home_directory() {
        let path = |text: &str, home: Option<&str>| home_directory("file", text, home.map(PathBuf::from));
        assert_eq!(path("~/data/n1", Some("/h")), Ok("/h/data/n1".into()));
        assert_eq!(path("~", Some("/h")), Ok("/h/".into()));
        assert!(path("~/data", None).unwrap_err().contains(HOME));
        let home = env::var_os(HOME).map(|home| Path::new(&home).join("data"));
        let parsed = "sled:~/data".parse::<StorageUrl>().ok();
        assert_eq!(parsed, home.map(|path| StorageUrl::Sled { path }));
    }

    #[test]
    fn errors_do_not_contain_passwords() {
        for url in [
            "redis://:hunter2@host",
            "reddis://:hunter2@host/0?namespace=n1",
            "ada:hunter2@host",
            "hunter2@host",
            "unix:///run/redis.sock?password=hunter2",
            "file://ada:hunter2@host",
        ] {
            let error = url.parse::<StorageUrl>().unwrap_err();
            assert!(!format!("{error} {error:?}").contains("hunter2"), "{error:?}");
        }
    }

    #[test]
    fn the_url_of_a_directory_has_the_engine_that_created_it() {
        let directory = tempfile::tempdir().unwrap();
        let engine = |path: &Path| StorageUrl::of_directory(path).map(|url| url.engine());
        assert_eq!(engine(directory.path()).unwrap(), if cfg!(feature = "file-redb") { "file" } else { "sled" });
        let mut identity = coracle_storage::Identity {
            node: coracle_core::NodeId(1),
            incarnation: coracle_core::Incarnation(1),
            engine: "sled".to_owned(),
            cluster_name: "c".to_owned(),
            clusters: Default::default(),
            format: 1,
        };
        identity::write(directory.path(), &identity).unwrap();
        assert_eq!(engine(directory.path()).unwrap(), "sled");
        identity.engine = "other".to_owned();
        identity::write(directory.path(), &identity).unwrap();
        assert!(matches!(engine(directory.path()), Err(StorageError::Engine { found, .. }) if found == "other"));
    }
}
