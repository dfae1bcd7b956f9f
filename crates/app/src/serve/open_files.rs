//! The open file limit, and the number of clients that it allows.

use coracle_service::internal::open_files::{self, CLIENTS_MAX, CLIENTS_MIN};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::common::exit::{Code, Failure, Outcome};

/// Soft limit to set if the hard one is unlimited. macOS rejects higher ones.
const SOFT_LIMIT_MAX: u64 = 10_240;

/// A node with room for fewer client connections than this logs a warning.
const CLIENTS_WARNING: usize = 512;

const HOW_TO_RAISE: &str = "Check and raise the limit with `ulimit -Hn`. For a service, set LimitNOFILE= in systemd or --ulimit nofile= in Docker.";

/// Raises the soft limit on open files to the hard limit. If the OS rejects this, the soft limit does not change.
pub(crate) fn raise_limit() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let wanted = maximum.unwrap_or(SOFT_LIMIT_MAX);
    if current.is_some_and(|current| current < wanted) {
        // `clients_max` reads the limit again, so that an error can be ignored here.
        let _ = setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum });
    }
}

/// Returns the connection limit per client port, given the number of peer addresses and client ports.
///
/// # Errors
/// Returns an error if the open file limit leaves room for fewer than [`CLIENTS_MIN`] connections.
pub(crate) fn clients_max(addresses: usize, ports: usize) -> Outcome<usize> {
    let Some(limit) = open_files::limit() else { return Ok(CLIENTS_MAX) };
    let clients_max = clients_below(limit, addresses, ports)?;
    if clients_max < CLIENTS_WARNING {
        tracing::warn!(
            limit,
            clients_max,
            "the open file limit leaves room for only a few client connections. {HOW_TO_RAISE}"
        );
    }
    Ok(clients_max)
}

fn clients_below(limit: usize, addresses: usize, ports: usize) -> Outcome<usize> {
    let left = open_files::available(limit, addresses) / ports;
    if left < CLIENTS_MIN {
        let needed = open_files::reserved(addresses) + CLIENTS_MIN * ports;
        let text = format!("open file limit too low: {limit}, need at least {needed}");
        return Err(Failure::new(Code::Configuration, text).hint(HOW_TO_RAISE));
    }
    Ok(left.min(CLIENTS_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_get_the_open_files_that_the_node_does_not_need() {
        assert_eq!(clients_below(1024, 1, 1), Ok(730));
        assert_eq!(clients_below(1024, 2, 1), Ok(679));
        assert_eq!(clients_below(1024, 1, 2), Ok(365));
        assert_eq!(clients_below(256, 1, 1), Ok(80));
        assert_eq!(clients_below(1 << 20, 1, 2), Ok(CLIENTS_MAX));
        let failure = clients_below(191, 1, 1).unwrap_err();
        assert!(failure.code == Code::Configuration && failure.to_string().contains("at least 192"), "{failure}");
    }
}
