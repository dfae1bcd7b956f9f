//! Exit codes for scripts, and error messages for people.

use std::{fmt, process::ExitCode};

use coracle::{
    BuildError, FoundingRefusal, JoinRefusal, StartError,
    client::{ClusterError, Refusal, RefusalKind},
    core::RejectReason,
    level::{Error, internal::needs_later_format},
    storage::StorageError,
};

use super::out;

/// Summary of [`Code`] for the help.
pub const EXIT_CODES: &str = "Exit codes: 0 success, 1 not found, 2 usage error, 3 condition failed, 65 damaged data or rejected lines,\n69 unavailable, 70 internal error, 74 I/O error, 75 outcome unknown, 77 refused, 78 configuration error.";

/// A command's exit code, following `sysexits.h` where that covers the case.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Code {
    /// A key, lease or member does not exist, or the demo has found wrong counts.
    NotFound = 1,
    /// The command line is invalid.
    Usage = 2,
    /// A write's condition does not hold.
    NotHeld = 3,
    /// Data is damaged, or input lines were rejected.
    Damaged = 65,
    /// No node, leader or majority is available.
    Unavailable = 69,
    /// An internal error, or an invalid response.
    Internal = 70,
    /// An operation on a file, disk or socket failed.
    Io = 74,
    /// The write may or may not have taken effect.
    Unknown = 75,
    /// The cluster rejected the request.
    Refused = 77,
    /// The configuration is invalid, or does not match the cluster or the data.
    Configuration = 78,
}

/// A command's error, with its exit code.
#[derive(Debug, PartialEq, Eq)]
pub struct Failure {
    /// The exit code.
    pub code: Code,
    /// The problem.
    pub message: String,
    /// Next step for the user.
    hint: Option<String>,
    /// Shell commands that the hint suggests.
    pub commands: Vec<String>,
}

/// A command's result.
pub type Outcome<T = ()> = Result<T, Failure>;

impl Failure {
    /// Creates a failure with a message that names the problem.
    pub fn new(code: Code, message: impl Into<String>) -> Failure {
        Failure { code, message: message.into(), hint: None, commands: Vec::new() }
    }

    /// Creates a failure from an I/O error.
    pub fn io(message: impl fmt::Display, error: &std::io::Error) -> Failure {
        Failure::new(Code::Io, format!("{message}: {error}"))
    }

    /// Adds the next step for the user.
    pub fn hint(mut self, hint: impl Into<String>) -> Failure {
        self.hint = Some(hint.into());
        self.commands.clear();
        self
    }

    /// Adds the next step for the user, with commands that can be run as printed.
    pub fn steps(self, text: &str, commands: impl IntoIterator<Item = String>) -> Failure {
        let commands: Vec<String> = commands.into_iter().collect();
        let lines: String = commands.iter().map(|command| format!("\n  {command}")).collect();
        Failure { commands, ..self.hint(text.to_owned() + &lines) }
    }

    /// Adds a sentence after the next step.
    pub fn note(self, note: &str) -> Failure {
        let hint = self.hint.iter().map(String::as_str).chain([note]).collect::<Vec<_>>().join("\n");
        Failure { hint: Some(hint), ..self }
    }

    /// Prints the message, if there is one, to standard error as text or JSON, and returns the exit code.
    pub fn report(&self, is_json: bool) -> ExitCode {
        let given = || std::env::args_os().chain(std::env::vars_os().map(|(_, value)| value));
        let hide = |text: &str| crate::common::secrets::hide_logins(text, given());
        if is_json && !self.message.is_empty() {
            let error = hide(&self.message);
            let hint = self.hint.as_deref().map(hide);
            out::message(serde_json::json!({ "error": error, "hint": hint, "exit_code": self.code as u8 }));
        } else if !self.message.is_empty() {
            out::message(format_args!("error: {}", hide(&self.to_string())));
        }
        ExitCode::from(self.code as u8)
    }

