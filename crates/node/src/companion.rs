//! A second group that starts and stops with a single-group node.

use coracle_core::GroupId;
use coracle_storage::StateMachine;
use tracing::Instrument;

use crate::{
    bootstrap::FirstEntry,
    error::{StartError, StopReason},
    handle::Group,
    inbox::Lifecycle,
    options::StartOptions,
    process::Process,
    start::{Owner, start_group},
};

/// Starts a companion with the main group's options. The future must run on the main group's runtime, and does not keep
/// that group running.
///
/// Without data, the companion waits for `first_entry`. If that does not list this node, it then waits for its leader
/// to add the node.
///
/// # Errors
/// Fails if the main group stops first. Any other failure stops the main group too.
pub fn start_companion(
    main: &Group,
    group: GroupId,
    start: StartOptions,
    machine: Box<dyn StateMachine>,
    first_entry: FirstEntry,
) -> impl Future<Output = Result<Group, StartError>> + Send + use<> {
    let mut options = main.shared.options.clone();
    let main_group = std::mem::replace(&mut options.group, group);
    // The application has written its policy for its own state machine.
    options.replica.compaction = None;
    let process = main.shared.process.clone();
    let span = tracing::info_span!("node", id = %main.id(), %group);
    async move {
        let process = process.upgrade().ok_or(StartError::Closed)?;
        let owner = Owner::MainGroup(main_group);
        let starting = start_group(process.clone(), options, start, machine, owner, Some(first_entry));
        starting.instrument(span).await.inspect_err(|error| {
            if !matches!(error, StartError::Closed) {
                let reason = StopReason::Storage(format!("cannot start group {group}: {error}"));
                stop_main_group(&process, main_group, reason);
            }
        })
    }
}

/// Shuts a main group down, which then reports its companion's reason.
pub(crate) fn stop_main_group(process: &Process, main: GroupId, reason: StopReason) {
    if let Some(main) = process.host.hosted(main) {
        main.state.companion_failure.get_or_init(|| reason);
        main.inbox.advance(Lifecycle::ShuttingDown);
    }
}

/// Stops a main group's companion, if it has one. Returns whether that has finished its storage work.
pub(crate) async fn stop(process: &Process, main: GroupId, has_crashed: bool) -> bool {
    process.begin_to_close();
    for companion in process.host.select(|state| state.group() != main) {
        if has_crashed {
            companion.inbox.crash();
        }
        companion.inbox.advance(Lifecycle::ShuttingDown);
        process.host.wait_until_gone(&companion).await;
    }
    !process.host.has_unfinished_groups()
}
