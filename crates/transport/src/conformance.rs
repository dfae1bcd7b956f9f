//! The conformance suite that every transport must pass.
//!
//! [`transport`] takes a [`Factory`] and runs each check with fresh transports on fresh addresses. On failure it panics
//! with the check's name and the rule that was broken. It needs a tokio runtime of either flavor, with time and I/O
//! enabled. Deadlines are generous, so that a busy machine does not look like a broken transport.
//!
//! [`many_groups`] adds checks for transports that carry thousands of groups, and [`group_costs`] measures their
//! overhead.
//!
//! Raft tolerates message loss, so a transport may drop any frame. One that never drops frames on a live connection can
//! return `true` from [`Factory::is_reliable`], and the suite then verifies that.
//!
//! Some checks cut or delay connections.
//! For TCP addresses, the suite does that with a proxy; other transports can implement [`Factory::cut`].
//! [`Report::skipped`] lists the checks that could not run. Assert on it, so that you notice when it changes.
//!
//! # Contract
//!
//! A transport delivers frames in order or drops them, and never blocks its caller.
//! Delivery is not guaranteed, even for a frame that was `Queued`, because Raft retransmits.
//!
//! ## Delivery
//!
//! - Frames between two nodes of a group arrive in order, at most once and unmodified, in both directions. None is lost
//!   while the connection lasts and its queue has room. Only a frame that is sent with `send_urgent` may overtake
//!   others.
//! - A frame of half the size limit is delivered. A frame of twice the limit is dropped and counted, without affecting
//!   other frames or the connection.
//! - When a peer stops reading, its bounded queue fills and `send` returns `Full` immediately, without delaying other
//!   peers.
//! - Sent, received and dropped frames are counted per node.
//!
//! ## Admission
//!
//! - No frame is delivered until both sides have admitted each other. A refused process is told why, and can reconnect
//!   once the reason no longer applies.
//! - A different node, or a different incarnation, is never admitted in place of a member.
//! - Raft groups in one process share a connection, but are admitted separately, can start and stop at any time, and do
//!   not delay each other.
//! - Requests of up to 1 MiB are answered without admission, and a missing response is an error. A request can arrive
//!   twice if its connection breaks.
//!
//! ## Connections
//!
//! - A node's addresses are tried in order, and may change at any time.
//! - Unreachable nodes are reported, and so are lost connections, even when idle. A lost connection is reported once to
//!   each group, and a failed reconnect only to the groups that tried to send.
//! - Connections are reestablished after a restart, or after an interruption at any point in a handshake or frame.
//!   Partial frames are dropped, and snapshot transfers resume from their last chunk.
//! - Shutdown briefly flushes queued frames, then closes all connections.
//!
//! # Example
//!
//! ```no_run
//! # use std::sync::Arc;
//! # use coracle_transport::{Address, Transport, conformance::{self, Factory}};
//! struct Mine<F>(F);
//!
//! impl<F: Fn() -> Arc<dyn Transport> + Send + Sync> Factory for Mine<F> {
//!     fn transport(&self) -> Arc<dyn Transport> {
//!         (self.0)()
//!     }
//!     fn bind(&self) -> Address {
//!         "/ip4/127.0.0.1/tcp/0".parse().expect("an address")
//!     }
//! }
//!
//! # async fn test(my_transport: impl Fn() -> Arc<dyn Transport> + Send + Sync + 'static) {
//! let report = conformance::transport(Mine(my_transport)).await;
//! assert!(report.skipped.is_empty());
//! # }
//! ```

mod addresses;
mod closing;
mod cuts;
mod frames;
mod groups;
mod handshake;
mod messages;
mod pressure;
mod process;
mod proxy;
mod questions;
mod restarts;
mod scale;
mod snapshots;

use std::{any::Any, future::Future, pin::Pin, sync::Arc, time::Duration};

use crate::{Address, Transport};

/// Creates and describes the transports under test.
pub trait Factory: Send + Sync {
    /// Returns a new transport that is not listening yet, standing in for a separate process.
    /// Keep its reconnect backoff short, because the suite cuts many connections.
    fn transport(&self) -> Arc<dyn Transport>;

    /// Returns an unused address to listen on. Port 0 picks a free port.
    fn bind(&self) -> Address;

    /// Returns the approximate maximum frame size: a frame of half this size must arrive, and one of twice this size
    /// must not. Returns `None` if there is no limit, because the transport does not copy frames.
    fn frame_bytes_max(&self) -> Option<usize> {
        Some(8 << 20)
    }

    /// Returns whether the transport can queue 1,000 small frames, and delivers every queued frame and question while
    /// the connection is up. If so, the suite verifies it. Defaults to `false`, in which case the suite resends
    /// whatever is lost.
    fn is_reliable(&self) -> bool {
        false
    }

    /// Cuts the connections between two addresses and blocks new ones until [`Factory::mend`]. Returns whether this is
    /// supported. The default returns `false`, and the suite then uses a proxy for TCP addresses.
    fn cut(&self, a: &Address, b: &Address) -> bool {
        let _ = (a, b);
        false
    }

    /// Allows connections again after [`Factory::cut`].
    fn mend(&self, a: &Address, b: &Address) {
        let _ = (a, b);
    }
}

