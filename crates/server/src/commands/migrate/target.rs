//! Writes commands to a Redis port, in order and exactly once each.
//!
//! Commands travel in batches, each as one transaction, and the next batch is sent only after the last one's reply.
//! A refused transaction has had no effect, so it can be retried or split. A [`Checkpoint`] resolves an unknown
//! outcome.

use std::{
    collections::{HashMap, HashSet},
    fmt::Display,
    mem,
    net::Shutdown,
};

use bytes::Bytes;
use redis::Value;

use super::{
    batch::{Attempt, Pending, encode_batch, succeeds_with_transaction},
    checkpoint::{self, Checkpoint},
    connection::{Connection, Request, encoded_len, error_text, number, select},
    differences::{self, Differences},
    info::Info,
    report::{self, Report, key_name},
};
use crate::common::{
    exit::{Code, Failure, Outcome},
    text,
};

/// Maximum number and total [`weight`] of the commands in a batch.
const BATCH_MAX: (usize, usize) = (1000, 2 << 20);
/// The Redis port's request limit, above which it would close the connection.
const REQUEST_BYTES_MAX: usize = 9 << 20;

/// Estimates the log space for an element with these words. A sorted set stores it twice, each time with its key.
pub(super) fn weight(key: &[u8], words: &[Bytes]) -> usize {
    words.iter().map(|word| 64 + key.len() + 2 * word.len()).sum()
}

/// The purpose of a command, which decides the consequences of its failure.
#[derive(Clone)]
pub(super) enum Purpose {
    /// The command writes a part of this key, which must be copied whole or not at all.
    Key(Bytes),
    /// The command loads a function library with this name.
    Library(String),
    /// The command repeats a change in the source.
    Change,
}

struct Command {
    database: u64,
    purpose: Purpose,
    request: Request,
}

impl Command {
    /// Returns whether this command copies a pending ID, which fails with an empty reply instead of an error.
    fn is_claim(&self) -> bool {
        matches!(self.purpose, Purpose::Key(_)) && self.request[0] == "XCLAIM"
    }

    /// Returns whether an error only says that a [staged](super::staging) key has expired before it was renamed.
    fn has_expired(&self, error: &str) -> bool {
        matches!(self.purpose, Purpose::Key(_)) && self.request[0] == "RENAME" && error.ends_with("no such key")
    }

    /// Returns the key that the command copies, which it may write under another name.
    fn key(&self) -> &Bytes {
        if let Purpose::Key(key) = &self.purpose { key } else { &self.request[1] }
    }
}

/// A batch that has been sent.
struct Sent {
    pending: Pending,
    /// Whether its first request sets the checkpoint.
    has_checkpoint: bool,
}

pub(super) struct Target {
    pub(super) connection: Connection,
    pub(super) report: Report,
    pub(super) is_coracle: bool,
    pub(super) major_version: u32,
    /// The number of function libraries that have been loaded.
    pub(super) libraries: u64,
    /// The number of keys that the server has evicted up to the last confirmation.
    pub(super) evicted: u64,
    confirmed: Info,
    batch: Vec<Command>,
    batch_weight: usize,
    in_flight: Option<(Vec<Command>, Sent)>,
    /// The checkpoint for the batches since the last flush.
    checkpoint: Option<Checkpoint>,
    /// Whether the user may write checkpoints. Finding out takes a write, so it waits for the first batch.
    may_checkpoint: Option<bool>,
    /// Whether each database that has been used exists.
    databases: HashMap<u64, bool>,
    /// Keys that could not be copied, and have not been deleted yet.
    failed: HashSet<(u64, Bytes)>,
    /// Keys whose [staged](super::staging) value has expired before it could replace the old one.
    pub(super) expired: Vec<(u64, Bytes)>,
    /// The size of all commands that have been queued.
    pub(super) queued_bytes: usize,
    pub(super) differences: Differences,
}

impl Target {
    pub(super) fn new(mut connection: Connection, report: Report) -> Outcome<Target> {
        let info = connection.pin()?.clone();
        if let Some(master) = info.master().filter(|_| info.field("slave_read_only") != Some("0")) {
            let problem = format!("{} is a read-only replica of {master}", connection.server.name);
            return Err(Failure::new(Code::Refused, problem));
        }
        let version = info.field("redis_version").and_then(|version| number(version.split('.').next()?.as_bytes()));
        Ok(Target {
            is_coracle: info.is_coracle(),
            major_version: version.ok_or_else(|| connection.unexpected(b"INFO"))?,
            connection,
            report,
            libraries: 0,
            evicted: 0,
            confirmed: info,
            batch: Vec::new(),
            batch_weight: 0,
            in_flight: None,
            checkpoint: None,
            may_checkpoint: None,
            databases: HashMap::new(),
            failed: HashSet::new(),
            expired: Vec::new(),
            queued_bytes: 0,
            differences: Differences::default(),
        })
    }

