//! The tables of requests.
//!
//! An entry is a [`Kind`] followed by a [template](super::template), and continues on indented lines.
//!
//! - A semicolon separates Redis commands, which are pipelined, or calls, which run one after the other.
//! - A call is `Service/Method` and its fields, each as `name value` or `name { fields }`. A comma separates the
//!   messages of a stream. `Service/Method@path` uses etcd's JSON gateway.
//!
//! `seed.txt` creates the data. These variables depend on the scale:
//!
//! | Variable | Meaning |
//! |---|---|
//! | `$items` | Number of elements in a collection, and of arguments in a long request |
//! | `$batches` | Number of times that `$items` keys are below `g/key/` |
//! | `$values` | Number of large values below `g/big/`, and in each `g/fat-` collection |
//! | `$many` | Number of times that a request repeats its expensive part |
//! | `$huge` | Number of large values in a reply of 100 MiB or more |
//! | `$spins`, `$wait` | Number of iterations in a script, and seconds that a command blocks |
//! | `$lcs` | Length of the strings in `LCS` |

use std::{fmt, fs, path::Path};

use super::connection::Outcome;

/// Parts of the errors for exceeded limits, in lower case.
const LIMITS: [&str; 7] = ["limit", "maximum", "too large", "too many", "memory", "exceed", "resourceexhausted"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Api {
    Grpc,
    Etcd,
    Redis,
}

impl Api {
    pub(super) const ALL: [Api; 3] = [Api::Grpc, Api::Etcd, Api::Redis];

    pub(super) fn table(self) -> &'static str {
        match self {
            Api::Grpc => "grpc.txt",
            Api::Etcd => "etcd.txt",
            Api::Redis => "redis.txt",
        }
    }
}

/// The outcome that an entry must have when it runs alone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// `ok`: succeeds. It is always cheap, or its reply does not reflect its work.
    Ok,
    /// `large`: succeeds, and the request or the reply is large, or the reply counts a whole collection.
    Large,
    /// `limit`: like `large`, but at the full scale the node may refuse it.
    Limit,
    /// `huge`: like `limit` at every scale, and so large that its connections together ask for more than the cap.
    Huge,
    /// `feed`: watches or subscribes, and receives large events.
    Feed,
    /// `denied`: the user lacks the right.
    Denied,
    /// `fails:TEXT`: the error contains this text, with an underscore for each space.
    Fails(String),
}

impl Kind {
    fn parse(word: &str) -> Kind {
        match word {
            "ok" => Kind::Ok,
            "large" => Kind::Large,
            "limit" => Kind::Limit,
            "huge" => Kind::Huge,
            "feed" => Kind::Feed,
            "denied" => Kind::Denied,
            _ => Kind::Fails(
                word.strip_prefix("fails:").unwrap_or_else(|| panic!("invalid kind {word}")).replace('_', " "),
            ),
        }
    }

    pub(super) fn check(&self, outcome: &Outcome, sent_bytes: usize, large_bytes: usize) -> Result<(), String> {
        let is_large = outcome.bytes.max(sent_bytes).max(outcome.count_bytes()) >= large_bytes;
        let is_expected = match self {
            Kind::Ok => outcome.error.is_none(),
            Kind::Limit | Kind::Huge if outcome.failed_with(&LIMITS) || outcome.is_transient() => true,
            Kind::Large | Kind::Limit | Kind::Huge => outcome.error.is_none() && is_large,
            Kind::Feed => outcome.error.is_none() && outcome.bytes >= large_bytes,
            Kind::Denied => outcome.failed_with(&["noperm", "permissiondenied"]),
            Kind::Fails(text) => outcome.failed_with(&[&text.to_lowercase()]),
        };
        if is_expected { Ok(()) } else { Err(format!("expected {self:?} for {sent_bytes} bytes, but got {outcome:?}")) }
    }
}

#[derive(Clone)]
pub(super) struct Entry {
    pub(super) api: Api,
    pub(super) kind: Kind,
    pub(super) text: String,
}

impl Entry {
    pub(super) fn new(api: Api, line: &str) -> Entry {
        let (kind, text) = line.split_once(' ').unwrap();
        Entry { api, kind: Kind::parse(kind), text: text.split_whitespace().collect::<Vec<_>>().join(" ") }
    }

    /// Returns the commands or methods that the entry uses.
    pub(super) fn names(&self) -> impl Iterator<Item = String> {
        let is_name = |word: &&str| word.starts_with(|first: char| first.is_ascii_uppercase());
        let names = self.text.split(" ; ").filter_map(move |part| part.split(' ').find(is_name));
        names.map(|name| name.split_once('@').map_or(name, |(method, _)| method).to_owned())
    }

    /// Returns whether each connection sends a different request.
    pub(super) fn is_per_connection(&self) -> bool {
        self.text.contains("$own") || self.text.contains("$id")
    }
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.api.table(), self.text)
    }
}

/// Reads a table at run time, so that a changed entry needs no build.
pub(super) fn read(api: Api, file: &str) -> Vec<Entry> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/integration/greedy").join(file);
    let text = fs::read_to_string(path).unwrap().replace("\n ", " ");
    text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).map(|line| Entry::new(api, line)).collect()
}

pub(super) fn all() -> Vec<Entry> {
    Api::ALL.into_iter().flat_map(|api| read(api, api.table())).collect()
}

#[test]
fn cheap_and_invalid_requests_do_not_pass_as_expensive() {
    let outcome = |bytes, error: Option<&str>| Outcome { bytes, count: 0, error: error.map(str::to_owned) };
    for kind in [Kind::Large, Kind::Limit, Kind::Huge, Kind::Feed] {
        assert!(kind.check(&outcome(1000, None), 10, 1000).is_ok());
        assert!(kind.check(&outcome(999, None), 10, 1000).is_err());
        assert!(kind.check(&outcome(1000, Some("ERR syntax error")), 1000, 1000).is_err());
    }
    assert!(Kind::Denied.check(&outcome(5, None), 10, 1000).is_err());
}
