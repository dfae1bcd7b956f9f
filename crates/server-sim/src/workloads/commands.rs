//! Every Redis command gets the same reply from the cluster as from a store in memory that has no faults.
//!
//! There is one client. After a write with an unknown outcome, it continues in the next database.

use std::{future::pending, net::SocketAddr, sync::Arc, thread::sleep};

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
/// Between them, these commands read everything under a key.
const READS: [&str; 6] =
    ["GET @", "HGETALL @", "LRANGE @ 0 -1", "SMEMBERS @", "ZRANGE @ 0 -1 WITHSCORES", "XRANGE @ - +"];

/// The last database whose content is known. The other workloads use database 0.
pub(super) struct Commands(Mutex<u8>);

/// Commands that take effect together: a single one, a script or a transaction.
type Unit = Vec<Command>;

impl Commands {
    /// Starts the store in memory, on the clients' host.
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
        let (mut generator, database) = (Generator::new(client.rng.u64(..), &families), &mut *self.0.lock());
        while client.think(2) && *database < DATABASES {
            let Ok(mut pair) = connect(client, *database) else { continue };
            let units: Vec<Unit> = (0..PIPELINE_LEN).map(|_| unit(client, &mut generator, *database)).collect();
            if compare(client, &mut pair, &units).is_err() {
                *database += 1;
            }
        }
    }

    fn check(&self, client: &mut Client) {
        let Some(database) = Some(*self.0.lock()).filter(|database| *database < DATABASES) else { return };
        eventually("a database is read", || {
            let mut pair = connect(client, database)?;
            let Reply::List(keys) = pair[1].call(&["KEYS", "*"])? else { violation("KEYS has returned no list") };
            let mut units = vec![vec![Command::new(&["KEYS", "*"], Rule::Equal)]];
            for key in keys {
                let Reply::Text(key) = key else { violation("a key is no string") };
                let read = |read: &'static str| read.split(' ').map(|word| word.replace('@', &key)).collect();
                let reads = READS.map(|words| Command { words: read(words), rule: Rule::Equal });
                units.push(vec![Command::script(reads.into(), "2")]);
            }
            Ok(compare(client, &mut pair, &units)?)
        });
    }
}

/// Returns connections to a node and to the store in memory.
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

/// Runs a pipeline on both servers. Fails if their data may differ from now on.
fn compare(client: &mut Client, [node, memory]: &mut [Redis; 2], units: &[Unit]) -> Outcome<()> {
    let pause_max = millis(pick(&mut client.rng, &[0, 10]));
    for unit in units {
        let commands: Vec<_> = unit.iter().map(|command| &command.words).collect();
        node.send(&commands);
        memory.send(&commands);
        sleep(up_to(&mut client.rng, pause_max));
    }
    for command in units.iter().flatten() {
        let (actual, expected) = (node.receive(), memory.receive());
        note(format_args!("{command}-> {:.200}", format!("{actual:?}")));
        match (actual, expected) {
            // The transaction has an invalid command.
            (Err(Failure::Rejected(actual)), Err(Failure::Rejected(expected))) if actual == expected => {}
            (Ok(actual), Ok(expected)) if is_same(&command.rule, &actual, &expected) => count("commands compared"),
            (Ok(actual), expected) => violation(format_args!("{command}has returned {actual:?}, not {expected:?}")),
            (Err(failure), _) => return Err(failure),
        }
    }
    Ok(())
}

fn is_same(rule: &Rule, actual: &Reply, expected: &Reply) -> bool {
    match (rule, actual, expected) {
        (Rule::Each(rules), Reply::List(actual), Reply::List(expected)) if actual.len() == expected.len() => {
            rules.iter().zip(actual).zip(expected).all(|((rule, actual), expected)| is_same(rule, actual, expected))
        }
        // Only a cluster can answer some commands.
        (Rule::Random | Rule::Time, Reply::Error(_), expected) => matches!(expected, Reply::Error(_)),
        (Rule::Random | Rule::Time, ..) => true,
        _ => actual == expected,
    }
}
