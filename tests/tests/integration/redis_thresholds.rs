//! Redis commands that a release accepts still work, with the same replies and data.
//!
//! The [cases] have sizes around the thresholds at which a command changes its method. `CORACLE_THRESHOLDS_FULL` adds
//! more sizes, and the cases with hundreds of megabytes.

mod cases;

use std::{
    collections::{BTreeMap, BTreeSet},
    env,
    hash::{DefaultHasher, Hash, Hasher},
    path::Path,
    time::Duration,
};

use coracle_tests::{
    cluster::Cluster,
    ports,
    release::{V0_1_3, V0_1_4},
    scope::{is_full_run, skip},
    wait::{eventually, wait_until},
};
use redis::{Commands, Connection, Value};

use self::cases::{Case, Expect};
use super::redis_clients::connect_with_timeout;

#[derive(Clone, Copy, Debug)]
struct Mode {
    has_history: bool,
    /// Whether the data exceeds the quota and its margin.
    is_full: bool,
    /// Whether the current version keeps the cluster format of 0.1.3.
    is_held: bool,
}

/// A hash of the replies and the remaining data, or the error.
type Outcome = Result<u64, String>;

fn digest(value: &Value, hasher: &mut DefaultHasher) {
    match value {
        Value::BulkString(bytes) => bytes.hash(hasher),
        Value::Array(items) => items.iter().for_each(|item| digest(item, hasher)),
        value => format!("{value:?}").hash(hasher),
    }
}

/// Hashes a key's contents. Releases order hashes and sets differently.
fn digest_key(connection: &mut Connection, key: &str, hasher: &mut DefaultHasher) {
    let kind: String = redis::cmd("TYPE").arg(key).query(connection).unwrap();
    (&kind, connection.ttl::<_, i64>(key).unwrap() > 0).hash(hasher);
    match &*kind {
        "hash" => connection.hgetall::<_, BTreeMap<String, String>>(key).unwrap().hash(hasher),
        "set" => connection.smembers::<_, BTreeSet<String>>(key).unwrap().hash(hasher),
        "list" => digest(&connection.lrange(key, 0, -1).unwrap(), hasher),
        "zset" => digest(&connection.zrange_withscores(key, 0, -1).unwrap(), hasher),
        "stream" => digest(&redis::cmd("XRANGE").arg(&[key, "-", "+"]).query(connection).unwrap(), hasher),
        _ => {}
    }
}

fn act(connection: &mut Connection, case: &Case) -> Outcome {
    let mut hasher = DefaultHasher::new();
    let reply = case.action.query(connection).and_then(Value::extract_error).map_err(|error| error.to_string())?;
    digest(&reply, &mut hasher);
    case.keys.iter().for_each(|key| digest_key(connection, key, &mut hasher));
    Ok(hasher.finish())
}

/// Runs cases on a new node of a release, or of the current version.
fn run(program: Option<&Path>, mode: Mode, cases: &[Case]) -> Vec<Outcome> {
    let mut address = String::new();
    let cluster = Cluster::configured(1, &[], |nodes| {
        address = format!("127.0.0.1:{}", ports::free());
        nodes[0].program = program.map(Path::to_owned);
        nodes[0].extra.extend(["--redis".to_owned(), address.clone()]);
        if mode.is_held {
            nodes[0].variables.push(("CORACLE_HOLD_FORMAT".to_owned(), V0_1_3.format.to_string()));
        }
    });
    let mut connection = eventually("the Redis port serves", || {
        let connected = connect_with_timeout(&address, Duration::from_secs(120));
        connected.and_then(|mut it| it.set("ready", "").map(|()| it)).map_err(|error| error.to_string())
    });
    if mode.has_history {
        cluster.cli(&["history", "enable"]).expect(0);
    }
    for case in cases {
        case.setup.iter().try_for_each(|command| command.exec(&mut connection)).expect(&case.name);
    }

    if mode.is_full {
        (0..6).for_each(|key| connection.set(key, vec![0_u8; 1 << 20]).unwrap());
        cluster.cli(&["quota", "set", "1MiB"]).expect(0);
        assert_eq!(connection.set::<_, _, ()>("more", "").unwrap_err().code(), Some("OOM"));
    }
    let outcomes = cases.iter().map(|case| act(&mut connection, case)).collect();
    if program.is_none() {
        wait_until("the sweeper has finished", || {
            cluster.cli(&["count", "--prefix", "!redis!tw"]).expect(0).stdout.trim() == "0"
        });
        cluster.cli(&["verify"]).expect(0);
    }
    outcomes
}

/// Returns a line for each case that fails unexpectedly, or differs from a release that accepts it.
fn compare(mode: Mode, cases: &[Case]) -> Vec<String> {
    let mut failures = Vec::new();
    let current = run(None, mode, cases);
    for (case, outcome) in cases.iter().zip(&current) {
        let Err(error) = outcome else { continue };
        let is_expected = match case.expect {
            Expect::Works => false,
            Expect::NeedsRoom => mode.is_full && error.contains("OOM"),
            Expect::ExceedsReadLimit => error.contains(&(256 << 20).to_string()),
        };
        failures.extend((!is_expected).then(|| format!("{}: {error}", case.name)));
    }
    for release in [V0_1_3, V0_1_4] {
        let Some(program) = release.binary() else { continue };
        for ((case, new), old) in cases.iter().zip(&current).zip(run(Some(&program), mode, cases)) {
            if old.is_ok() && old != *new {
                failures.push(format!("{}: {old:?} in {}, now {new:?}", case.name, release.version));
            }
        }
    }
    eprintln!("{mode:?}: {} cases from {}, failures: {failures:#?}", cases.len(), cases[0].name);
    failures
}

fn in_each_mode(compare: impl Fn(Mode) -> Vec<String>) {
    let modes = [
        Mode { has_history: true, is_full: true, is_held: false },
        Mode { has_history: false, is_full: false, is_held: false },
        Mode { has_history: true, is_full: false, is_held: false },
        Mode { has_history: false, is_full: true, is_held: false },
        Mode { has_history: true, is_full: false, is_held: true },
    ];
    let count = if is_long() || is_full_run() { modes.len() } else { 1 };
    let failures: Vec<String> = modes.into_iter().take(count).flat_map(compare).collect();
    assert!(failures.is_empty(), "{failures:#?}");
}

fn is_long() -> bool {
    env::var_os("CORACLE_THRESHOLDS_FULL").is_some()
}

#[test]
fn single_collections_work_as_in_0_1_3_and_0_1_4() {
    in_each_mode(|mode| compare(mode, &cases::light(is_long())));
}

#[test]
fn many_small_collections_work_as_in_0_1_3_and_0_1_4() {
    in_each_mode(|mode| compare(mode, &cases::around_the_entry_size(is_long())));
}

#[test]
fn large_elements_work_as_in_0_1_3_and_0_1_4() {
    if !is_long() {
        return skip("soak", "set CORACLE_THRESHOLDS_FULL, as `cargo xtask soak` does");
    }
    in_each_mode(|mode| {
        cases::around_the_read_limit(mode.has_history).flat_map(|case| compare(mode, &[case])).collect()
    });
}
