//! Matches a connection's replies with its requests, for statistics, the slow log and `CLIENT REPLY`.
//!
//! A command's duration includes replication. It starts no earlier than the previous reply, so pipelined commands that
//! share a sync count its time only once. The clock is read once per batch of requests or replies.

use std::{
    collections::VecDeque,
    mem,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use tokio::time::Instant;

use crate::{
    command::{Flags, Spec},
    monitor::{Client, CommandStats, LOGGED_WORDS_MAX},
    node::Shared,
    resp::{Reply, Request},
};

/// The commands whose replies are suppressed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Muted {
    None,
    Next,
    All,
}

/// A request whose reply has not been encoded yet.
struct Call {
    /// `None` for a rejected request.
    spec: Option<&'static Spec>,
    /// Counts the call instead of the command's own statistics.
    subcommand: Option<Arc<CommandStats>>,
    arrived: Instant,
    request_bytes: usize,
    /// The leading words and the total word count, if the command is timed.
    request: Option<(Request, usize)>,
    /// The connection's total reply count after this command's last reply. Unknown until the command has started.
    end: u64,
    is_muted: bool,
    is_write: bool,
}

/// A connection's requests that are waiting for their replies, oldest first.
pub(super) struct Calls {
    client: Arc<Client>,
    calls: VecDeque<Call>,
    /// Number of replies that have been taken from the flow.
    taken: u64,
    last_reply: Instant,
    /// Number of started calls that may write.
    writes: usize,
    muted: Muted,
    /// Total size of the requests.
    pub(super) request_bytes: usize,
}

impl Calls {
    pub(super) fn new(client: Arc<Client>) -> Calls {
        let calls = VecDeque::new();
        let last_reply = Instant::now();
        Calls { client, calls, taken: 0, last_reply, writes: 0, muted: Muted::None, request_bytes: 0 }
    }

    /// Adds a request. The methods up to [`Calls::started`] refer to the newest one.
    pub(super) fn add(&mut self, spec: Option<&'static Spec>, arrived: Instant, request_bytes: usize) {
        if let Some(spec) = spec {
            self.client.record_command(spec, arrived);
        }
        let is_muted = self.muted != Muted::None;
        if self.muted == Muted::Next {
            self.muted = Muted::None;
        }
        self.request_bytes += request_bytes;
        self.calls.push_back(Call {
            spec,
            subcommand: None,
            arrived,
            request_bytes,
            request: None,
            end: u64::MAX,
            is_muted,
            is_write: false,
        });
    }

    pub(super) fn set_subcommand(&mut self, name: &'static str, stats: Arc<CommandStats>) {
        self.client.details.lock().subcommand = name;
        if let Some(call) = self.calls.back_mut() {
            call.subcommand = Some(stats);
        }
    }

    /// Times the command, and keeps its request for the slow log.
    pub(super) fn time(&mut self, request: Request) {
        let len = request.len();
        self.keep(if len > LOGGED_WORDS_MAX { request[..LOGGED_WORDS_MAX].to_vec() } else { request }, len);
    }

    /// Like [`Calls::time`], for a request that is still needed.
    pub(super) fn time_copy(&mut self, request: &[Bytes]) {
        self.keep(request.iter().take(LOGGED_WORDS_MAX).cloned().collect(), request.len());
    }

    fn keep(&mut self, words: Request, len: usize) {
        if let Some(call) = self.calls.back_mut() {
            call.request = Some((words, len));
        }
    }

    /// Suppresses replies, starting with the current command's, or enables them again.
    pub(super) fn mute(&mut self, muted: Muted) {
        if (self.muted, muted) != (Muted::All, Muted::Next) {
            self.muted = muted;
        }
        if let Some(call) = self.calls.back_mut() {
            call.is_muted = muted != Muted::None;
        }
    }

    /// Records that the command is about to reach the store.
    pub(super) fn sending(&mut self) {
        let may_write = |spec: &Spec| spec.may_write() && !spec.has(Flags::BLOCKING) || spec.name == "exec";
        if let Some(call) = self.calls.back_mut().filter(|call| call.spec.is_some_and(may_write))
            && !mem::replace(&mut call.is_write, true)
        {
            self.writes += 1;
            self.client.is_writing.store(true, Ordering::Relaxed);
        }
    }

    /// Records that the command has started, after which the flow holds `replies`.
    pub(super) fn started(&mut self, replies: usize) {
        if let Some(call) = self.calls.back_mut() {
            call.end = self.taken + replies as u64;
        }
    }

    /// Returns whether a blocking command was stopped without a reply, given the number of replies in the flow.
    pub(super) fn lacks_reply(&self, replies: usize) -> bool {
        let last_started = self.calls.iter().rev().find(|call| call.end != u64::MAX);
        last_started.is_some_and(|call| call.end > self.taken + replies as u64)
    }

    /// Returns the oldest command without a reply.
    pub(super) fn oldest(&self) -> Option<&'static Spec> {
        self.calls.front().filter(|call| !call.is_muted)?.spec
    }

    /// Returns the name of the command that the next reply belongs to.
    pub(super) fn next_name(&self) -> Option<&'static str> {
        Some(self.calls.front()?.spec?.name)
    }

    pub(super) fn has_writes(&self) -> bool {
        self.writes > 0
    }

    /// Records the next reply. Returns whether to send it.
    pub(super) fn finish(&mut self, node: &Shared, reply: &Reply, now: Instant) -> bool {
        self.taken += 1;
        let error = reply.error_text();
        if let Some(error) = error {
            node.stats.record_error(error);
        }
        let is_sent = matches!(reply, Reply::Push(_)) || !self.calls.front().is_some_and(|call| call.is_muted);
        let is_complete = self.calls.front().is_some_and(|call| call.end <= self.taken);
        let Some(call) = is_complete.then(|| self.calls.pop_front()).flatten() else { return is_sent };
        let duration = now.duration_since(call.arrived.max(mem::replace(&mut self.last_reply, now)));
        self.request_bytes -= call.request_bytes;
        if call.is_write {
            self.writes -= 1;
            self.client.is_writing.store(self.has_writes(), Ordering::Relaxed);
        }
        let Some(spec) = call.spec else { return is_sent };
        // A command that is not timed may have asked to wait.
        self.client
            .usage
            .account
            .record_request(spec.name, if call.request.is_some() { duration } else { Duration::ZERO });
        let stats = call.subcommand.as_deref().unwrap_or_else(|| node.stats.command(spec));
        stats.calls.add(1);
        if let Some(error) = error {
            stats.failed.add(1);
            node.stats.record_denial(spec, error);
        }
        let Some((words, len)) = call.request else { return is_sent };
        if error.is_none() && matches!(spec.name, "get" | "mget") {
            count_hits(node, reply);
        }
        if !duration.is_zero() {
            stats.micros.add(duration.as_micros() as usize);
        }
        if node.config.is_slow(duration) {
            node.slow_log.add(&self.client, &words, len, duration, node.config.slow_entries_max());
        }
        is_sent
    }
}

fn count_hits(node: &Shared, reply: &Reply) {
    match reply {
        Reply::Array(values) => values.iter().for_each(|value| count_hits(node, value)),
        Reply::Null => node.stats.misses.add(1),
        Reply::Bulk(_) => node.stats.hits.add(1),
        _ => {}
    }
}