    pub(super) fn require_empty(&mut self, may_overwrite: bool) -> Outcome {
        let keys = self.connection.databases()?.iter().map(|(_, keys)| keys).sum();
        // A server without functions refuses the command.
        let content = match self.connection.ask(&request!["FUNCTION", "LIST"])? {
            _ if keys > 0 => text::count(keys, "key", "keys"),
            Value::Array(libraries) if !libraries.is_empty() => "functions".to_owned(),
            _ => return Ok(()),
        };
        let overwrite =
            if may_overwrite { ". Or pass --overwrite to replace the keys with the same names" } else { "" };
        let clear = if self.is_coracle { "`coracle clear --all`" } else { "FLUSHALL" };
        let advice = format!("Check the address. To delete all its data, run {clear} and FUNCTION FLUSH{overwrite}");
        Err(report::not_empty(&self.connection.server.name, &content, &advice))
    }

    /// Returns whether a database exists, and reports it the first time if not. A failed `SELECT` within a transaction
    /// would let the following commands write to another database.
    pub(super) fn has_database(&mut self, database: u64) -> Outcome<bool> {
        if let Some(exists) = self.databases.get(&database) {
            return Ok(*exists);
        }
        self.flush()?;
        let error = error_text(&self.connection.ask(&select(database))?);
        self.confirm()?;
        self.databases.insert(database, error.is_none());
        let Some(error) = error else { return Ok(true) };
        self.report.problem(format_args!("database {database}"), format_args!("not copied: {error}")).map(|()| false)
    }

    /// Queues a command.
    pub(super) fn push(&mut self, database: u64, purpose: Purpose, request: Request) -> Outcome {
        let bytes = encoded_len(&request);
        let command = Command { database, purpose, request };
        if !self.has_database(database)? {
            return Ok(());
        }
        if self.is_coracle && bytes > REQUEST_BYTES_MAX {
            return self
                .reject(&command, format_args!("request too large: {bytes} bytes, maximum {REQUEST_BYTES_MAX}"));
        }
        let weight = weight(command.request.get(1).map_or(&[], |key| key), &command.request);
        if self.batch.len() >= BATCH_MAX.0 || self.batch_weight + weight > BATCH_MAX.1 {
            self.send_batch()?;
        }
        self.batch.push(command);
        self.queued_bytes = self.queued_bytes.wrapping_add(bytes);
        self.batch_weight += weight;
        Ok(())
    }

    /// Applies a change to whole databases, which would delete or move a checkpoint. Also, a flush can delete any
    /// number of keys only outside a transaction.
    pub(super) fn apply_alone(&mut self, database: u64, request: Request) -> Outcome {
        if !self.has_database(database)? {
            return Ok(());
        }
        self.flush()?;
        self.execute(&[Command { database, purpose: Purpose::Change, request }], false)
    }

    /// Waits until all queued commands have been executed, and deletes the checkpoint.
    pub(super) fn flush(&mut self) -> Outcome {
        self.send_batch()?;
        self.send_batch()?;
        self.checkpoint.take().map_or(Ok(()), |checkpoint| checkpoint.delete(&mut self.connection))
    }

    /// Fails unless the server still has all earlier batches. No batch may be in flight.
    pub(super) fn confirm(&mut self) -> Outcome {
        let info = self.connection.pin()?;
        let evictions = |info: &Info| info.number("evicted_keys").unwrap_or(0);
        if info.is_same_process(&self.confirmed) {
            self.evicted += evictions(info).saturating_sub(evictions(&self.confirmed));
        }
        self.confirmed = info.clone();
        Ok(())
    }

    /// Returns whether the user may write keys that the source lacks, such as a checkpoint.
    pub(super) fn may_use_temporary_keys(&mut self) -> Outcome<bool> {
        Ok(match self.may_checkpoint {
            Some(known) => known,
            None => *self.may_checkpoint.insert(Checkpoint::is_permitted(&mut self.connection)?),
        })
    }

    /// Waits for the batch in flight, and sends the next one.
    fn send_batch(&mut self) -> Outcome {
        if let Some((batch, sent)) = self.in_flight.take() {
            self.settle(&batch, sent)?;
        }
        let batch = mem::take(&mut self.batch);
        if batch.is_empty() {
            return Ok(());
        }
        let has_checkpoint = self.may_use_temporary_keys()?;
        let sent = self.send(&batch, has_checkpoint)?;
        self.in_flight = Some((batch, sent));
        self.batch_weight = 0;
        Ok(())
    }

