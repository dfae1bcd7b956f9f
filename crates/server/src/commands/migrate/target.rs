//! Writes commands to a Redis port, in order and at most once each.
//!
//! Commands travel in batches, each as one transaction, and the next batch is sent only after the last one's reply.
//! A refused transaction has had no effect, so it can be retried or split. An unknown outcome ends the move.

use std::{
    collections::{HashMap, HashSet},
    fmt::Display,
    mem,
    time::Instant,
};

use bytes::Bytes;
use redis::Value;

use super::{
    connection::{Connection, Request, encode, encoded_len, error_text, number},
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
    in_flight: Vec<Command>,
    /// Whether each database that has been used exists.
    databases: HashMap<u64, bool>,
    /// Keys that could not be copied, and have not been deleted yet.
    failed: HashSet<(u64, Bytes)>,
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
            in_flight: Vec::new(),
            databases: HashMap::new(),
            failed: HashSet::new(),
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
        let advice = format!("Check the address. To delete all its data, run FLUSHALL and FUNCTION FLUSH{overwrite}");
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
        let (bytes, command) = (encoded_len(&request), Command { database, purpose, request });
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
        self.batch_weight += weight;
        Ok(())
    }

    /// Waits until all queued commands have been executed.
    pub(super) fn flush(&mut self) -> Outcome {
        self.send_batch()?;
        self.send_batch()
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

    /// Waits for the batch in flight, and sends the next one.
    fn send_batch(&mut self) -> Outcome {
        let sent = mem::take(&mut self.in_flight);
        self.settle(&sent)?;
        let batch = mem::take(&mut self.batch);
        self.send(&batch)?;
        (self.in_flight, self.batch_weight) = (batch, 0);
        Ok(())
    }

    fn send(&mut self, batch: &[Command]) -> Outcome {
        let Some(first) = batch.first() else { return Ok(()) };
        // Once the batch is sent, a closed connection would leave its outcome unknown.
        if self.connection.is_closed() {
            self.connection = self.connection.reopen(Instant::now())?;
            self.confirm()?;
        }
        let (mut out, mut database) = (encode(&select(first.database)), first.database);
        out.extend(if batch.len() > 1 { encode(&request!["MULTI"]) } else { Vec::new() });
        for command in batch {
            if mem::replace(&mut database, command.database) != database {
                out.extend(encode(&select(database)));
            }
            out.extend(encode(&command.request));
        }
        out.extend(if batch.len() > 1 { encode(&request!["EXEC"]) } else { Vec::new() });
        self.connection.send(&out)?;
        self.report.sent(out.len())
    }

    /// Returns a batch's replies, or the error for the whole batch.
    fn receive(&mut self, batch: &[Command]) -> Outcome<Result<Vec<Value>, String>> {
        let has_select = |at: usize| at > 0 && batch[at - 1].database != batch[at].database;
        let queued =
            if batch.len() > 1 { 1 + batch.len() + (0..batch.len()).filter(|at| has_select(*at)).count() } else { 0 };
        let mut errors = Vec::new();
        for _ in 0..=queued {
            errors.push(error_text(&self.connection.receive()?));
        }
        let reply = self.connection.receive()?;
        // After a failed `SELECT` or `MULTI`, the commands run in another database or one by one, unless they fail too.
        if let Some(error) = errors.iter().take(2).flatten().next() {
            let had_no_effect = errors.iter().skip(1).all(Option::is_some) && error_text(&reply).is_some();
            if had_no_effect && self.connection.is_transient(error) {
                return Ok(Err(error.clone()));
            }
            return Err(self.connection.server.refused(if errors[0].is_some() { b"SELECT" } else { b"MULTI" }, error));
        }
        Ok(match (error_text(&reply), reply) {
            (Some(error), _) => Err(error),
            (None, reply) if queued == 0 => Ok(vec![reply]),
            (None, Value::Array(replies)) if replies.len() + 1 == queued => {
                let mut replies = replies.into_iter();
                Ok((0..batch.len()).filter_map(|at| replies.nth(has_select(at).into())).collect())
            }
            _ => return Err(self.connection.unexpected(b"EXEC")),
        })
    }

    /// Reads the replies to a batch that has been sent, and sends it again if it had no effect.
    fn settle(&mut self, batch: &[Command]) -> Outcome {
        let mut first_failure = None;
        while let Some(first) = batch.first() {
            let error = match self.receive(batch)? {
                Ok(replies) => {
                    // Redis replicates asynchronously, so a successor must prove that it has reached this position.
                    if !self.is_coracle {
                        let earlier = self.confirmed.clone();
                        self.confirm()?;
                        if !self.confirmed.is_same_process(&earlier) {
                            return Err(self.connection.server.lost("its successor may lack the last writes"));
                        }
                    }
                    return batch.iter().zip(replies).try_for_each(|(it, reply)| self.check(it, &reply));
                }
                Err(error) => error,
            };
            let failure = self.connection.server.refused(b"a write", &error);
            if self.connection.is_transient(&error) {
                self.connection.recover(failure, &mut first_failure)?;
                self.confirm()?;
                self.send(batch)?;
            } else if is_fatal(&error) {
                return Err(failure);
            } else if batch.len() == 1 {
                return self.reject(first, error);
            } else {
                // Either one command is invalid, or all together exceed a limit.
                let (front, back) = batch.split_at(batch.len() / 2);
                return [front, back].into_iter().try_for_each(|half| self.send(half).and_then(|()| self.settle(half)));
            }
        }
        Ok(())
    }

    fn check(&mut self, command: &Command, reply: &Value) -> Outcome {
        let is_lost = matches!(command.purpose, Purpose::Key(_)) && command.request[0] == "XCLAIM";
        match error_text(reply) {
            Some(error) if is_fatal(&error) => Err(self.connection.server.refused(&command.request[0], &error)),
            Some(error) => self.reject(command, error),
            None if is_lost && *reply == Value::Array(Vec::new()) => {
                let problem = format!("pending ID {} not copied: its entry is gone", text::line(&command.request[5]));
                self.report.problem(key_name(command.database, &command.request[1]), problem)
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
        let (command, source) = (text::line(&request[0]).to_uppercase(), key_name(*database, source));
        let (other, keys) = (differences::other_database(request), differences::written(request));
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
            // All later changes would reach the wrong databases.
            Purpose::Change if command.request[0].eq_ignore_ascii_case(b"SWAPDB") => {
                Err(Failure::new(Code::Refused, format!("SWAPDB not applied: {reason}")))
            }
            Purpose::Change => self.skip_change(command.database, &command.request, reason),
        }
    }

    /// Reports a change in the source that the target has missed.
    pub(super) fn skip_change(&mut self, database: u64, request: &[Bytes], reason: impl Display) -> Outcome {
        let problem = format!("{} not applied: {reason}", text::line(&request[0]).to_uppercase());
        let keys = differences::written(request);
        if keys.is_empty() {
            return self.report.problem(format_args!("database {database}"), problem);
        }
        keys.into_iter().try_for_each(|key| {
            self.differences.insert(key);
            self.report.problem(key_name(database, key), &problem)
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

fn select(database: u64) -> Request {
    request!["SELECT", database.to_string()]
}

/// Returns whether an error concerns the server or the user rather than the command.
fn is_fatal(error: &str) -> bool {
    let code = error.split(' ').next().unwrap_or_default();
    !matches!(code, "ERR" | "EXECABORT" | "WRONGTYPE" | "NOGROUP" | "BUSYGROUP" | "BUSYKEY" | "INVALIDOBJ")
}
