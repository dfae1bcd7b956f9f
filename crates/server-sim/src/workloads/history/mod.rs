//! One history across the native, etcd and Redis APIs is strictly serializable.
//!
//! All clients work on the same few keys: a family. A transaction stays within its family, so each family can be
//! checked by itself. The clients move on to a new one before the search for a serial order gets expensive.

mod etcd;
mod generator;
mod model;
mod native;
mod redis;
mod runs;
mod value;

use std::{
    collections::BTreeMap,
    thread::{self, sleep},
    time::Duration,
};

use anyhow::{Result, ensure};
use coracle_sim::linearizability::{History, Verdict, check};
use parking_lot::Mutex;

use self::{
    generator::{Family, Generator},
    model::{Command, Store, Transaction},
};
use super::{Client, Workload};
use crate::{
    clients::{Failure, Outcome, Redis, Reply, eventually},
    os,
    shape::{Shape, millis, pick, up_to},
    trace::{count, note, violation},
};

/// The number of transactions after which the clients leave a family. Background work must have time to start.
const TRANSACTIONS_MAX: usize = 300;
/// The same for transactions with an unknown outcome, each of which can double the search.
const UNKNOWN_MAX: usize = 3;
/// A crash can leave a dozen writes to one key with an unknown outcome, which have too many orders to try.
const STEPS_MAX: u64 = 200_000;
const CHECKED: &str = "histories checked";
const UNCHECKED: &str = "histories with too many orders to check";

/// Fails if the search has given up on more than a few histories, and on more than a tenth of them.
pub(crate) fn check_verdicts(counts: &BTreeMap<String, u64>) -> Result<()> {
    let [checked, unchecked] = [CHECKED, UNCHECKED].map(|name| counts.get(name).copied().unwrap_or(0));
    ensure!(unchecked <= 3.max(checked / 9), "{unchecked} {UNCHECKED}, and only {checked} {CHECKED}");
    Ok(())
}

#[derive(Default)]
pub(super) struct Transactions(Mutex<Vec<Record>>);

struct Record {
    family: Family,
    history: History<Transaction, Vec<Reply>>,
    len: usize,
    unknown: usize,
}

/// A transaction that was sent.
struct Finished {
    commands: Vec<Command>,
    watched: Option<(Command, Reply)>,
    outcome: Outcome<Vec<Reply>>,
    began: Duration,
    ended: Duration,
}

impl Finished {
    fn since(began: Duration, commands: Vec<Command>, outcome: Outcome<Vec<Reply>>) -> Finished {
        Finished { commands, watched: None, outcome, began, ended: os::now() }
    }

    /// Returns an `IF` command for a string that the transaction has read.
    fn condition(&self) -> Option<Command> {
        self.commands.iter().zip(self.outcome.as_ref().ok()?).find_map(|read| match read {
            (command, Reply::Text(value)) if command[0] == "GET" => {
                Some(vec!["IF".to_owned(), command[1].clone(), value.clone()])
            }
            _ => None,
        })
    }
}

impl Workload for Transactions {
    fn clients(&self) -> usize {
        6
    }

    fn run(&self, client: &mut Client) {
        let mut condition = None;
        while client.think(1) {
            let family = self.current_family(client);
            let generator = &mut Generator::new(family, client.is_in_burst, client.rng.fork());
            let finished = match client.rng.u8(..40) {
                0 if family.number > 1 && client.shape().may_be_full() => {
                    self.make_room(client, family.number - 2);
                    continue;
                }
                1 => self.race(client, generator),
                2 | 3 => {
                    let pause = up_to(&mut client.rng, client.clients.shape.think_time * 3);
                    watched(client, generator, || sleep(pause))
                }
                4..=6 => vec![store(client, generator, None)],
                7..=20 if generator.has_strings() => vec![store(client, generator, condition.take())],
                7..=10 if generator.has_lists() => vec![blocking_pop(client, generator)],
                _ => send(client, generator.pipeline()),
            };
            condition = finished.iter().find_map(Finished::condition).or(condition);
            self.record(client.shape(), family, finished);
        }
    }

    /// Reads all families once more, and sends a write to each API on each node.
    fn check(&self, client: &mut Client) {
        let families: Vec<Family> = self.0.lock().iter().map(|record| record.family).collect();
        for &family in &families {
            self.succeed(client, family, |client, it| send(client, vec![it.everything()]));
        }
        for host in 1..=client.shape().nodes {
            client.move_to(Some(host));
            let family = add_family(&mut self.0.lock(), client);
            self.succeed(client, family, |client, it| send(client, vec![it.transaction("RPUSH @list/0 e0")]));
            for is_etcd in [false, client.shape().has_etcd] {
                self.succeed(client, family, |client, it| {
                    vec![send_to_store(client, it.transaction("SET @string/0 v#"), is_etcd)]
                });
            }
        }
        client.move_to(None);
        let verdicts: Vec<_> = self.0.lock().iter().map(Record::check_order).collect();
        // The families that were added just now are too short to count.
        verdicts.into_iter().take(families.len()).for_each(count);
    }
}