    fn execute(&mut self, batch: &[Command], has_checkpoint: bool) -> Outcome {
        let sent = self.send(batch, has_checkpoint)?;
        self.settle(batch, sent)
    }

    fn send(&mut self, batch: &[Command], has_checkpoint: bool) -> Outcome<Sent> {
        // Either request replaces a connection that has broken since the last batch.
        let mark = if has_checkpoint {
            Some(self.checkpoint.get_or_insert_with(Checkpoint::new).watch(&mut self.connection)?)
        } else {
            self.confirm()?;
            None
        };
        let mut requests: Vec<_> = mark.iter().map(|request| (checkpoint::DATABASE, request)).collect();
        requests.extend(batch.iter().map(|command| (command.database, &command.request)));
        let (bytes, pending) = encode_batch(&requests);
        if self.connection.send(&bytes).is_err() {
            // Reading the replies then fails at once, which starts the recovery. The socket may be closed already.
            let _ = self.connection.socket.shutdown(Shutdown::Both);
        }
        self.report.sent(bytes.len())?;
        Ok(Sent { pending, has_checkpoint })
    }

    /// Reads a batch's replies, and sends it again if it had no effect.
    fn settle(&mut self, batch: &[Command], Sent { mut pending, has_checkpoint }: Sent) -> Outcome {
        let mut first_failure = None;
        loop {
            match pending.receive(&mut self.connection)? {
                Attempt::Applied(replies) => {
                    if !self.has_failed_over()? || has_checkpoint && self.resolve()? {
                        let (mark, replies) = replies.split_at(has_checkpoint.into());
                        if let Some(error) = mark.first().and_then(error_text) {
                            return Err(self.connection.server.refused(b"SET", &error));
                        }
                        return batch.iter().zip(replies).try_for_each(|(command, reply)| self.check(command, reply));
                    }
                    if !has_checkpoint {
                        return Err(self.connection.server.lost("its successor may lack the last writes"));
                    }
                }
                Attempt::Unknown(failure) if has_checkpoint => {
                    self.connection.recover(failure, &mut first_failure)?;
                    if self.resolve()? {
                        return batch.iter().try_for_each(|command| self.check_without_reply(command));
                    }
                }
                Attempt::Unknown(mut failure) => {
                    let name = text::line(&batch[0].request[0]).to_uppercase();
                    failure.message = format!("cannot tell whether {name} was applied: {}", failure.message);
                    return Err(failure);
                }
                Attempt::Refused(error) if self.connection.is_transient(&error) => {
                    let failure = self.connection.server.refused(b"a write", &error);
                    self.connection.recover(failure, &mut first_failure)?;
                }
                Attempt::Refused(error) => return self.narrow_down(batch, has_checkpoint, &error),
            }
            pending = self.send(batch, has_checkpoint)?.pending;
        }
    }

    /// Finds out why a batch was refused: either one command is invalid, or all together exceed a limit.
    fn narrow_down(&mut self, batch: &[Command], has_checkpoint: bool, error: &str) -> Outcome {
        match batch {
            // The checkpoint itself may have exceeded the limit or the quota.
            _ if has_checkpoint && (batch.len() == 1 || is_fatal(error)) => self.execute(batch, false),
            _ if is_fatal(error) => Err(self.connection.server.refused(b"a write", error)),
            [command] if command.has_expired(error) => {
                self.expired.push((command.database, command.key().clone()));
                Ok(())
            }
            [command] => self.reject(command, error),
            _ => batch.chunks(batch.len().div_ceil(2)).try_for_each(|half| self.execute(half, has_checkpoint)),
        }
    }

    /// Returns whether another Redis server has taken over since the last confirmation. Redis replicates
    /// asynchronously, so that server may lack the writes since then.
    fn has_failed_over(&mut self) -> Outcome<bool> {
        if self.is_coracle {
            return Ok(false);
        }
        let earlier = self.confirmed.clone();
        self.confirm()?;
        Ok(!self.confirmed.is_same_process(&earlier))
    }

    /// Returns whether the current server has applied the last batch.
    fn resolve(&mut self) -> Outcome<bool> {
        loop {
            let checkpoint = self.checkpoint.as_ref().expect("the batch was sent with a checkpoint");
            let is_applied = checkpoint.resolve(&mut self.connection)?;
            if !self.has_failed_over()? {
                return Ok(is_applied);
            }
        }
    }

    /// Accounts for a command whose batch was applied, but whose reply was lost.
    fn check_without_reply(&mut self, command: &Command) -> Outcome {
        let Command { database, purpose, request } = command;
        match purpose {
            Purpose::Library(_) => {
                // Replacing a library is idempotent.
                let reply = self.connection.ask(request)?;
                self.check(command, &reply)
            }
            _ if command.is_claim() || !succeeds_with_transaction(request) => {
                let name = text::line(&request[0]).to_uppercase();
                let problem = format!("may differ: the reply to {name} was lost");
                let Purpose::Key(key) = purpose else { return self.name_written_keys(*database, request, &problem) };
                self.differences.insert(key);
                self.report.problem(key_name(*database, key), problem)
            }
            Purpose::Key(_) => Ok(()),
            Purpose::Change => self.name_derived_keys(command),
        }
    }