/// Conformance suite results.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Report {
    /// Checks that passed.
    pub passed: Vec<&'static str>,
    /// Checks that were skipped because connections could not be cut or delayed.
    pub skipped: Vec<&'static str>,
}

/// The cost of one step of [`group_costs`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Cost {
    /// The step's description.
    pub step: &'static str,
    /// The step's duration.
    pub time: Duration,
    /// The bytes sent in both directions, if the addresses are TCP addresses.
    pub bytes: Option<usize>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Passed,
    /// These connections cannot be cut or delayed.
    Skipped,
}

const CHECK_TIMEOUT: Duration = Duration::from_secs(120);

macro_rules! run {
    ($report:ident, $factory:ident: $($module:ident::{$($check:ident),+ $(,)?}),+ $(,)?) => {
        $($(
            let name = concat!(stringify!($module), "::", stringify!($check));
            let factory = $factory.clone();
            let verdict = run_check(name, Box::pin(async move { $module::$check(factory.as_ref()).await })).await;
            match verdict {
                Verdict::Passed => $report.passed.push(name),
                Verdict::Skipped => $report.skipped.push(name),
            }
        )+)+
    };
}

/// Runs every check against transports from `factory`.
///
/// # Panics
/// Panics if the transport breaks a rule, naming the check and the rule.
pub async fn transport(factory: impl Factory + 'static) -> Report {
    let factory: Arc<dyn Factory> = Arc::new(factory);
    let mut report = Report::default();
    run!(report, factory:
        frames::{frames_arrive_in_order_in_both_directions, every_message_arrives_unchanged, a_large_frame_arrives, only_the_oversized_frame_is_dropped, frames_are_counted},
        handshake::{a_refused_process_gets_the_reason, a_refused_process_can_be_admitted_later, refused_peers_receive_no_frames, another_incarnation_receives_no_frames, another_node_at_the_address_receives_no_frames, each_group_is_admitted_separately},
        groups::{many_groups_and_nodes_share_a_connection, a_new_group_uses_the_open_connection, a_closed_group_does_not_affect_others, an_absent_group_does_not_affect_others},
        addresses::{further_addresses_are_tried_after_a_failure, a_peer_with_new_addresses_is_reached, a_removed_peer_is_unreachable, an_unknown_peer_is_unreachable, an_absent_peer_is_reported, listening_on_a_wrong_address_fails},
        cuts::{a_restarted_peer_is_reached_again, a_cut_is_reported_and_mended, nothing_is_repeated_or_reordered_over_cuts, connections_cut_at_every_byte, frames_split_at_every_byte},
        pressure::{a_host_that_does_not_read_fills_the_queue, a_slow_reader_does_not_hold_up_others},
        snapshots::{a_snapshot_resumes_after_a_cut},
        questions::{questions_need_no_admission, concurrent_questions_get_their_own_answers, questions_and_answers_have_at_most_1_mib, unanswered_questions_fail},
        closing::{queued_frames_are_written, nothing_works_after_a_shutdown, other_processes_notice_a_shutdown, the_end_does_not_wait_for_who_does_not_read},
    );
    report
}

/// Checks that transports from `factory` carry thousands of groups, which start, stop and restart independently.
///
/// # Panics
/// Like [`transport`].
pub async fn many_groups(factory: impl Factory + 'static) -> Report {
    let factory: Arc<dyn Factory> = Arc::new(factory);
    let mut report = Report::default();
    run!(report, factory:
        restarts::{
            a_restarted_sender_may_have_a_lower_term,
            c01_a_restarted_receiver_is_checked_again,
            c02_a_sender_is_checked_again_in_each_generation,
            c02_a_receiver_checks_again_in_each_generation,
            c02_queued_frames_of_a_former_replica_are_dropped,
            c26_each_group_learns_the_format_of_its_peer,
        },
        scale::{
            each_group_costs_the_same,
            one_shared_group_is_enough,
            a_group_that_starts_late_receives_the_next_frame,
            a_backlog_does_not_hold_up_other_groups,
            questions_share_connections,
        },
    );
    report
}

/// Measures what it costs two processes to start `count` groups, send a burst of frames and reconnect.
///
/// # Panics
/// Panics if the cost per group grows with their number, or if `count` is below 2.
pub async fn group_costs(factory: impl Factory, count: u64) -> Vec<Cost> {
    assert!(count >= 2, "too few groups: {count}, minimum 2");
    scale::costs(&factory, count).await
}

/// Runs a check in its own task, so that its name can be added to the panic message.
///
/// The check is boxed, because tokio's task code would otherwise be compiled for each check and each factory.
async fn run_check(name: &str, check: Pin<Box<dyn Future<Output = Verdict> + Send>>) -> Verdict {
    let mut task = tokio::spawn(check);
    match tokio::time::timeout(CHECK_TIMEOUT, &mut task).await {
        Ok(Ok(verdict)) => verdict,
        Ok(Err(error)) => panic!("the transport fails {name}: {}", reason(error)),
        Err(_) => {
            task.abort();
            panic!("deadline missed: the transport fails {name}: it did not end within {CHECK_TIMEOUT:?}")
        }
    }
}

fn reason(error: tokio::task::JoinError) -> String {
    let Ok(panic) = error.try_into_panic() else { return "its task was cancelled".to_owned() };
    let panic: &(dyn Any + Send) = panic.as_ref();
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("it panicked").to_owned()
}