fn add_family(records: &mut Vec<Record>, client: &mut Client) -> Family {
    let family = Family::new(records.len(), &client.clients.shape, &mut client.rng);
    note(format_args!("{family:?}"));
    records.push(Record { family, history: History::new(), len: 0, unknown: 0 });
    family
}

impl Transactions {
    fn current_family(&self, client: &mut Client) -> Family {
        let records = &mut *self.0.lock();
        let current = records.last().filter(|it| it.len < TRANSACTIONS_MAX && it.unknown < UNKNOWN_MAX);
        current.map(|record| record.family).unwrap_or_else(|| add_family(records, client))
    }

    /// Deletes an earlier family, so that the families do not fill the store for good.
    fn make_room(&self, client: &mut Client, number: usize) {
        let family = self.0.lock()[number].family;
        let clear = send_to_store(client, vec![vec!["CLEAR".to_owned(), family.prefix()]], false);
        self.record(client.shape(), family, vec![clear]);
    }

    fn succeed(
        &self,
        client: &mut Client,
        family: Family,
        send: impl Fn(&mut Client, &mut Generator) -> Vec<Finished>,
    ) {
        eventually(&format!("a request succeeds at node {:?}", client.host), || {
            let generator = &mut Generator::new(family, false, client.rng.fork());
            let finished = send(client, generator);
            let outcome = finished.first().map(|it| it.outcome.clone());
            self.record(client.shape(), family, finished);
            Ok(outcome.unwrap_or(Err(Failure::Rejected("no connection".to_owned())))?)
        });
    }

    /// Sends `EXEC` while a write to its watched key is in flight through the native API.
    fn race(&self, client: &mut Client, generator: &mut Generator) -> Vec<Finished> {
        // Its read of a key that `EXEC` writes shows which of the two came first.
        let write = if generator.has_strings() { "SET K $, GET @number" } else { "DEL K, GET @number" };
        let write = generator.transaction(write);
        let family = generator.family;
        let mut rival = Client::new(client.clients.clone(), client.number, client.rng.fork(), client.pace.clone());
        let lead = up_to(&mut client.rng, millis(1) + rival.shape().link_delay_max * 3);
        // This opens its connection and session.
        rival.native(async |db| db.del("rival").await).ok();
        thread::scope(|scope| {
            watched(client, generator, || {
                scope.spawn(move || {
                    let finished = send_to_store(&mut rival, write, false);
                    self.record(rival.shape(), family, vec![finished]);
                });
                sleep(lead);
            })
        })
    }

    /// Records the transactions of one pipeline, except those that certainly have had no effect.
    fn record(&self, shape: &Shape, family: Family, mut finished: Vec<Finished>) {
        for Finished { commands, watched, outcome, began, ended } in &finished {
            let commands: Vec<String> = commands.iter().map(|command| command.join(" ").replace('\0', "\\0")).collect();
            let watched = watched.as_ref().map(|watched| format!(" while {watched:?}")).unwrap_or_default();
            note(format_args!("{began:.6?} to {ended:.6?}: {}{watched}: {outcome:?}", commands.join(", ")));
        }
        let is_gap = |it: &Finished| {
            !model::is_read(&it.commands)
                && matches!(&it.outcome, Err(Failure::Rejected(why)) if why.starts_with("CLUSTERDOWN"))
        };
        if finished.iter().skip_while(|it| !is_gap(it)).any(|it| it.outcome.is_ok()) {
            violation("a pipeline has continued after a failed write");
        }
        finished.retain(|it| match &it.outcome {
            Err(Failure::Unknown(_)) => !model::is_read(&it.commands),
            outcome => outcome.is_ok(),
        });
        let record = &mut self.0.lock()[family.number];
        let end = record.len + finished.len();
        let mut after = None;
        for Finished { commands, watched, outcome, began, ended } in finished {
            count(if outcome.is_ok() { "transactions completed" } else { "transactions with an unknown outcome" });
            record.len += 1;
            record.unknown += usize::from(outcome.is_err());
            // An unknown outcome may be a lack of space, which does not stop a pipeline.
            let number = (record.len < end && (outcome.is_ok() || !shape.may_be_full())).then_some(record.len as u64);
            let call = record.history.invoke(began.as_nanos() as u64, Transaction { commands, watched, after, number });
            if let Ok(replies) = outcome {
                record.history.answer(call, ended.as_nanos() as u64, replies).expect("a new call");
            }
            after = number;
        }
    }
}

