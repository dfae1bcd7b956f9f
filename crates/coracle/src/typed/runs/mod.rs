//! Runs: commands that wait together at a node's handles travel as one proposal, with one sequence number.
//!
//! A task on the callers' runtime sends each run, so no caller depends on another being polled. The task starts behind
//! the callers that are ready, which is how they gather without a timer. A lone command bypasses all this.
//!
//! This file keeps the members of each run, and `send.rs` is the task.

mod send;

use std::{
    collections::BTreeMap,
    future::poll_fn,
    mem,
    sync::Arc,
    task::{Poll, Waker},
    time::Duration,
};

use bytes::Bytes;
use coracle_level::HandleOptions;
use coracle_typed::wire::{ENVELOPE_BYTES, Items, RUN_COMMANDS_MAX};
use parking_lot::Mutex;
use tokio::{
    runtime::{self, Handle},
    task::AbortHandle,
};

use super::{TypedClient, TypedError};

/// Maximum size of a run's entry. A command that needs more than a quarter of this travels alone.
const RUN_BYTES_MAX: usize = 64 << 10;
/// Expected size of a run's replies at which it takes no further command. Above 1 MiB, they need another request.
const REPLY_BYTES_MAX: usize = 256 << 10;

/// A command's encoded response, or its final error.
type Outcome = Result<Bytes, Box<TypedError>>;

/// A node's runs.
pub(super) struct Runs {
    /// Maximum size of a run's commands.
    bytes_max: usize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Number of callers that wait, alone or in a run.
    callers: usize,
    /// The runs that still have a member, by ID.
    runs: BTreeMap<u64, Run>,
    /// The runs that new commands may join, at most one of each kind.
    open: Vec<(Kind, u64)>,
    last_id: u64,
    /// Number of commands in the latest sealed run, which predicts the next one's.
    last_count: usize,
    /// Expected size of a reply. It follows a larger one at once, and halves with each entry otherwise.
    reply_bytes: usize,
}

/// The properties that a run's members share.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Kind {
    version: u32,
    timeout: Duration,
    /// A caller must not wait for another runtime, which may be idle or shut down.
    runtime: runtime::Id,
}

struct Run {
    /// Each member's command, as [`Items`], until the run is sealed.
    commands: Vec<u8>,
    members: Vec<Member>,
    members_max: usize,
    /// Number of members that have not left.
    present: usize,
    task: Option<AbortHandle>,
}

enum Member {
    Waiting(Waker),
    Ended(Outcome),
    Left,
}

/// A call to `propose`. While it exists, further commands gather in runs.
pub(super) struct Caller<'a> {
    client: &'a Arc<TypedClient>,
    stage: Stage,
}

#[derive(Clone, Copy)]
enum Stage {
    Outside,
    Alone,
    Member { run: u64, place: usize },
}

impl Runs {
    /// Creates the runs of a node that accepts commands of up to `command_bytes_max`.
    pub(super) fn new(command_bytes_max: usize) -> Runs {
        // The first runs are short, because their replies may have any size.
        let state = State { reply_bytes: REPLY_BYTES_MAX / 4, ..State::default() };
        Runs {
            bytes_max: RUN_BYTES_MAX.min(command_bytes_max).saturating_sub(ENVELOPE_BYTES),
            state: Mutex::new(state),
        }
    }
}

