//! One history across the native, etcd and Redis APIs is strictly serializable.
//!
//! All clients work on the same nine keys: a family. A transaction stays within its family, so each family can be
//! checked by itself. The clients move on to a new one before the search for a serial order gets expensive.

mod generator;
mod model;
mod requests;

use std::{
    collections::BTreeMap,
    thread::{self, sleep},
    time::Duration,
};

use coracle_sim::linearizability::{History, Verdict, check};
use parking_lot::Mutex;

use self::{
    generator::{EVERYTHING, Generator, STRINGS, prefix},
    model::{Command, Store, Transaction},
};
use super::{Client, Workload};
use crate::{
    clients::{Failure, Outcome, Redis, Reply, eventually},
    os,
    shape::{Shape, millis, pick, up_to},
    trace::{count, note, violation},
};

/// The number of transactions after which the clients leave a family.
const TRANSACTIONS_MAX: usize = 120;
/// The same for transactions with an unknown outcome, each of which can double the search.
const UNKNOWN_MAX: usize = 3;
const STEPS_MAX: u64 = 20_000_000;

#[derive(Default)]
pub(super) struct Transactions(Mutex<Record>);

#[derive(Default)]
struct Record {
    histories: BTreeMap<usize, History<Transaction, Vec<Reply>>>,
    family: usize,
    last_number: u64,
}

/// A transaction's commands, and its outcome with the time at which that was known.
type Finished = (Vec<Command>, Outcome<Vec<Reply>>, Duration);

impl Workload for Transactions {
    fn clients(&self) -> usize {
        6
    }

    fn run(&self, client: &mut Client) {
        let mut seen = None;
        while client.think(1) {
            let mut generator = Generator { family: self.family(), rng: client.rng.fork() };
            let mut began = os::now();
            let finished = match client.rng.u8(..12) {
                0..=2 => vec![strings(client, &mut generator, seen.take())],
                3 => blocking_pop(client, &mut generator),
                4 if client.rng.bool() => {
                    let pause = up_to(&mut client.rng, client.clients.shape.think_time * 3);
                    watched(client, &mut generator, &mut began, || sleep(pause))
                }
                4 => self.race(client, &mut generator, &mut began),
                _ => pipeline(client, &mut generator),
            };
            let reads = finished.iter().filter_map(|(commands, outcome, _)| Some((commands, outcome.as_ref().ok()?)));
            let read = reads.flat_map(|(commands, replies)| commands.iter().zip(replies)).find_map(|read| match read {
                (command, Reply::Text(value)) if command[0] == "GET" => Some((command[1].clone(), value.clone())),
                _ => None,
            });
            seen = read.or(seen);
            self.record(client.shape(), generator.family, began, finished);
        }
    }

    /// Reads all families once more, and sends a write to each API on each node.
    fn check(&self, client: &mut Client) {
        let (last, nodes, has_etcd) = (self.0.lock().family, client.shape().nodes, client.shape().has_etcd);
        let mut succeed = |family, host, request: &dyn Fn(&mut Client, &mut Generator) -> Vec<Finished>| {
            client.move_to(host);
            eventually(&format!("a request succeeds at node {host:?}"), || {
                let (began, mut generator) = (os::now(), Generator { family, rng: client.rng.fork() });
                let finished = request(client, &mut generator);
                let outcome = finished.first().map(|(_, outcome, _)| outcome.clone());
                self.record(client.shape(), family, began, finished);
                Ok(outcome.unwrap_or(Err(Failure::Rejected("no connection".to_owned())))?)
            });
        };
        for family in 0..=last {
            succeed(family, None, &|client, it| {
                send(client, vec![EVERYTHING.split(',').map(|read| it.command(read)).collect()])
            });
        }
        for host in 1..=nodes {
            let family = last + usize::from(host);
            succeed(family, Some(host), &|client, it| send(client, vec![vec![it.command("RPUSH @l $")]]));
            for is_etcd in [false, has_etcd] {
                succeed(family, Some(host), &|client, it| {
                    vec![send_strings(client, vec![it.command("SET @a $")], is_etcd)]
                });
            }
        }
        client.move_to(None);
        self.check_order();
    }
}

impl Transactions {
    fn family(&self) -> usize {
        let record = &mut *self.0.lock();
        let calls = || record.histories.get(&record.family).into_iter().flat_map(History::calls);
        let unknown = calls().filter(|(_, call)| call.answer.is_none()).count();
        record.family += usize::from(calls().count() >= TRANSACTIONS_MAX || unknown >= UNKNOWN_MAX);
        record.family
    }