impl Record {
    /// Returns the name under which the verdict is counted.
    fn check_order(&self) -> &'static str {
        let Family { number, has_short_ttls, .. } = self.family;
        match check(&Store { has_short_ttls }, &self.history, STEPS_MAX) {
            Verdict::Linearizable => CHECKED,
            Verdict::Unknown { .. } => UNCHECKED,
            Verdict::NotLinearizable(obstacle) => {
                let stuck = self.history.call(obstacle.stuck);
                violation(format_args!(
                    "family {number} has no serial order: {stuck:?} does not fit {:?}",
                    obstacle.state
                ))
            }
        }
    }
}

/// Sends a transaction through the native or the etcd API.
fn store(client: &mut Client, generator: &mut Generator, condition: Option<Command>) -> Finished {
    let is_etcd = client.shape().has_etcd && client.rng.bool();
    let mut commands = generator.store(is_etcd);
    let has_lease = ["GRANT", "ATTACH", "REVOKE", "LEASED"].contains(&&*commands[0][0]);
    if let Some(condition) = condition.filter(|it| !has_lease && it[1].starts_with(&generator.family.prefix())) {
        commands.insert(0, condition);
    }
    send_to_store(client, commands, is_etcd)
}

fn send_to_store(client: &mut Client, commands: Vec<Command>, is_etcd: bool) -> Finished {
    let began = os::now();
    let is_optimistic = client.rng.bool();
    let outcome = match is_etcd {
        true => client.etcd(|etcd| etcd::run(etcd, &commands)),
        false => client.native(async |db| native::run(db, &commands, is_optimistic).await),
    };
    Finished::since(began, commands, outcome)
}

/// Sends transactions to a Redis port in one write. The client sometimes reads the replies late, or disconnects.
fn send(client: &mut Client, transactions: Vec<Vec<Command>>) -> Vec<Finished> {
    let wrapped: Vec<_> = transactions.iter().map(|commands| redis::wrapped(commands, client.rng.bool())).collect();
    let stalls = client.rng.u8(..60) == 0;
    let leaves = client.rng.u8(..150) == 0;
    let pause = up_to(&mut client.rng, millis(200));
    let exchange = |redis: &mut Redis| {
        let began = os::now();
        redis.send(&wrapped.concat());
        if leaves {
            redis.set_timeout(pause / 20);
        } else if stalls {
            sleep(pause);
        }
        let finish = |(commands, sent): (Vec<Command>, &Vec<Command>)| {
            let outcome = super::allowed(redis::receive(redis, &commands, sent.len()));
            Finished::since(began, commands, outcome)
        };
        Ok(transactions.into_iter().zip(&wrapped).map(finish).collect())
    };
    let finished: Vec<Finished> = client.redis(exchange).unwrap_or_default();
    if leaves || finished.iter().any(|it| it.outcome.is_err()) {
        client.move_to(client.host);
    }
    finished
}

/// Runs a transaction on the condition that a key is unchanged.
fn watched(client: &mut Client, generator: &mut Generator, before_exec: impl FnOnce()) -> Vec<Finished> {
    let read = generator.watched_read();
    let commands = [generator.redis(), generator.transaction("INCR @number")].concat();
    let exchange = |redis: &mut Redis| {
        redis.call(&["WATCH", &read[1]])?;
        let reply = redis::normalized(&read, redis.call(&read)?);
        let wrapped = redis::wrapped(&commands, false);
        before_exec();
        let began = os::now();
        redis.send(&wrapped);
        let outcome = super::allowed(redis::receive(redis, &commands, wrapped.len()));
        if outcome == Ok(vec![Reply::Nil]) {
            count("transactions aborted");
            return Ok(Vec::new());
        }
        Ok(vec![Finished { watched: Some((read, reply)), ..Finished::since(began, commands, outcome) }])
    };
    let finished = client.redis(exchange).unwrap_or_default();
    if finished.iter().any(|it| it.outcome.is_err()) {
        client.move_to(client.host);
    }
    finished
}

/// Waits for a list element. A pop that times out has had no effect.
fn blocking_pop(client: &mut Client, generator: &mut Generator) -> Finished {
    const POPS: [&str; 3] =
        ["BLPOP K 0.3, LPOP K", "BRPOP K 0.1, RPOP K", "BLMOVE K L LEFT RIGHT 0.3, LMOVE K L LEFT RIGHT"];
    let mut meaning = generator.transaction(pick(&mut client.rng, &POPS));
    let sent = meaning.remove(0);
    let began = os::now();
    let outcome = client.redis(|redis| redis.call(&sent)).and_then(|reply| match redis::normalized(&sent, reply) {
        Reply::Nil => Err(Failure::Rejected("timed out".to_owned())),
        Reply::List(mut key_and_element) => Ok(key_and_element.split_off(1)),
        element => Ok(vec![element]),
    });
    Finished::since(began, meaning, outcome)
}
