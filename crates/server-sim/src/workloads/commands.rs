//! Random Redis commands get the same replies from the cluster as from an in-memory store without faults.
//!
//! There is one client. After a write with an unknown outcome, it continues in the next database.

use std::{fmt::Debug, future::pending, net::SocketAddr, sync::Arc, thread::sleep};

use anyhow::Result;
use coracle::level::MemoryKv;
use coracle_commands::{Command, Generator, REDIS_7_0, Rule, families};
use parking_lot::Mutex;
use tokio::net::TcpListener;

use super::{Client, Workload};
use crate::{
    clients::{ADMIN, Clients, Failure, Outcome, Redis, Reply, eventually},
    node::redis_address,
    os::CLIENTS,
    shape::{millis, pick, up_to},
    trace::{count, note, violation},
};

const DATABASES: u8 = 16;
const PIPELINE_LEN: usize = 10;
/// These commands read a key's value, whatever its type is.
const READS: [(&str, Rule); 7] = [
    ("GET @", Rule::Equal),
    ("HGETALL @", Rule::Equal),
    ("LRANGE @ 0 -1", Rule::Equal),
    // A script pops a random member and adds it again, which changes a small set's order.
    ("SMEMBERS @", Rule::Unordered),
    ("ZRANGE @ 0 -1 WITHSCORES", Rule::Equal),
    ("PTTL @", Rule::Time),
    ("XINFO STREAM @ FULL COUNT 0", Rule::Time),
];

/// The last database whose content is known. The other workloads use database 0.
pub(super) struct Commands(Mutex<u8>);

/// Commands that take effect together: a single one, a script or a transaction.
type Unit = Vec<Command>;

impl Commands {
    /// Starts the in-memory store, on the clients' host.
    pub(super) fn start(clients: &Clients) -> Result<Commands> {
        let listener = clients.runtime.block_on(TcpListener::bind(SocketAddr::from(redis_address(CLIENTS))))?;
        let _runtime = clients.runtime.enter();
        tokio::spawn(coracle_redis::serve(listener, Arc::new(MemoryKv::new()), Default::default(), pending()));
        Ok(Commands(Mutex::new(1)))
    }
}

impl Workload for Commands {
    fn clients(&self) -> usize {
        1
    }

    fn run(&self, client: &mut Client) {
        let families = [families(REDIS_7_0), families(include_str!("commands.txt"))].concat();
        let mut generator = Generator::new(client.rng.u64(..), &families);
        let database = &mut *self.0.lock();
        while client.think(2) && *database < DATABASES {
            let Ok(mut pair) = connect(client, *database) else { continue };
            if client.shape().has_etcd && client.rng.u8(..8) == 0 {
                match pair[0].call(&["FLUSHALL"]) {
                    Ok(Reply::Error(_)) => count("flushes refused"),
                    Ok(reply) => violation(format_args!("FLUSHALL beside etcd clients returned {reply:?}")),
                    Err(_) => continue,
                }
            }
            let units: Vec<Unit> = (0..PIPELINE_LEN).map(|_| unit(client, &mut generator, *database)).collect();
            if compare(client, &mut pair, &units).is_err() {
                count("databases left after an unknown outcome");
                *database += 1;
            }
        }
    }

    fn check(&self, client: &mut Client) {
        let Some(database) = Some(*self.0.lock()).filter(|database| *database < DATABASES) else { return };
        count("databases compared");
        eventually("a database is read", || {
            let mut pair = connect(client, database)?;
            let Reply::List(keys) = pair[1].call(&["KEYS", "*"])? else { violation("KEYS did not return a list") };
            let mut units = vec![vec![Command::new(&["KEYS", "*"], Rule::Equal)]];
            for key in keys {
                let Reply::Text(key) = key else { violation("key is not a string") };
                let read = |(words, rule): (&str, Rule)| Command {
                    words: words.split(' ').map(|word| word.replace('@', &key)).collect(),
                    rule,
                };
                units.push(vec![Command::script(READS.map(read).into(), "2")]);
            }
            Ok(compare(client, &mut pair, &units)?)
        });
    }
}

/// Returns connections to a node and to the in-memory store.
fn connect(client: &mut Client, database: u8) -> Outcome<[Redis; 2]> {
    let host = client.redis_host();
    let mut pair = [Redis::connect(&client.clients, ADMIN, host)?, Redis::open(&client.clients, CLIENTS)?];
    pair.iter_mut().try_for_each(|redis| redis.call(&["SELECT", &database.to_string()]).map(drop))?;
    Ok(pair)
}