    /// Sends `EXEC` while a write to its watched key is in flight through the native API.
    fn race(&self, client: &mut Client, generator: &mut Generator, began: &mut Duration) -> Vec<Finished> {
        // Its read of a key that `EXEC` writes shows which of the two came first.
        let write = ["SET @a $", "GET @b"].map(|pattern| generator.command(pattern)).into();
        let (family, clients) = (generator.family, client.clients.clone());
        let mut rival = Client::new(clients.clone(), client.number, client.rng.fork(), client.pace.clone());
        let lead = up_to(&mut client.rng, millis(1) + clients.shape.link_delay_max * 3);
        // This opens its connection and session.
        rival.native(async |db| db.del("rival").await).ok();
        thread::scope(|scope| {
            watched(client, generator, began, || {
                scope.spawn(move || {
                    let began = os::now();
                    self.record(&clients.shape, family, began, vec![send_strings(&mut rival, write, false)]);
                });
                sleep(lead);
            })
        })
    }

    /// Records the transactions of one pipeline, except those that certainly have had no effect.
    fn record(&self, shape: &Shape, family: usize, began: Duration, mut finished: Vec<Finished>) {
        for (commands, outcome, ended) in &finished {
            let commands: Vec<String> = commands.iter().map(|command| command.join(" ")).collect();
            note(format_args!("{began:.6?} to {ended:.6?}: {}: {outcome:?}", commands.join(", ")));
        }
        let is_gap = |(commands, outcome, _): &&Finished| {
            !model::is_read(commands)
                && matches!(outcome, Err(Failure::Rejected(why)) if why.starts_with("CLUSTERDOWN"))
        };
        if finished.iter().skip_while(|it| !is_gap(it)).any(|(_, outcome, _)| outcome.is_ok()) {
            violation("a pipeline has continued after a failed write");
        }
        finished.retain(|(commands, outcome, _)| match outcome {
            Err(Failure::Unknown(_)) => !model::is_read(commands),
            outcome => outcome.is_ok(),
        });
        let (record, len, mut after) = (&mut *self.0.lock(), finished.len(), None);
        for (at, (commands, outcome, ended)) in finished.into_iter().enumerate() {
            count(if outcome.is_ok() { "transactions completed" } else { "transactions with an unknown outcome" });
            record.last_number += 1;
            // An unknown outcome may be a lack of space, which does not stop a pipeline.
            let number = Some(record.last_number).filter(|_| at + 1 < len && (outcome.is_ok() || !shape.may_be_full()));
            let history = record.histories.entry(family).or_default();
            let call = history.invoke(began.as_nanos() as u64, Transaction { commands, after, number });
            if let Ok(replies) = outcome {
                history.answer(call, ended.as_nanos() as u64, replies).expect("a new call");
            }
            after = number;
        }
    }

    fn check_order(&self) {
        for (family, history) in &self.0.lock().histories {
            count("histories checked");
            match check(&Store, history, STEPS_MAX) {
                Verdict::Linearizable => {}
                verdict @ Verdict::Unknown { .. } => violation(format_args!("family {family}: {verdict}")),
                Verdict::NotLinearizable(obstacle) => {
                    let (stuck, state) = (history.call(obstacle.stuck), obstacle.state);
                    violation(format_args!("family {family} has no serial order: {stuck:?} does not fit {state:?}"));
                }
            }
        }
    }
}

/// Uses the string keys through the native or the etcd API. `seen` is a key and a value that it has had.
fn strings(client: &mut Client, generator: &mut Generator, seen: Option<(String, String)>) -> Finished {
    let (is_etcd, len) = (client.shape().has_etcd && client.rng.bool(), pick(&mut client.rng, &[1, 1, 3]));
    let mut commands = generator.commands(len, |rng| pick(rng, &STRINGS));
    if is_etcd {
        // etcd has no increment, and refuses two changes to one key.
        commands.iter_mut().filter(|it| it[0] == "INCR").for_each(|it| *it = generator.command("DEL @b"));
        commands.sort_by(|one, other| one[1].cmp(&other[1]));
        commands.dedup_by(|one, other| one[1] == other[1]);
    }
    if let Some((key, value)) = seen.filter(|(key, _)| key.starts_with(&prefix(generator.family))) {
        commands.insert(0, vec!["IF".to_owned(), key, value]);
    }
    send_strings(client, commands, is_etcd)
}

