//! Random commands give the same replies, keyspace events and data as on a real Redis 7.0 server.
//!
//! Each round has a seed of its own, and starts with empty databases. `CORACLE_TEST_FACTOR` multiplies the number of
//! rounds, and `CORACLE_SEED` sets the first seed.
#![cfg(unix)]

mod value;

use std::{
    collections::BTreeMap,
    env,
    net::{SocketAddr, TcpStream},
    os::unix::net::UnixStream,
    sync::Arc,
};

use coracle_commands::{Command, Generator, REDIS_7_0, Rule, families};
use coracle_level::MemoryKv;
use coracle_test_scope::{has_redis_7_0, quick_or_full, require};

use self::value::{Connection, Value, normalize};
use crate::{
    common::{DEADLINE, RedisServer, start},
    hashes::start_follower,
};

/// Number of steps in a round. A step is a command, a pipeline, a transaction or a script.
const STEPS: usize = 200;
/// The databases that the commands use.
const DATABASES: [&str; 3] = ["0", "1", "15"];
/// Causes an event that follows all others. A published message could overtake them.
const MARK: &str = "redis.call('select', 14) redis.call('set', 'mark', '')";

/// A reply or an event that differs.
struct Difference {
    command: Command,
    text: String,
}

/// Connections to Coracle and to Redis, which receive the same commands.
struct Pair {
    clients: [Connection; 2],
    subscribers: [Connection; 2],
    /// The commands since the databases were empty.
    log: Vec<Command>,
    uses_watch: bool,
}

impl Pair {
    fn connect(coracle: SocketAddr, redis: &str, uses_watch: bool) -> Pair {
        let connect = || {
            let (ours, theirs) = (TcpStream::connect(coracle).unwrap(), UnixStream::connect(redis).unwrap());
            ours.set_nodelay(true).and(ours.set_read_timeout(Some(DEADLINE))).unwrap();
            theirs.set_read_timeout(Some(DEADLINE)).unwrap();
            [Connection::new(ours), Connection::new(theirs)]
        };
        let mut pair = Pair { clients: connect(), subscribers: connect(), log: Vec::new(), uses_watch };
        for words in [&["CONFIG", "SET", "notify-keyspace-events", "EA"][..], &["FLUSHALL"]] {
            assert!(pair.ask(words, Rule::Equal).is_ok(), "{words:?} failed");
        }
        for subscriber in &mut pair.subscribers {
            subscriber.send(&[Command::new(&["PSUBSCRIBE", "__keyevent@*"], Rule::Equal)]);
            subscriber.read();
        }
        pair
    }

    /// Sends commands in one write, and compares the replies. Returns the last one.
    fn run(&mut self, commands: Vec<Command>) -> Result<Value, Difference> {
        self.clients.iter_mut().for_each(|client| client.send(&commands));
        let mut last = Value::Bulk(Vec::new());
        for command in commands {
            let [mut ours, mut theirs] = self.clients.each_mut().map(Connection::read);
            self.log.push(command.clone());
            let is_script = command.words[0].eq_ignore_ascii_case("EVAL");
            normalize(&command.rule, is_script, &mut ours, &mut theirs);
            compare("reply", &command, &ours, &theirs)?;
            last = theirs;
        }
        Ok(last)
    }

    fn ask(&mut self, words: &[&str], rule: Rule) -> Result<Value, Difference> {
        self.run(vec![Command::new(words, rule)])
    }

    /// Runs one to six random commands in a random way.
    fn step(&mut self, generator: &mut Generator) -> Result<(), Difference> {
        let way = generator.rng.u8(..10);
        let count = if way < 5 { 1 } else { generator.rng.usize(1..=6) };
        let mut commands: Vec<Command> = (0..count).map(|_| generator.command()).collect();
        let plain = |words: &[&str]| Command::new(words, Rule::Equal);
        let rules = |commands: &[Command]| Rule::Each(commands.iter().map(|command| command.rule.clone()).collect());
        match way {
            0 => {
                commands[0].words.splice(..0, plain(&["EVAL", "return redis.call(unpack(ARGV))", "0"]).words);
            }
            1..7 => {}
            7 | 8 => {
                // A watched key shows whether the first command counts as a change.
                let first = if way == 7 { 0 } else { 1 };
                commands.push(Command::new(&["EXEC"], rules(&commands[first..])));
                commands.insert(first, plain(&["MULTI"]));
                // Unlike in Redis, a change to a stream's groups or last ID counts too, as does a failed `BITFIELD`
                // that extends its string. `PFCOUNT` never does.
                let name = commands[0].words[0].to_uppercase();
                let may_fail = name == "BITFIELD" && commands[0].words.iter().any(|word| word == "FAIL");
                if way == 8 && self.uses_watch && !name.starts_with('X') && name != "PFCOUNT" && !may_fail {
                    let key = commands[0].words.iter().find(|word| word.ends_with("-1") && word.len() > 4).cloned();
                    commands.insert(0, plain(&["WATCH", &key.unwrap_or_else(|| generator.value("any"))]));
                }
            }
            _ => {
                let protocol = if generator.rng.bool() { "2" } else { "3" };
                commands = vec![Command::script(commands, protocol)];
            }
        }
        self.run(commands)?;
        self.compare_events()
    }

