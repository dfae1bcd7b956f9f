//! Redis errors, classified by how the store reacts to them.

use coracle_storage::StorageError;
use redis::RedisError;

/// The reason a request failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RequestError {
    /// The connection failed. The server may have executed the request.
    #[error("{0}")]
    Disconnected(String),
    /// The server did not execute the request, but a retry may succeed.
    #[error("{0}")]
    Temporary(String),
    /// The server did not execute the request, and will not until its configuration or the URL is changed.
    #[error("{0}")]
    Misconfigured(String),
    /// Retrying does not help, or the server may have partially executed the request.
    #[error(transparent)]
    Fatal(StorageError),
}

pub(crate) type RequestResult<T> = std::result::Result<T, RequestError>;

/// Codes of temporary errors. Redis returns them before a command or a script changes anything.
const TEMPORARY: [&str; 8] =
    ["OOM", "LOADING", "MISCONF", "BUSY", "MASTERDOWN", "CLUSTERDOWN", "TRYAGAIN", "NOREPLICAS"];

/// Meaning of the code `READONLY`.
const READ_ONLY: &str = "the server is a read-only replica";

/// Codes of errors that only an operator can fix, and their meaning. Redis returns them before it runs a command.
const CONFIGURATION: [(&str, &str); 7] = [
    ("NOAUTH", "the server requires a password"),
    ("WRONGPASS", "invalid username or password"),
    ("NOPERM", "the server's ACL denies a command or key that the store needs"),
    ("DENIED", "the server is in protected mode"),
    ("MOVED", "this Redis Cluster node does not serve the namespace"),
    ("ASK", "this Redis Cluster node does not serve the namespace"),
    ("CROSSSLOT", "the namespace spans several Redis Cluster slots"),
];

/// Texts of configuration errors that have only the code `ERR`, and their meaning.
const CONFIGURATION_TEXTS: [(&str, &str); 5] = [
    ("invalid password", "the server rejected the password"),
    ("without any password configured", "the URL has a password, but the server has none configured"),
    ("no password is set", "the URL has a password, but the server has none configured"),
    ("DB index is out of range", "the database in the URL does not exist"),
    ("unknown command", "a command that the store needs is disabled"),
];

/// Classifies a client library error. `operation` names the operation that failed.
pub(crate) fn classify(place: &str, operation: &str, error: &RedisError) -> RequestError {
    let text = without_arguments(&error.to_string());
    if error.is_io_error() || error.is_connection_dropped() || error.is_timeout() {
        return RequestError::Disconnected(text);
    }
    let code = error.code().unwrap_or_default();
    let detail = without_arguments(error.detail().unwrap_or_default());
    // If a command fails in a script, Redis before 7 puts its code into the text.
    let has_code = |known: &str| code == known || detail.contains(&format!("-{known} "));
    let misconfigured = |meaning: &str| RequestError::Misconfigured(format!("cannot use {place}: {meaning} ({text})"));
    if TEMPORARY.iter().any(|known| has_code(known)) || detail.contains("max number of clients") {
        return RequestError::Temporary(text);
    }
    if has_code("READONLY") {
        return misconfigured(READ_ONLY);
    }
    // Any other command error inside a script may come after the script has made changes.
    if !detail.contains("@user_script") {
        let by_code = CONFIGURATION.iter().find(|(known, _)| code == *known);
        let known = by_code.or_else(|| CONFIGURATION_TEXTS.iter().find(|(known, _)| detail.contains(known)));
        if let Some((_, meaning)) = known {
            return misconfigured(meaning);
        }
    }
    RequestError::Fatal(StorageError::io(format!("{operation} at {place}"), std::io::Error::other(text)))
}

/// Classifies the error text with which the server rejected a command during its trial.
pub(crate) fn rejected_command(place: &str, command: &str, text: &str) -> RequestError {
    let has_code = |code: &str| text.split(|letter: char| !letter.is_ascii_alphabetic()).any(|word| word == code);
    if TEMPORARY.into_iter().any(has_code) {
        return RequestError::Temporary(text.to_owned());
    }
    let meaning = if has_code("READONLY") {
        READ_ONLY.to_owned()
    } else {
        format!("the server denies {command}, which the store needs: enable the command and add it to the user's ACL")
    };
    RequestError::Misconfigured(format!("cannot use {place}: {meaning} ({text})"))
}

/// Removes the arguments that Redis echoes in "unknown command" errors, because they may contain a password or data.
fn without_arguments(text: &str) -> String {
    text.split(", with args beginning with").next().unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn classified(line: &str) -> RequestError {
        let reply = redis::parse_redis_value(format!("-{line}\r\n").as_bytes()).unwrap();
        classify("the server", "call a script", &reply.extract_error().unwrap_err())
    }

    #[test]
    fn temporary_errors_are_retryable() {
        for line in [
            "ERR max number of clients reached",
            "LOADING Redis is loading the dataset in memory",
            "BUSY Redis is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE.",
            "MISCONF Redis is configured to save RDB snapshots, but it's currently unable to persist to disk.",
            "OOM command not allowed when used memory > 'maxmemory'. script: 5a, on @user_script:26.",
            "ERR Error running script (call to f_5a): @user_script:26: -OOM command not allowed when used memory > 'maxmemory'.",
            "MASTERDOWN Link with MASTER is down and replica-serve-stale-data is set to 'no'.",
        ] {
            let error = classified(line);
            assert!(matches!(error, RequestError::Temporary(_)), "{line}: {error:?}");
        }
    }

    #[test]
    fn configuration_errors_explain_the_problem() {
        for (line, meaning) in [
            ("NOAUTH Authentication required.", "requires a password"),
            ("WRONGPASS invalid username-password pair or user is disabled.", "invalid username or password"),
            ("ERR invalid password", "rejected the password"),
            ("ERR Client sent AUTH, but no password is set", "has none configured"),
            ("NOPERM this user has no permissions to run the 'script|load' command", "ACL"),
            ("DENIED Redis is running in protected mode because protected mode is enabled", "protected mode"),
            ("READONLY You can't write against a read only replica. script: 5a, on @user_script:26.", "replica"),
            ("MOVED 3999 127.0.0.1:6381", "Redis Cluster"),
            ("ERR DB index is out of range", "database"),
            ("ERR unknown command 'AUTH', with args beginning with: 'secret'", "disabled"),
        ] {
            match classified(line) {
                RequestError::Misconfigured(text) => {
                    assert!(text.contains(meaning) && !text.contains("secret"), "{line}: {text}");
                }
                other => panic!("{line}: {other:?}"),
            }
        }
    }

    #[test]
    fn unknown_errors_are_fatal() {
        for line in [
            "ERR The user executing the script can't run this command or subcommand script: 5a, on @user_script:26.",
            "NOPERM this user has no permissions to run the 'hset' command script: 5a, on @user_script:26.",
            "ERR something new",
        ] {
            let error = classified(line);
            assert!(matches!(error, RequestError::Fatal(StorageError::Io { .. })), "{line}: {error:?}");
        }
    }
}