fn unit(client: &mut Client, generator: &mut Generator, database: u8) -> Unit {
    let mut commands = Vec::new();
    let len = pick(&mut client.rng, &[1, 1, 1, 2, 5]);
    while commands.len() < len {
        let mut command = generator.command();
        let has = |words: &[&str]| command.words.iter().any(|word| words.contains(&&*word.to_uppercase()));
        // A wall clock that jumps changes the order of absolute and relative deadlines.
        let is_absolute = has(&["EXAT", "PXAT", "EXPIREAT", "PEXPIREAT", "HEXPIREAT", "HPEXPIREAT"]);
        if !has(&["SELECT", "MOVE", "DB"]) && (!is_absolute || client.shape().has_exact_clocks()) {
            command.words.iter_mut().for_each(|word| *word = word.replace('@', &database.to_string()));
            commands.push(command);
        }
    }
    match (len, client.rng.bool()) {
        (1, _) => commands,
        (_, true) => vec![Command::script(commands, pick(&mut client.rng, &["2", "3"]))],
        (_, false) => {
            let rule = Rule::Each(commands.iter().map(|command| command.rule.clone()).collect());
            [vec![Command::new(&["MULTI"], Rule::Equal)], commands, vec![Command::new(&["EXEC"], rule)]].concat()
        }
    }
}

/// Runs a pipeline on a node, and repeats what took effect on the in-memory store. Fails if that is not known.
fn compare(client: &mut Client, [node, memory]: &mut [Redis; 2], units: &[Unit]) -> Outcome<()> {
    let pause_max = millis(pick(&mut client.rng, &[0, 10]));
    let mut compared = Vec::new();
    let words = |unit: &Unit| unit.iter().map(|command| command.words.clone()).collect::<Vec<_>>();
    for unit in units {
        node.send(&words(unit));
        sleep(up_to(&mut client.rng, pause_max));
    }
    for unit in units {
        let replies: Vec<_> = unit.iter().map(|_| node.receive()).collect();
        unit.iter().zip(&replies).for_each(|(command, reply)| note(format_args!("{command}-> {}", brief(reply))));
        if !matches!((&replies[..], replies.last()), ([_] | [Ok(_), ..], Some(Err(Failure::Rejected(_))))) {
            compared.extend(unit.iter().zip(replies.into_iter().collect::<Outcome<Vec<_>>>()?));
            memory.send(&words(unit));
        }
    }
    for (command, actual) in compared {
        let expected = memory.receive();
        count("commands compared");
        if !expected.as_ref().is_ok_and(|expected| is_same(&command.rule, &actual, expected)) {
            violation(format_args!("{command}has returned {}, not {}", brief(&actual), brief(&expected)));
        }
    }
    Ok(())
}

/// Formats a reply without the filling of its long values.
fn brief(reply: &impl Debug) -> String {
    format!("{:.1000}", format!("{reply:?}").replace(&"l".repeat(100), ""))
}

fn is_same(rule: &Rule, actual: &Reply, expected: &Reply) -> bool {
    match (rule, actual, expected) {
        // The in-memory store rejects commands about the cluster, which a node answers.
        (Rule::Random, actual, expected) => !matches!(actual, Reply::Error(_)) || matches!(expected, Reply::Error(_)),
        // A negative time stands for a missing key or deadline.
        (Rule::Time, Reply::Int(0..), Reply::Int(0..)) => true,
        (Rule::Unordered, actual, expected) => sorted(actual) == sorted(expected),
        (_, Reply::List(actual), Reply::List(expected)) if actual.len() == expected.len() => {
            let rule_at = |at: usize| if let Rule::Each(rules) = rule { &rules[at] } else { rule };
            actual
                .iter()
                .zip(expected)
                .enumerate()
                .all(|(at, (actual, expected))| is_same(rule_at(at), actual, expected))
        }
        _ => actual == expected,
    }
}

fn sorted(reply: &Reply) -> Reply {
    let Reply::List(items) = reply else { return reply.clone() };
    let mut items: Vec<Reply> = items.iter().map(sorted).collect();
    items.sort();
    Reply::List(items)
}