impl<'a> Caller<'a> {
    #[inline]
    pub(super) fn new(client: &'a Arc<TypedClient>) -> Caller<'a> {
        Caller { client, stage: Stage::Outside }
    }

    /// Moves `payload` into a run, and waits for its outcome. Returns `None` at once if it should travel alone.
    #[inline]
    pub(super) fn share(
        &mut self,
        version: u32,
        payload: &mut Vec<u8>,
        options: &HandleOptions,
    ) -> impl Future<Output = Option<Outcome>> {
        poll_fn(move |context| {
            if let Stage::Member { run, place } = self.stage {
                return self.poll_outcome(run, place, context.waker()).map(Some);
            }
            if self.join(version, payload, options, context.waker()) { Poll::Pending } else { Poll::Ready(None) }
        })
    }

    /// Ends a command that has travelled alone, and whose response has this size.
    pub(super) fn end_alone(&mut self, bytes: usize) {
        let mut state = self.client.runs.state.lock();
        state.callers -= 1;
        state.note_replies(bytes);
        self.stage = Stage::Outside;
    }

    /// Returns whether the command has joined a run.
    fn join(&mut self, version: u32, payload: &mut Vec<u8>, options: &HandleOptions, waker: &Waker) -> bool {
        let Runs { bytes_max, state } = &self.client.runs;
        let bytes = Items::HEAD_BYTES + payload.len();
        let mut state = state.lock();
        state.callers += 1;
        self.stage = Stage::Alone;
        let is_large = bytes > bytes_max / 4 || state.reply_bytes > REPLY_BYTES_MAX / 2;
        if state.callers == 1 || is_large || !self.client.link.has_runs() {
            return false;
        }
        let Ok(runtime) = Handle::try_current() else { return false };
        let kind = Kind { version, timeout: options.deadline, runtime: runtime.id() };
        let (id, run) = state.run_for(kind, bytes, *bytes_max);
        let place = run.members.len();
        Items::put(&mut run.commands, |out| out.extend_from_slice(payload));
        run.members.push(Member::Waiting(waker.clone()));
        run.present += 1;
        self.stage = Stage::Member { run: id, place };
        drop(state);
        // The next caller's encoder reuses this memory.
        *payload = Vec::new();
        if place == 0 {
            // A runtime that shuts down drops the task at once, which takes the lock.
            let task = runtime.spawn(send::Sender::new(self.client.clone(), id).send(version, options.clone()));
            self.client.runs.state.lock().runs.entry(id).and_modify(|run| run.task = Some(task.abort_handle()));
        }
        true
    }

    fn poll_outcome(&mut self, id: u64, place: usize, waker: &Waker) -> Poll<Outcome> {
        let mut state = self.client.runs.state.lock();
        let Some(run) = state.runs.get_mut(&id) else { unreachable!("a run outlives its members") };
        if let Member::Waiting(known) = &mut run.members[place] {
            known.clone_from(waker);
            return Poll::Pending;
        }
        let Member::Ended(outcome) = run.leave(place) else { unreachable!("a member leaves once") };
        if run.present == 0 {
            state.runs.remove(&id);
        }
        state.callers -= 1;
        self.stage = Stage::Outside;
        Poll::Ready(outcome)
    }

    /// Gives up a place. The run's retries end when its last member leaves.
    #[cold]
    fn cancel(&self, id: u64, place: usize) {
        let mut state = self.client.runs.state.lock();
        state.callers -= 1;
        let Some(run) = state.runs.get_mut(&id) else { unreachable!("a run outlives its members") };
        let member = run.leave(place);
        let mut task = None;
        if run.present == 0 {
            state.close(id);
            task = state.runs.remove(&id).and_then(|run| run.task);
        }
        drop(state);
        drop(member);
        task.iter().for_each(AbortHandle::abort);
    }
}

impl Drop for Caller<'_> {
    #[inline]
    fn drop(&mut self) {
        match self.stage {
            Stage::Outside => {}
            Stage::Alone => self.client.runs.state.lock().callers -= 1,
            Stage::Member { run, place } => self.cancel(run, place),
        }
    }
}

impl Run {
    #[inline]
    fn leave(&mut self, place: usize) -> Member {
        self.present -= 1;
        mem::replace(&mut self.members[place], Member::Left)
    }
}

impl State {
    /// Returns an open run with room for a command of this size, and its ID. A new one replaces a full one.
    #[inline]
    fn run_for(&mut self, kind: Kind, bytes: usize, bytes_max: usize) -> (u64, &mut Run) {
        let has_room = |run: &Run| run.members.len() < run.members_max && run.commands.len() + bytes <= bytes_max;
        let open = self.open.iter().find(|(open, _)| *open == kind).map(|(_, id)| *id);
        let id = open.filter(|id| self.runs.get(id).is_some_and(has_room));
        let id = id.unwrap_or_else(|| self.begin(kind, bytes, bytes_max));
        let Some(run) = self.runs.get_mut(&id) else { unreachable!("the run was just found or begun") };
        (id, run)
    }

    /// Opens a run whose first command has this size, and returns its ID.
    fn begin(&mut self, kind: Kind, bytes: usize, bytes_max: usize) -> u64 {
        self.last_id += 1;
        self.open.retain(|(open, _)| *open != kind);
        self.open.push((kind, self.last_id));
        let run = Run {
            commands: Vec::with_capacity(bytes_max.min(self.last_count * bytes)),
            members: Vec::with_capacity(self.last_count),
            members_max: RUN_COMMANDS_MAX.min(REPLY_BYTES_MAX / self.reply_bytes.max(1)),
            present: 0,
            task: None,
        };
        self.runs.insert(self.last_id, run);
        self.last_id
    }

    /// Lets no further command join a run.
    fn close(&mut self, id: u64) {
        self.open.retain(|(_, open)| *open != id);
    }

    /// Records the mean size of an entry's replies.
    fn note_replies(&mut self, bytes: usize) {
        self.reply_bytes = bytes.max(self.reply_bytes / 2);
    }
}
