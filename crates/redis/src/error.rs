//! Error replies in the form that Redis clients expect.
//!
//! The first word is a code. Clients recognize some codes, and applications can recognize `UNKNOWN`.

use coracle_level::Error;

use crate::resp::Reply;

/// Maximum length of names and arguments quoted in an error.
pub(crate) const SHOWN_BYTES: usize = 128;

pub(crate) const WRONG_TYPE: &str = "WRONGTYPE Operation against a key holding the wrong kind of value";
pub(crate) const SYNTAX: &str = "ERR syntax error";
pub(crate) const NOT_AN_INTEGER: &str = "ERR value is not an integer or out of range";
pub(crate) const NOT_A_FLOAT: &str = "ERR value is not a valid float";
pub(crate) const OVERFLOW: &str = "ERR increment or decrement would overflow";
pub(crate) const INVALID_DATABASE: &str = "ERR DB index is out of range";
pub(crate) const RESERVED_KEY: &str = "ERR keys starting with !redis! are reserved";
pub(crate) const RESERVED_VALUE: &str = "ERR this value is reserved as a collection marker";
pub(crate) const FORGOTTEN_DELETIONS: &str =
    "TRYAGAIN cannot tell whether the watched keys changed: too many keys were deleted since WATCH";

/// Returns the reply for a command whose key has another type.
pub(crate) fn wrong_type() -> Reply {
    Reply::error(WRONG_TYPE)
}

pub(crate) fn syntax() -> Reply {
    Reply::error(SYNTAX)
}

/// Returns the reply for an expiry in the past or outside the integer range.
pub(crate) fn invalid_expiry(command: &str) -> Reply {
    Reply::error(format!("ERR invalid expire time in '{command}' command"))
}

pub(crate) fn wrong_number(command: &str) -> Reply {
    Reply::error(format!("ERR wrong number of arguments for '{command}' command"))
}

/// Truncates and escapes a client's word for an error message.
pub(crate) fn shown(word: &[u8]) -> String {
    word[..word.len().min(SHOWN_BYTES)].escape_ascii().to_string()
}

/// Returns the error for an unknown subcommand. `command` is in upper case.
pub(crate) fn unknown_subcommand(name: &[u8], command: &str) -> Reply {
    let name = shown(name);
    Reply::error(format!("ERR unknown subcommand '{name}'. Try {command} HELP."))
}

/// Checks a size in bytes against one of the port's limits.
pub(crate) fn check_size(what: &str, bytes: usize, max: usize) -> Result<(), Reply> {
    if bytes <= max {
        return Ok(());
    }
    Err(Reply::refusal(format!("ERR {what} too large: {bytes} bytes, maximum {max}")))
}

/// Converts the error from a read that went through the log. The read had no effect, whether or not its entry
/// committed.
pub(crate) fn without_effect(error: Error) -> Error {
    match error {
        Error::Unknown(_) | Error::SessionExpired(_) => {
            Error::Unavailable("the leader changed during the read".to_owned())
        }
        error => error,
    }
}

/// Converts a store error to a reply.
pub(crate) fn from_store(error: &Error) -> Reply {
    let code = match error {
        Error::Unknown(_) | Error::SessionExpired(_) => {
            return Reply::error(format!(
                "UNKNOWN the write may have taken effect: read the keys before retrying ({error})"
            ));
        }
        Error::NotLeader { .. } | Error::Unavailable(_) | Error::Closed => "CLUSTERDOWN",
        Error::Busy { .. } | Error::Conflict => "TRYAGAIN",
        Error::NoSpace(_) => "MISCONF",
        Error::QuotaExceeded { .. } | Error::LowSpace => "OOM",
        Error::Unauthenticated(_) => "NOAUTH",
        Error::PermissionDenied(_) => "NOPERM",
        Error::NotAnInteger { .. } => return Reply::error(NOT_AN_INTEGER),
        _ => "ERR",
    };
    Reply::error(format!("{code} {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unknown_outcome_has_its_code() {
        let code = |error: Error| match from_store(&error) {
            Reply::Error(text) => text.split(' ').next().unwrap_or_default().to_owned(),
            other => panic!("{other:?}"),
        };
        let text = || "x".to_owned();
        assert_eq!(code(Error::Unknown(text())), "UNKNOWN");
        assert_eq!(code(Error::Unavailable(text())), "CLUSTERDOWN");
        assert_eq!(code(Error::Busy { retry_after: std::time::Duration::ZERO }), "TRYAGAIN");
        assert_eq!(code(Error::NoSpace(text())), "MISCONF");
        assert_eq!(code(Error::QuotaExceeded { quota: 1, size: 2 }), "OOM");
        assert_eq!(code(Error::LowSpace), "OOM");
        assert_eq!(code(Error::Unauthenticated(text())), "NOAUTH");
        assert_eq!(code(Error::PermissionDenied(text())), "NOPERM");
        assert_eq!(code(Error::Unsupported(text())), "ERR");
    }
}