    /// Creates a failure without a message, for a command whose output has already reported the problem or whose output
    /// nobody reads.
    pub fn silent(code: Code) -> Failure {
        Failure::new(code, String::new())
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        match &self.hint {
            Some(hint) => write!(f, "\n{hint}"),
            None => Ok(()),
        }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        let failure = Failure::new(code(&error), error.to_string());
        match &error {
            // The reason names its own remedy.
            Error::Unavailable(reason) if reason.contains(&RejectReason::PeersMissing.to_string()) => failure,
            Error::NotLeader { .. } | Error::Unavailable(_) | Error::Closed => failure.hint(
                "A majority of the nodes must be up and connected; check with `coracle status`. Make sure --endpoints lists their client addresses (port 9590 by default), or raise --timeout to wait longer.",
            ),
            Error::Unknown(_) | Error::SessionExpired(_) => {
                failure.hint("The write may have been applied: read the key before retrying.")
            }
            Error::SnapshotGone(_) => failure.hint(
                "With --revision, choose one that `coracle history` lists as readable. Otherwise retry, or use `coracle scan --consistency stale`, which does not need a snapshot.",
            ),
            Error::Unauthenticated(reason) if reason.contains("client certificate required") => {
                failure.hint("Create one with `coracle certs --user NAME`, and pass it with --tls-cert and --tls-key.")
            }
            Error::Unauthenticated(_) => failure.hint(
                "Authenticate with --credentials (a file containing a token or USER:PASSWORD) or --tls-cert, and pass --tls-ca if the nodes use TLS. If all credentials are lost, see `coracle user recover --help`.",
            ),
            Error::QuotaExceeded { .. } => {
                failure.hint("Nothing was written. Delete keys, or raise the quota with `coracle quota set`.")
            }
            Error::LowSpace => failure.hint(
                "Nothing was written. Delete keys or add disk space; `coracle status` shows which nodes are low.",
            ),
            Error::PermissionDenied(_) => failure.hint("An admin can grant roles with `coracle user change`."),
            _ if needs_later_format(&error) => failure.hint(
                "Check the cluster format with `coracle status`. It is upgraded a few seconds after all members run this version without --hold-format; retry then.",
            ),
            Error::Protocol(_) => failure.hint("Check that --endpoints lists client addresses from a single cluster (see `coracle status`), that --tls-ca is the CA that signed their certificates, and that the client and node versions are compatible."),
            _ => failure,
        }
    }
}

impl From<ClusterError> for Failure {
    fn from(error: ClusterError) -> Failure {
        match error {
            ClusterError::Refused(refusal) => Failure::from(refusal),
            ClusterError::Call(Error::Unknown(why)) => {
                Failure::new(Code::Unknown, format!("the outcome is unknown: {why}"))
                    .hint("The operation may have taken effect; check with `coracle members`.")
            }
            ClusterError::Call(error) => Failure::from(error),
            other => Failure::new(Code::Internal, other.to_string()),
        }
    }
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Failure {
        let (code, hint) = match refusal.kind {
            RefusalKind::NotMember => (Code::NotFound, "Run `coracle members` to list the members."),
            RefusalKind::ChangeInProgress => (
                Code::Unavailable,
                "Wait until `coracle members` shows no promotable or retiring member, or raise --timeout.",
            ),
            RefusalKind::Unreachable => (
                Code::Unavailable,
                "Make sure the node is running, and use its peer address (such as /ip4/10.0.0.4/tcp/9490), not its client address (--api, port 9590 by default).",
            ),
            RefusalKind::NotTakenOver => (
                Code::Unavailable,
                "Run `coracle members` to see the leader and how far the other members have caught up.",
            ),
            _ => return Failure::new(Code::Refused, refusal.reason),
        };
        Failure::new(code, refusal.reason).hint(hint)
    }
}

/// Returns the exit code for a store error.
pub(crate) fn code(error: &Error) -> Code {
    match error {
        Error::LimitExceeded { .. }
        | Error::NotAnInteger { .. }
        | Error::QuotaExceeded { .. }
        | Error::LowSpace
        | Error::Unsupported(_)
        | Error::Rejected(_)
        | Error::Unauthenticated(_)
        | Error::PermissionDenied(_) => Code::Refused,
        Error::LeaseExpired(_) | Error::Compacted { .. } => Code::NotFound,
        Error::SessionExpired(_) | Error::Unknown(_) => Code::Unknown,
        Error::SnapshotGone(_)
        | Error::NotLeader { .. }
        | Error::Unavailable(_)
        | Error::Busy { .. }
        | Error::NoSpace(_)
        | Error::Closed => Code::Unavailable,
        _ => Code::Internal,
    }
}

/// Returns the exit code for a node that does not start, or whose data cannot be opened.
pub(crate) fn start_code(error: &BuildError) -> Code {
    match error {
        BuildError::Storage(error) | BuildError::Start(StartError::Storage(error)) => storage_code(error),
        BuildError::Start(StartError::Refused(refusal)) => refusal_code(refusal),
        BuildError::Start(StartError::NotTakenIn(refusal)) => join_code(refusal),
        BuildError::Start(StartError::Transport(_) | StartError::Environment { .. }) => Code::Io,
        _ => Code::Configuration,
    }
}

fn storage_code(error: &StorageError) -> Code {
    match error {
        StorageError::Io { .. } | StorageError::Full { .. } | StorageError::Stopped(_) => Code::Io,
        StorageError::Damaged { .. } | StorageError::Lost { .. } => Code::Damaged,
        StorageError::Locked { .. } | StorageError::Engine { .. } | StorageError::Invalid(_) => Code::Configuration,
        _ => Code::Internal,
    }
}

fn refusal_code(refusal: &FoundingRefusal) -> Code {
    match refusal {
        FoundingRefusal::ClusterName { .. }
        | FoundingRefusal::ListsDisagree { .. }
        | FoundingRefusal::OtherCluster { .. }
        | FoundingRefusal::FormerClusterRuns { .. }
        | FoundingRefusal::OldMember { .. }
        | FoundingRefusal::StateMachine { .. } => Code::Configuration,
        _ => Code::Refused,
    }
}

