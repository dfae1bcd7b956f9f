//! Exit codes and messages for nodes that do not start, or that stop on their own.

use std::{io, net::SocketAddr};

use coracle::{
    BuildError, Configuration, FoundingRefusal, JoinRefusal, Node, StartError, StopReason, StorageUrl,
    core::{ConfigError, Fatal},
    internal::lost_writes,
    storage::StorageError,
};

use super::{
    next_steps::{self, Steps},
    notify,
};
use crate::{
    commands::recovery::{explain_interruption, salvage},
    common::{
        exit::{Code, Failure, Outcome, start_code},
        quote::{holder, quote},
    },
    serve::args::ServeArgs,
};

/// Returns the failure for a node that did not start.
pub(crate) fn from_start_error(error: BuildError, args: &ServeArgs) -> Failure {
    match &error {
        BuildError::Start(StartError::LostWrites { note, .. }) => {
            return Failure::new(lost_writes_code(), error.to_string()).hint(note.clone());
        }
        BuildError::Start(StartError::Configuration(
            Configuration::RestoreIncomplete | Configuration::RecoveryIncomplete { .. },
        )) => {
            if let Some(failure) = args.directory().and_then(explain_interruption) {
                return failure;
            }
        }
        _ => {}
    }
    let (text, commands) = next_steps::after_start(&error, args);
    let code = match error {
        BuildError::Storage(StorageError::Lost { .. }) => lost_writes_code(),
        _ => start_code(&error),
    };
    salvage::suggest(Failure::new(code, message(&error)).steps(&text, commands), args.directory())
}

/// Returns an error's message, naming command-line options instead of library options.
fn message(error: &BuildError) -> String {
    match error {
        BuildError::Start(StartError::Configuration(Configuration::Replica(ConfigError::ElectionTimeout {
            min,
            max,
            heartbeat,
        }))) => format!(
            "--election-timeout {min:?}..{max:?} is too short for --heartbeat {heartbeat:?}: it must be at least two heartbeats"
        ),
        BuildError::Start(
            StartError::Refused(FoundingRefusal::Wiped { member })
            | StartError::NotTakenIn(JoinRefusal::Wiped { member }),
        ) => format!("this address belongs to member {member}, but the data directory is new"),
        BuildError::Start(StartError::Refused(FoundingRefusal::NotMember { address, cluster })) => format!(
            "cluster {cluster} at {address} was bootstrapped without this node, which needs --join instead of --peers"
        ),
        BuildError::Start(StartError::NotTakenIn(JoinRefusal::NoCertificate)) => {
            "the cluster has users, so a node without a peer certificate cannot join by itself".to_owned()
        }
        BuildError::NoClusterName => {
            "--discover requires --cluster, or this empty node could join any other cluster on the network".to_owned()
        }
        BuildError::Several(errors) => errors.iter().map(message).collect::<Vec<_>>().join("; "),
        error => error.to_string(),
    }
}

/// Returns the failure for a client port that cannot be bound.
pub(super) fn from_listen_error(
    error: &io::Error,
    args: &ServeArgs,
    option: &str,
    clients: &str,
    address: SocketAddr,
) -> Failure {
    let failure = Failure::io(format_args!("could not listen for {clients} at {address}"), error);
    if let (io::ErrorKind::AddrInUse, Some(process)) = (error.kind(), args.directory().and_then(holder)) {
        let text = format!(
            "Process {process} is already running a node on {}. Stop it, or use different addresses and a different --storage:",
            args.place()
        );
        return failure.steps(&text, [format!("kill {process}")]);
    }
    if option != "api" || error.kind() != io::ErrorKind::AddrNotAvailable {
        let text = "Choose another address, or use port 0 to pick a free port:";
        return failure.steps(text, [next_steps::with_option(args, option, "127.0.0.1:0")]);
    }
    let all = if address.is_ipv4() { "0.0.0.0" } else { "[::]" };
    let listen = format!("{all}:{}", address.port());
    let advertise = address.to_string();
    let options = ["--api", &listen, "--advertise-api", &advertise];
    let text = "This address is not assigned to this machine. If clients reach the node through it anyway, listen on all interfaces:";
    failure.steps(text, [args.written.command(&["api", "advertise_api"], &options)])
}

/// Returns the exit code after losing acknowledged writes. After [`Code::Damaged`], systemd would keep restarting.
fn lost_writes_code() -> Code {
    if notify::is_managed() { Code::Refused } else { Code::Damaged }
}

