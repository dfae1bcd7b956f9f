//! Applies a source's changes until the operator switches over.

use std::{
    collections::HashSet,
    process,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use bytesize::ByteSize;
use coracle_rdb::Key;
use redis::Parser;
use serde_json::json;

use super::{
    connection::{Request, encoded_len, number, read_request},
    deadlines::{DELAY_MILLIS, unix_millis},
    loader::{Existing, Loader},
    replica::Replica,
    report,
    rewrite::{Rewriter, unsupported_type},
    target::Purpose,
};
use crate::common::{
    exit::{Code, Failure, Outcome},
    shutdown::ShutdownRequest,
    text,
};

/// Time between checks for a signal while the source is idle.
const IDLE_WAIT: Duration = Duration::from_millis(50);
/// Commands in the stream that change no data. A transaction's commands are applied like any others, because nobody
/// reads the target yet.
const IGNORED: [&str; 8] = ["ping", "replconf", "publish", "spublish", "script", "select", "multi", "exec"];
/// The commands that a source also sends when keys or fields expire.
const DELETIONS: [&str; 3] = ["del", "unlink", "hdel"];

/// Follows the source until a signal arrives, and restores the TTLs. Returns the number of changes.
pub(super) fn follow(loader: &mut Loader, replica: Replica, database: u64, acknowledges: bool) -> Outcome<u64> {
    let stop = watch_signals(loader)?;
    loader.existing = Existing::Delete;
    loader.target.report.note("Following changes. To switch over, stop the applications' writes, then press Ctrl-C.");
    let offset = replica.start;
    let mut follower = Follower {
        loader,
        replica,
        parser: Parser::new(),
        offset,
        database,
        is_in_transaction: false,
        changes: 0,
        acknowledges,
        unsupported: HashSet::new(),
    };
    let gap = follower.run(&stop).map_err(report::incomplete)?;
    let Loader { target, deadlines, .. } = &mut *follower.loader;
    target.delete_failed().and_then(|_| deadlines.restore(target)).map_err(report::incomplete)?;
    gap.map_or_else(|| follower.check_for_writers(), |cause| Err(missed(cause))).map_err(report::incomplete)?;
    Ok(follower.changes)
}

/// Describes the source's first write since its snapshot. Deletions do not count, because expiry looks the same.
pub(super) fn find_write(mut replica: Replica) -> Outcome<Option<String>> {
    let end = replica.source_offset()?;
    let mut parser = Parser::new();
    let mut offset = replica.start;
    while offset < end {
        let request = read_request(&mut parser, &mut replica.changes).ok_or_else(|| stream_failure(&replica))?;
        offset += encoded_len(&request) as u64;
        let name = String::from_utf8_lossy(&request[0]).to_ascii_lowercase();
        if is_application_write(&name) {
            return Ok(Some(format!("it has executed {}", name.to_ascii_uppercase())));
        }
    }
    Ok(None)
}

fn is_application_write(name: &str) -> bool {
    !IGNORED.contains(&name) && !DELETIONS.contains(&name)
}

fn stream_failure(replica: &Replica) -> Failure {
    replica.failure().unwrap_or_else(|| Failure::new(Code::Internal, "cannot read the replication stream"))
}

/// Unlike a problem with a named key, missed changes cannot be repaired by hand.
fn missed(mut cause: Failure) -> Failure {
    cause.code = Code::Unavailable;
    cause.message = format!("the latest changes may be missing: {}", cause.message);
    cause
}

/// Returns a flag that the first signal sets. The second ends the process.
fn watch_signals(loader: &Loader) -> Outcome<Arc<AtomicBool>> {
    let mut signals = ShutdownRequest::watch(false)?;
    let stop = Arc::new(AtomicBool::new(false));
    let flag = stop.clone();
    let is_json = loader.target.report.is_json;
    tokio::spawn(async move {
        signals.wait().await;
        flag.store(true, Ordering::Relaxed);
        signals.wait().await;
        let _ = report::incomplete(Failure::new(Code::Unknown, "interrupted during the switch-over")).report(is_json);
        process::exit(Code::Unknown as i32);
    });
    Ok(stop)
}

struct Follower<'a> {
    loader: &'a mut Loader,
    replica: Replica,
    parser: Parser,
    /// The position after the last command that was read.
    offset: u64,
    database: u64,
    is_in_transaction: bool,
    changes: u64,
    /// Whether the source learns which changes have been applied.
    acknowledges: bool,
    /// The keys whose unsupported type has been reported, which the limit on problems bounds.
    unsupported: HashSet<(u64, Option<Bytes>)>,
}

