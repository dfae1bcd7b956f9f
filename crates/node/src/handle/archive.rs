//! A group's services for its continuous backup (C40).

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use coracle_core::{EntryBatch, GroupId, Index, NodeId, RejectReason, Status, WallTime};
use coracle_replica::{Input, RequestError, internal::LogHold};
use coracle_storage::{MachineId, StorageError};
use coracle_transport::Transport;
use tokio::{
    runtime::Handle,
    sync::{mpsc, oneshot, watch},
    task::coop,
};

use crate::{
    clock::Clock,
    cluster::{
        applied::MemberQuestion, archive_link::UploadRequest, request_header::Tag, shared_state::SharedNodeState,
    },
    handle::{
        Group, SubscriptionError,
        forward::{Attempts, Failure, Operation},
        subscription::Reader,
    },
    inbox::{ArchiveStep, Inbox, Item, Pinned},
    io::resources::StoreInfo,
    observe::status::Leadership,
};

/// Time for which a leadership transfer waits for the archive. It must leave some of a caller's timeout.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(3);

/// A handle that does not keep its group running, and that still works while the group shuts down.
#[derive(Clone)]
pub struct ArchiveHandle {
    inbox: Arc<Inbox>,
    state: Arc<SharedNodeState>,
    transport: Arc<dyn Transport>,
    store: Arc<StoreInfo>,
    runtime: Handle,
    status: watch::Receiver<Arc<Status>>,
    leadership: watch::Receiver<Leadership>,
}

impl ArchiveHandle {
    /// Creates a handle to a node's group.
    pub fn of(node: &Group) -> ArchiveHandle {
        let shared = &node.shared;
        ArchiveHandle {
            inbox: shared.inbox.clone(),
            state: shared.state.clone(),
            transport: shared.transport.clone(),
            store: shared.store.clone(),
            runtime: shared.runtime.clone(),
            status: shared.status.clone(),
            leadership: shared.leadership.clone(),
        }
    }

    /// Returns the group's number.
    pub fn group(&self) -> GroupId {
        self.state.group()
    }

    /// Returns the kind and name of the state machine.
    pub fn machine(&self) -> MachineId {
        self.state.bootstrap.machine.clone()
    }

    /// Returns whether the group has not begun to shut down.
    pub fn is_running(&self) -> bool {
        self.inbox.is_running()
    }

    /// Returns the replica's status.
    pub fn status(&self) -> Arc<Status> {
        self.status.borrow().clone()
    }

    /// Waits for a status that `is_reached` accepts. Returns `None` once the group has stopped.
    pub async fn wait_for(&self, is_reached: impl Fn(&Status) -> bool) -> Option<Arc<Status>> {
        self.status.clone().wait_for(|status| is_reached(status)).await.ok().map(|status| status.clone())
    }

    /// Waits until the group has stopped.
    pub async fn stopped(&self) {
        // This channel changes rarely, unlike the status.
        let _ = self.leadership.clone().wait_for(|_| false).await;
    }

    /// Returns this machine's time in Unix milliseconds, which follows a paused clock.
    pub fn system_time(&self) -> i64 {
        Clock::start().system_time().1
    }

    /// Returns the hold on the group's log.
    pub fn hold(&self) -> &LogHold {
        &self.state.archive.hold
    }

    /// Follows the committed archive record.
    pub fn record(&self) -> watch::Receiver<Bytes> {
        self.state.archive.record.subscribe()
    }

    /// Reads the first few applied entries in a range, including those without a command. Waits for the first one.
    ///
    /// # Errors
    /// Fails if that entry is compacted or damaged, or if the group has stopped.
    pub async fn read_entries(&self, from: Index, to: Index) -> Result<Vec<EntryBatch>, SubscriptionError> {
        coop::consume_budget().await;
        let mut reader = Reader::new(&self.state, &self.store, &self.runtime, &self.status, from);
        Ok(reader.read().await?.iter().filter_map(|batch| batch.slice(from, to)).collect())
    }

    /// Returns the time by which this node would date an entry as the leader.
    pub async fn date(&self) -> WallTime {
        self.call(ArchiveStep::ReadDate).await.unwrap_or(WallTime::UNKNOWN)
    }