/// Returns the failure for a node that has stopped. `replacement` returns the steps for a node whose data is older than
/// what it has acknowledged.
fn from_stop_reason(
    reason: &StopReason,
    fatal: Option<Fatal>,
    args: &ServeArgs,
    replacement: impl FnOnce() -> Steps,
) -> Outcome {
    let code = match reason {
        StopReason::Shutdown => return Ok(()),
        StopReason::Storage(_) => Code::Io,
        StopReason::Damaged(_) if matches!(fatal, Some(Fatal::LostLog { .. })) => lost_writes_code(),
        StopReason::Damaged(_) => Code::Damaged,
        _ => Code::Internal,
    };
    let again = next_steps::restart(args);
    let directory = args.directory();
    let (text, commands) = match reason {
        StopReason::Damaged(_) if matches!(fatal, Some(Fatal::LostLog { .. })) => replacement(),
        StopReason::Damaged(_) if matches!(fatal, Some(Fatal::Damaged { .. })) => (
            "Restarting will not help, because no other member has a copy. \
             If you have a newer backup, use `coracle restore`. Otherwise, recover everything before the damage:"
                .to_owned(),
            vec![directory.map_or(again, |path| format!("coracle recover {}", quote(&next_steps::absolute(path))))],
        ),
        StopReason::Damaged(_) | StopReason::Storage(_) if matches!(args.storage, Some(StorageUrl::Redis(_))) => (
            "Check the Redis server's data and durability settings, and fix them first. If it has lost writes, the node \
             will refuse to start, and must be replaced, or recovered with `coracle recover`. Then restart the node:"
                .to_owned(),
            vec![again],
        ),
        StopReason::Damaged(_) => (
            "Restart the node. It will repair its log from its peers, or tell you what to do next:".to_owned(),
            vec![again],
        ),
        StopReason::Storage(_) => (
            "Check the disk and the data, then restart the node:".to_owned(),
            directory.map(next_steps::doctor).into_iter().chain([again]).collect(),
        ),
        StopReason::Application(_) => {
            ("Fix the cause, or go back to the previous release. Then restart the node:".to_owned(), vec![again])
        }
        _ => ("Restart the node:".to_owned(), vec![again]),
    };
    Err(Failure::new(code, format!("node stopped: {reason}")).steps(&text, commands))
}

/// Returns the failure for a node that has stopped, unless it was shut down.
pub(crate) fn from_stopped_node(reason: &StopReason, args: &ServeArgs, node: &Node) -> Outcome {
    let status = &node.status();
    let fatal = node.group().fatal_error();
    let has_lost_writes = matches!(fatal, Some(Fatal::LostLog { .. }));
    if matches!(reason, StopReason::Damaged(_))
        && !has_lost_writes
        && status.is_state_behind
        && status.damaged_entries == 0
    {
        let (text, commands) = next_steps::after_failed_rebuild(args, status);
        let failure = Failure::new(Code::Damaged, format!("node stopped: {reason}")).steps(&text, commands);
        return Err(salvage::suggest(failure, args.directory()));
    }
    let outcome = from_stop_reason(reason, fatal, args, || next_steps::replace_restored(args, status));
    // Only a running node knows its members, so later starts repeat these steps.
    if has_lost_writes
        && let (Err(failure), Some(directory)) = (&outcome, args.directory())
        && let Err(error) = lost_writes::record_in(directory, &failure.to_string())
    {
        tracing::warn!(%error, "failed to record the next steps");
    }
    outcome
}

#[cfg(test)]
mod tests {
    use coracle::core::Index;

    use super::*;

    #[test]
    fn stopped_node_has_the_exit_code_of_its_reason() {
        let args = next_steps::tests::args("--storage file:./data");
        let steps = || ("steps".to_owned(), Vec::new());
        assert_eq!(from_stop_reason(&StopReason::Shutdown, None, &args, steps), Ok(()));
        for (reason, expected) in [
            (StopReason::Storage("x".to_owned()), 74),
            (StopReason::Damaged("x".to_owned()), 65),
            (StopReason::Internal("x".to_owned()), 70),
        ] {
            assert_eq!(from_stop_reason(&reason, None, &args, steps).unwrap_err().code as u8, expected);
        }
    }

    #[test]
    fn steps_after_damage_depend_on_the_cause() {
        let args = next_steps::tests::args("--storage file:./data");
        let steps = |fatal: Option<Fatal>| {
            let replacement = || ("the steps".to_owned(), Vec::new());
            from_stop_reason(&StopReason::Damaged("x".to_owned()), fatal, &args, replacement).unwrap_err().to_string()
        };
        let lost = Fatal::LostLog { acknowledged: Index(17), last_index: Index(3) };
        assert!(steps(Some(lost)).ends_with("\nthe steps"));
        let alone = Fatal::Damaged { at: Index(5) };
        let recover = steps(Some(alone));
        assert!(recover.contains("\n  coracle recover /") && recover.ends_with("/data"), "{recover}");
        let other = steps(Some(Fatal::PersistFailed));
        assert!(other.contains("Restart the node") && other.contains("\n  coracle serve /ip4/"), "{other}");
    }
}