    fn check(&mut self, command: &Command, reply: &Value) -> Outcome {
        match error_text(reply) {
            Some(error) if is_fatal(&error) => Err(self.connection.server.refused(&command.request[0], &error)),
            Some(error) if command.has_expired(&error) => {
                self.expired.push((command.database, command.key().clone()));
                Ok(())
            }
            Some(error) => self.reject(command, error),
            None if command.is_claim() && *reply == Value::Array(Vec::new()) => {
                let problem = format!("pending ID {} not copied: its entry is gone", text::line(&command.request[5]));
                self.report.problem(key_name(command.database, command.key()), problem)
            }
            None => {
                self.libraries += u64::from(matches!(command.purpose, Purpose::Library(_)));
                if matches!(command.purpose, Purpose::Change) { self.name_derived_keys(command) } else { Ok(()) }
            }
        }
    }

    /// Reports the keys that a change has derived from a key that differs.
    fn name_derived_keys(&mut self, Command { database, request, .. }: &Command) -> Outcome {
        let Some(source) = self.differences.source(request) else { return Ok(()) };
        let command = text::line(&request[0]).to_uppercase();
        let source = key_name(*database, source);
        let other = differences::other_database(request);
        let keys = differences::written(request);
        let mut keys = keys.into_iter().filter(|key| self.differences.insert(key) || other.is_some());
        let problem = format!("may differ: {command} has derived it from {source}");
        keys.try_for_each(|key| self.report.problem(key_name(other.unwrap_or(*database), key), &problem))
    }

    fn reject(&mut self, command: &Command, reason: impl Display) -> Outcome {
        match &command.purpose {
            Purpose::Key(key) => self.give_up(command.database, key, reason),
            Purpose::Library(name) => {
                self.report.problem(format_args!("library \"{name}\""), format_args!("not copied: {reason}"))
            }
            Purpose::Change => match &*text::line(&command.request[0]).to_uppercase() {
                // Whole databases would differ.
                name @ ("SWAPDB" | "FLUSHDB" | "FLUSHALL") => {
                    Err(Failure::new(Code::Refused, format!("{name} not applied: {reason}")))
                }
                _ => self.skip_change(command.database, &command.request, reason),
            },
        }
    }

    /// Reports a change in the source that the target has missed.
    pub(super) fn skip_change(&mut self, database: u64, request: &[Bytes], reason: impl Display) -> Outcome {
        let problem = format!("{} not applied: {reason}", text::line(&request[0]).to_uppercase());
        self.name_written_keys(database, request, &problem)
    }

    fn name_written_keys(&mut self, database: u64, request: &[Bytes], problem: &str) -> Outcome {
        let keys = differences::written(request);
        if keys.is_empty() {
            return self.report.problem(format_args!("database {database}"), problem);
        }
        keys.into_iter().try_for_each(|key| {
            self.differences.insert(key);
            self.report.problem(key_name(database, key), problem)
        })
    }

    /// Reports a key that cannot be copied.
    pub(super) fn give_up(&mut self, database: u64, key: &Bytes, reason: impl Display) -> Outcome {
        if !self.failed.insert((database, key.clone())) {
            return Ok(());
        }
        self.differences.insert(key);
        self.report.problem(key_name(database, key), format_args!("not copied: {reason}"))
    }

    pub(super) fn has_failed(&self, database: u64, key: &Bytes) -> bool {
        self.failed.contains(&(database, key.clone()))
    }

    /// Returns the number of keys that have failed.
    pub(super) fn failures(&self) -> u64 {
        self.failed.len() as u64
    }

    /// Flushes, and deletes whatever has been written of the keys that failed. Returns their number.
    pub(super) fn delete_failed(&mut self) -> Outcome<u64> {
        self.flush()?;
        for (database, key) in self.failed.clone() {
            self.push(database, Purpose::Key(key.clone()), request!["DEL", key])?;
        }
        self.flush()?;
        Ok(mem::take(&mut self.failed).len() as u64)
    }
}

/// Returns whether an error concerns the server or the user rather than the command.
fn is_fatal(error: &str) -> bool {
    let code = error.split(' ').next().unwrap_or_default();
    !matches!(code, "ERR" | "EXECABORT" | "WRONGTYPE" | "NOGROUP" | "BUSYGROUP" | "BUSYKEY" | "INVALIDOBJ")
}