impl Follower<'_> {
    /// Returns the reason why the target may lack changes from before the signal, if there is one.
    fn run(&mut self, stop: &AtomicBool) -> Outcome<Option<Failure>> {
        let mut end = None;
        let mut gap = None;
        while end.is_none_or(|end| self.offset < end || self.is_in_transaction) {
            if end.is_none() && stop.load(Ordering::Relaxed) {
                let confirmed = self.replica.catch_up();
                end = Some(*confirmed.as_ref().unwrap_or(&self.replica.received()));
                gap = confirmed.err();
                continue;
            }
            if !self.has_input(Duration::ZERO) {
                self.loader.target.flush()?;
                if self.acknowledges {
                    self.replica.acknowledge(self.offset);
                }
                if !self.has_input(IDLE_WAIT) {
                    self.show_lag(0)?;
                    continue;
                }
            }
            let Some((name, request)) = self.next() else {
                return Ok(gap.or_else(|| Some(stream_failure(&self.replica))));
            };
            let lag = unix_millis() - self.replica.changes.received_at;
            if lag > DELAY_MILLIS / 2 {
                return Err(Failure::new(Code::Unavailable, "the cluster has fallen 12 hours behind the source"));
            }
            self.show_lag(lag)?;
            self.apply(&name, request)?;
        }
        Ok(gap)
    }

    /// Waits for the start of the next command, which the parser may already hold.
    fn has_input(&mut self, timeout: Duration) -> bool {
        self.replica.start + self.replica.changes.position > self.offset || self.replica.changes.wait(timeout)
    }

    /// Returns the next command and its name in lower case.
    fn next(&mut self) -> Option<(String, Request)> {
        let request = read_request(&mut self.parser, &mut self.replica.changes)?;
        self.offset += encoded_len(&request) as u64;
        Some((String::from_utf8_lossy(&request[0]).to_ascii_lowercase(), request))
    }

    fn show_lag(&mut self, millis: i64) -> Outcome {
        let changes = self.changes;
        let bytes = self.replica.received().saturating_sub(self.offset);
        self.loader.target.report.status("following", || {
            let applied = text::count(changes, "change", "changes");
            let text = format!("lag {:.1} s ({}), {applied}", millis as f64 / 1000.0, ByteSize(bytes));
            (json!({ "lag_ms": millis, "lag_bytes": bytes, "changes": changes, "offset": self.offset }), text)
        })
    }

    fn apply(&mut self, name: &str, request: Request) -> Outcome {
        let loader = &mut *self.loader;
        let database = self.database;
        match name {
            "multi" | "exec" => self.is_in_transaction = name == "multi",
            "select" => self.database = request.get(1).and_then(|word| number(word)).unwrap_or(u64::MAX),
            _ => {}
        }
        if IGNORED.contains(&name) {
            return Ok(());
        }
        self.changes += 1;
        if let Some(reason) = unsupported_type(name) {
            let is_new = self.unsupported.insert((database, request.get(1).cloned()));
            return if is_new { loader.target.skip_change(database, &request, reason) } else { Ok(()) };
        }
        match name {
            "restore" | "restore-asking" => self.restore(&request),
            "eval" | "evalsha" => {
                let reason = "the source replicates scripts instead of their effects; set lua-replicate-commands";
                loader.target.skip_change(database, &request, reason)
            }
            "flushdb" => loader.target.apply_alone(database, request),
            "flushall" | "swapdb" => loader.target.apply_alone(0, request),
            "function" => loader.target.push(0, Purpose::Change, request),
            _ => {
                let received_at = self.replica.changes.received_at;
                let mut rewriter = Rewriter { deadlines: &mut loader.deadlines, received_at };
                let Some(requests) = rewriter.rewrite(name, request.clone()) else {
                    return loader.target.skip_change(database, &request, "unknown syntax");
                };
                requests.into_iter().try_for_each(|request| loader.target.push(database, Purpose::Change, request))
            }
        }
    }

    /// Writes the value like one in the snapshot, because it may be too large for one request.
    fn restore(&mut self, request: &Request) -> Outcome {
        let loader = &mut *self.loader;
        let database = self.database;
        let [_, name, time, payload, options @ ..] = &request[..] else {
            return loader.target.skip_change(database, request, "unknown syntax");
        };
        let is_absolute = options.iter().any(|option| option.eq_ignore_ascii_case(b"ABSTTL"));
        let start = if is_absolute { 0 } else { self.replica.changes.received_at };
        let expires_at = number::<i64>(time).filter(|time| *time > 0).map(|time| time.saturating_add(start));
        match loader.payload(&Key { database, name: name.clone(), expires_at }, payload) {
            Err(failure) if failure.code == Code::Damaged => loader.target.give_up(database, name, failure)?,
            outcome => outcome?,
        }
        // Later commands may create the key anew.
        loader.target.delete_failed().map(drop)
    }

    /// Fails if the source has accepted writes since the switch-over began. Deletions are applied instead, because
    /// they look the same whether a key has expired or an application has deleted it.
    fn check_for_writers(&mut self) -> Outcome {
        let end = self.replica.catch_up().map_err(missed)?;
        while self.offset < end {
            let (name, request) = self.next().ok_or_else(|| missed(stream_failure(&self.replica)))?;
            if is_application_write(&name) {
                let source = &self.replica.source.name;
                return Err(Failure::new(
                    Code::Unavailable,
                    format!("{source} is still receiving writes, which were not copied"),
                ));
            }
            self.apply(&name, request)?;
        }
        self.loader.target.flush()?;
        self.loader.target.confirm()
    }
}