    /// Compares the keyspace events since the last call.
    fn compare_events(&mut self) -> Result<(), Difference> {
        for client in &mut self.clients {
            client.send(&[Command::new(&["EVAL", MARK, "0"], Rule::Equal)]);
            client.read();
        }
        let [ours, theirs] = self.subscribers.each_mut().map(|subscriber| {
            let mut events = Vec::new();
            while let [_, _, channel, key] = subscriber.read().items()
                && !key.is("mark")
            {
                events.push(Value::Line(format!("{} {:?}", channel.text().replace("__keyevent", ""), key.text())));
            }
            Value::Items('*', events)
        });
        compare("events", self.log.last().unwrap(), &ours, &theirs)
    }

    /// Compares the type, the value and the deadline of every key.
    fn compare_data(&mut self) -> Result<(), Difference> {
        for database in DATABASES {
            self.ask(&["SELECT", database], Rule::Equal)?;
            self.ask(&["DBSIZE"], Rule::Equal)?;
            for key in self.ask(&["KEYS", "*"], Rule::Unordered)?.items().iter().map(Value::text) {
                self.ask(&["EXPIRETIME", &key], Rule::Time)?;
                match &*self.ask(&["TYPE", &key], Rule::Equal)?.text() {
                    // A HyperLogLog has several equivalent encodings.
                    "string" if key.starts_with("sketch") => self.ask(&["PFCOUNT", &key], Rule::Equal),
                    "string" => self.ask(&["GET", &key], Rule::Equal),
                    "hash" => self.ask(&["HGETALL", &key], Rule::Pairs),
                    "list" => self.ask(&["LRANGE", &key, "0", "-1"], Rule::Equal),
                    "set" => self.ask(&["SMEMBERS", &key], Rule::Unordered),
                    "zset" => self.ask(&["ZRANGE", &key, "0", "-1", "WITHSCORES"], Rule::Equal),
                    _ => self.ask(&["XINFO", "STREAM", &key, "FULL", "COUNT", "0"], Rule::Time),
                }?;
            }
        }
        Ok(())
    }

    fn round(&mut self, mut generator: Generator) -> Result<(), Difference> {
        let hello = Command::new(&["HELLO", if generator.rng.bool() { "2" } else { "3" }], Rule::Equal);
        for client in &mut self.clients {
            client.send(std::slice::from_ref(&hello));
            client.read();
        }
        self.log = vec![hello];
        (0..STEPS).try_for_each(|_| self.step(&mut generator))?;
        self.compare_data()
    }
}

fn compare(what: &str, command: &Command, ours: &Value, theirs: &Value) -> Result<(), Difference> {
    if ours == theirs {
        return Ok(());
    }
    let (path, ours, theirs) = ours.difference(theirs);
    let (ours, theirs) = (ours.to_string(), theirs.to_string());
    let text = format!("different {what} at {path:?}\n  Coracle: {ours:.600}\n  Redis:   {theirs:.600}");
    Err(Difference { command: command.clone(), text })
}

fn variable(name: &str, default: u64) -> u64 {
    env::var(name).map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{name} is not a number: {text}")))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_commands_behave_as_on_redis() {
    require!(has_redis_7_0());
    let redis = RedisServer::start();
    let mut control = redis.connect().await;
    // Redis checks the timeouts of blocking commands at this frequency.
    control.ask("CONFIG SET hz 500").await;
    let socket = control.ask("CONFIG GET unixsocket").await.split('"').nth(3).unwrap().to_owned();
    let with_sweeper = start(Arc::new(MemoryKv::new())).await;
    let without_sweeper = start_follower(Arc::new(MemoryKv::new())).await;

    let (families, first) = (families(REDIS_7_0), variable("CORACLE_SEED", 0));
    let rounds = quick_or_full(2, 2 * families.len() as u64) * variable("CORACLE_TEST_FACTOR", 1);
    // The shortest failed round for each command.
    let mut failures = BTreeMap::<String, (usize, String)>::new();
    for seed in (0..rounds).map(|round| first.wrapping_add(round)) {
        // The sweeper aborts a `WATCH` at random moments after a large removal or rename, so the two take turns.
        let uses_watch = (seed / families.len() as u64).is_multiple_of(2);
        let mut pair = Pair::connect(if uses_watch { without_sweeper } else { with_sweeper }, &socket, uses_watch);
        let Err(Difference { command, text }) = pair.round(Generator::new(seed, &families)) else { continue };
        let commands: String = pair.log.iter().map(|command| format!("  {command}\n")).collect();
        let failure = (pair.log.len(), format!("== CORACLE_SEED={seed}\n{commands}{text}\n"));
        let shortest = failures.entry(command.words[0].to_uppercase()).or_insert_with(|| failure.clone());
        *shortest = failure.min(shortest.clone());
    }
    assert!(failures.is_empty(), "{}", failures.into_values().map(|(_, text)| text).collect::<Vec<_>>().join("\n"));
}
