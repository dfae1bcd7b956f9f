//! Limit of open files, which also limits the connections.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::cluster::Failure;

/// Number of open files besides the connections of the other clients: for the measured client, the data, and the node's
/// connections with members.
const OTHER_FILES: u64 = 500;

/// Raises the limit for this process and the nodes that it starts, if it is too low for this number of connections.
///
/// # Errors
/// If the system does not allow it.
pub(super) fn raise_limit(connections: usize) -> Result<(), Failure> {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    // A node keeps up to a fifth for its value log.
    let needed = connections as u64 + connections as u64 / 4 + OTHER_FILES;
    if let Some(maximum) = maximum.filter(|maximum| *maximum < needed) {
        return Err(format!(
            "open file limit too low: {connections} connections need {needed}, but the limit is {maximum}; raise it with `ulimit -Hn`, or reduce --idle, --slow and --misbehaving"
        )
        .into());
    }
    if current.is_some_and(|current| current < needed) {
        setrlimit(Resource::Nofile, Rlimit { current: Some(needed), maximum })?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn too_many_connections_are_rejected_with_the_needed_limit() {
        raise_limit(1).unwrap();
        // Nothing is rejected if the system has no limit.
        if getrlimit(Resource::Nofile).maximum.is_some() {
            let error = raise_limit(usize::MAX / 2).unwrap_err().to_string();
            assert!(error.contains("open file limit too low"), "{error}");
        }
    }
}