    /// Appends a date entry, if this node leads and is ready for that.
    pub async fn append_date(&self) -> Option<Index> {
        self.call(ArchiveStep::AppendDate).await?
    }

    /// Replaces the archive record, if this node leads and the record is still `old`. Returns whether that is known to
    /// be committed.
    pub async fn set_record(&self, old: Bytes, new: Bytes) -> bool {
        let Some(Some((term, index))) = self.call(|reply| ArchiveStep::SetRecord { old, new, reply }).await else {
            return false;
        };
        let is_over = |status: &Status| {
            status.term > term || (status.term == term && (status.commit_index >= index || status.leader.is_none()))
        };
        self.wait_for(is_over).await.is_some_and(|status| status.term == term && status.commit_index >= index)
    }

    /// Pins the current state.
    ///
    /// # Errors
    /// Fails if the state machine cannot take a snapshot, or if the group has stopped.
    pub async fn pin(&self) -> Result<Pinned, StorageError> {
        self.call(ArchiveStep::Pin).await.ok_or_else(|| StorageError::Stopped("the node has stopped".to_owned()))?
    }

    /// Makes transfers and shutdowns wait for this node's uploads, until the result is dropped.
    pub fn upload_requests(&self) -> mpsc::Receiver<UploadRequest> {
        self.state.archive.upload_requests()
    }

    /// Avoids leadership for `duration`. A leader hands over to `successor`.
    pub fn step_aside(&self, successor: NodeId, duration: Duration) {
        self.inbox.push([Input::Transfer { to: Some(successor) }, Input::Weaken { duration }].map(Item::Input));
    }

    /// Sets the report that this node gives to other members.
    pub fn set_report(&self, report: Bytes) {
        *self.state.archive.report.lock() = report;
    }

    /// Returns a member's report, unless it is unreachable. It is empty if there is none.
    pub async fn ask_report(&self, member: NodeId) -> Option<Bytes> {
        let question = MemberQuestion { group: self.group(), cluster: self.state.bootstrap.cluster()?, member };
        for address in self.state.possible_addresses(member) {
            if let Ok(answer) = self.transport.ask(&address, question.encode(Tag::Archive)).await {
                return Some(answer);
            }
        }
        None
    }

    async fn call<T>(&self, step: impl FnOnce(oneshot::Sender<T>) -> ArchiveStep) -> Option<T> {
        let (reply, response) = oneshot::channel();
        self.inbox.push([Item::Archive(Box::new(step(reply)))]);
        // A stopped event loop may leave the item in the inbox.
        tokio::select! {
            biased;
            response = response => response.ok(),
            () = self.stopped() => None,
        }
    }
}

/// Changes the archive record from any member. `change` may be applied more than once.
///
/// # Errors
/// Returns `Rejected` if the change had no effect, and `Unknown` if it may have had one.
pub async fn change_archive_record(node: &Group, change: impl Fn(&[u8]) -> Bytes) -> Result<(), RequestError> {
    let mut attempts = Attempts::new(node);
    loop {
        let old = node.shared.state.archive.record.borrow().clone();
        let new = change(&old);
        let operation = Operation::ArchiveRecord { old: old.clone(), new: new.clone() };
        let Err(failure) = node.on_leader(&operation, node.set_archive_record(old, new)).await else { return Ok(()) };
        attempts.retry(node, failure).await.map_err(|failure| match failure {
            Failure::Rejected(reason) => RequestError::Rejected(reason),
            _ => RequestError::Unknown,
        })?;
    }
}

impl Group {
    pub(crate) async fn set_archive_record(&self, old: Bytes, new: Bytes) -> Result<(), Failure> {
        let term = self.leader_status()?.term;
        if ArchiveHandle::of(self).set_record(old, new).await {
            return Ok(());
        }
        let has_led = self.leader_status().is_ok_and(|status| status.term == term);
        Err(if has_led { Failure::Rejected(RejectReason::ChangeInProgress) } else { Failure::Unknown })
    }

    /// Gives the archive a moment to get this leader's log, which its successor may not have.
    pub(crate) async fn upload_before_handover(&self) {
        if let Some(upload) = self.shared.state.archive.upload_rest(UPLOAD_TIMEOUT) {
            upload.await;
        }
    }
}