fn join_code(refusal: &JoinRefusal) -> Code {
    match refusal {
        JoinRefusal::ClusterName { .. }
        | JoinRefusal::OtherCluster { .. }
        | JoinRefusal::OutOfReach { .. }
        | JoinRefusal::StateMachine { .. } => Code::Configuration,
        _ => Code::Refused,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use coracle::{
        Configuration,
        core::{ClusterId, NodeId},
        level::{LeaseId, Revision, store::SessionId},
    };

    use super::*;

    #[test]
    fn each_error_has_its_exit_code() {
        for (error, expected) in [
            (Error::LimitExceeded { limit: "key".to_owned(), max: 1, got: 2 }, 77),
            (Error::NotAnInteger { key: "k".to_owned() }, 77),
            (Error::SessionExpired(SessionId(1)), 75),
            (Error::Unknown("lost".to_owned()), 75),
            (Error::SnapshotGone(Revision(1)), 69),
            (Error::NotLeader { leader: None }, 69),
            (Error::Unavailable("down".to_owned()), 69),
            (Error::Busy { retry_after: Duration::ZERO }, 69),
            (Error::NoSpace("no space in /data: 7 bytes are needed".to_owned()), 69),
            (Error::QuotaExceeded { quota: 1, size: 2 }, 77),
            (Error::LowSpace, 77),
            (Error::Closed, 69),
            (Error::Protocol("odd".to_owned()), 70),
            (Error::Unsupported("the cluster has format 1".to_owned()), 77),
            (Error::Unauthenticated("wrong password".to_owned()), 77),
            (Error::PermissionDenied("no role".to_owned()), 77),
            (Error::LeaseExpired(LeaseId(1)), 1),
            (Error::Compacted { after: Revision(1), oldest: Revision(2) }, 1),
        ] {
            assert_eq!(Failure::from(error.clone()).code as u8, expected, "{error}");
        }
    }

    #[test]
    fn limit_error_names_the_key_the_value_or_the_time() {
        let text =
            |limit: &str| Failure::from(Error::LimitExceeded { limit: limit.to_owned(), max: 4, got: 5 }).message;
        assert_eq!(text("key_bytes_max"), "key too large: 5 bytes, maximum 4");
        assert_eq!(text("value_bytes_max"), "value too large: 5 bytes, maximum 4");
        assert_eq!(text("ttl_ms_min"), "TTL too short: minimum 4 ms");
        assert!(text("holds_max").contains("holds_max"));
    }

    #[test]
    fn each_refusal_has_its_exit_code_and_reason() {
        for (kind, expected) in [
            (RefusalKind::NotMember, 1),
            (RefusalKind::Refused, 77),
            (RefusalKind::ChangeInProgress, 69),
            (RefusalKind::Unreachable, 69),
            (RefusalKind::NotTakenOver, 69),
        ] {
            let failure = Failure::from(ClusterError::from(Refusal::new(kind, "because")));
            assert!(failure.code as u8 == expected && failure.to_string().starts_with("because"), "{failure}");
        }
        let unknown = Failure::from(ClusterError::from(Error::Unknown("lost".to_owned())));
        assert!(unknown.code == Code::Unknown && unknown.to_string().contains("coracle members"), "{unknown}");
        assert_eq!(Failure::from(ClusterError::from(Error::Closed)).code, Code::Unavailable);
    }

    #[test]
    fn failure_prints_the_error_and_a_hint() {
        let failure = Failure::from(Error::Unknown("the connection broke".to_owned()));
        let text = failure.to_string();
        assert_eq!(text.lines().count(), 2, "{text}");
        assert!(text.contains("the connection broke") && text.contains("read the key"), "{text}");
        let text = Failure::from(Error::Unsupported("the cluster has format 1".to_owned())).to_string();
        assert!(text.contains("retry then"), "{text}");
        let text = Failure::from(Error::Protocol("the endpoints belong to different clusters".to_owned())).to_string();
        assert!(text.contains("`coracle status`") && text.contains("a single cluster"), "{text}");
    }

    #[test]
    fn failed_start_has_the_exit_code_of_its_reason() {
        let storage = |error: StorageError| BuildError::Storage(error);
        let start = |error: StartError| BuildError::Start(error);
        let place = || "d".to_owned();
        for (error, expected) in [
            (storage(StorageError::io("open", std::io::Error::other("x"))), 74),
            (storage(StorageError::damaged("d", "x")), 65),
            (storage(StorageError::Locked { place: place() }), 78),
            (start(StartError::Storage(StorageError::damaged("d", "x"))), 65),
            (start(StartError::Refused(FoundingRefusal::Wiped { member: NodeId(1) })), 77),
            (start(StartError::NotTakenIn(JoinRefusal::Wiped { member: NodeId(1) })), 77),
            (start(StartError::NotTakenIn(JoinRefusal::OtherCluster { cluster: ClusterId(1) })), 78),
            (start(StartError::Configuration(Configuration::IdentityMissing)), 78),
            (BuildError::NoAddress, 78),
        ] {
            assert_eq!(start_code(&error) as u8, expected, "{error}");
        }
    }
}