fn send_strings(client: &mut Client, commands: Vec<Command>, is_etcd: bool) -> Finished {
    let outcome = match is_etcd {
        true => client.etcd(|etcd| requests::etcd(etcd, &commands)),
        false => requests::native(client, &commands),
    };
    (commands, outcome, os::now())
}

fn pipeline(client: &mut Client, generator: &mut Generator) -> Vec<Finished> {
    let len = pick(&mut client.rng, &[1, 1, 2, 4]);
    send(client, generator.pipeline(len))
}

/// Sends transactions to a Redis port in one write. The client sometimes reads the replies late, or disconnects.
fn send(client: &mut Client, transactions: Vec<Vec<Command>>) -> Vec<Finished> {
    let wrapped: Vec<_> = transactions.iter().map(|commands| requests::wrapped(commands, client.rng.bool())).collect();
    let ([stalls, leaves], pause) = ([(); 2].map(|()| client.rng.u8(..60) == 0), up_to(&mut client.rng, millis(200)));
    let exchange = |redis: &mut Redis| {
        redis.send(&wrapped.concat());
        if leaves {
            redis.set_timeout(pause / 20);
        } else if stalls {
            sleep(pause);
        }
        let finish = |(commands, sent): (Vec<Command>, &Vec<Command>)| {
            let outcome = super::allowed(requests::receive(redis, &commands, sent.len()));
            (commands, outcome, os::now())
        };
        Ok(transactions.into_iter().zip(&wrapped).map(finish).collect())
    };
    let finished: Vec<Finished> = client.redis(exchange).unwrap_or_default();
    if leaves || finished.iter().any(|(_, outcome, _)| outcome.is_err()) {
        client.move_to(client.host);
    }
    finished
}

/// Runs a transaction on the condition that a key is unchanged. Sets `began` to the time of its `MULTI`.
fn watched(
    client: &mut Client,
    generator: &mut Generator,
    began: &mut Duration,
    before_exec: impl FnOnce(),
) -> Vec<Finished> {
    let (read, mut commands) = (generator.command("GET @a"), generator.redis());
    commands.retain(|command| !command[0].starts_with('X'));
    commands.extend([generator.command("SET @b $"), generator.command("INCR @n")]);
    let exchange = |redis: &mut Redis| {
        redis.call(&["WATCH", &read[1]])?;
        let Reply::Text(value) = requests::normalized(&read, redis.call(&read)?) else {
            return redis.call(&["UNWATCH"]).map(|_| Vec::new());
        };
        let wrapped = requests::wrapped(&commands, false);
        before_exec();
        *began = os::now();
        redis.send(&wrapped);
        let outcome = super::allowed(requests::receive(redis, &commands, wrapped.len()));
        if outcome == Ok(vec![Reply::Nil]) {
            count("transactions aborted");
            return Ok(Vec::new());
        }
        commands.insert(0, vec!["IF".to_owned(), read[1].clone(), value]);
        Ok(vec![(commands, outcome.map(|replies| [vec![Reply::Int(1)], replies].concat()), os::now())])
    };
    let finished = client.redis(exchange).unwrap_or_default();
    if finished.iter().any(|(_, outcome, _)| outcome.is_err()) {
        client.move_to(client.host);
    }
    finished
}

/// Waits for a list element. A pop that times out has had no effect.
fn blocking_pop(client: &mut Client, generator: &mut Generator) -> Vec<Finished> {
    let (sent, meaning) = pick(
        &mut client.rng,
        &[
            ("BLPOP @l 0.3", "LPOP @l"),
            ("BRPOP @m 0.1", "RPOP @m"),
            ("BLMOVE @l @m LEFT RIGHT 0.3", "LMOVE @l @m LEFT RIGHT"),
        ],
    );
    let (sent, meaning) = (generator.command(sent), generator.command(meaning));
    let outcome = client.redis(|redis| redis.call(&sent)).and_then(|reply| match requests::normalized(&sent, reply) {
        Reply::Nil => Err(Failure::Rejected("timed out".to_owned())),
        Reply::List(mut key_and_element) => Ok(key_and_element.split_off(1)),
        element => Ok(vec![element]),
    });
    vec![(vec![meaning], outcome, os::now())]
}
