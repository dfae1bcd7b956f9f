//! A single client checks a sublevel against a model. A copy that its hook writes has the same rows, and a watch shows
//! every state.

use std::{collections::BTreeMap, time::Duration};

use coracle::level::{
    Error, Level, Result, Sublevel,
    handle::{SublevelChange, SublevelWatch, WatchEvent},
};
use fastrand::Rng;
use tokio::time::{sleep, timeout};

use super::{Client, Workload};
use crate::{
    clients::{RECOVERY_TIMEOUT, eventually},
    shape::up_to,
    trace::{count, violation},
};

const KEYS: u8 = 6;
/// The key of a round's last write.
const LAST: u8 = u8::MAX;
/// A hook appends this to each value.
const MARK: &str = "!";
const STEPS: u32 = 10;

type Table = Sublevel<u8, String>;
type Rows = BTreeMap<u8, String>;

pub(super) struct Tables;

impl Workload for Tables {
    fn clients(&self) -> usize {
        1
    }

    fn run(&self, client: &mut Client) {
        while client.think(3) {
            let mut rng = client.rng.fork();
            let pause_max = client.shape().think_time / 2;
            client.native(async |db| round(db, pause_max, &mut rng).await).ok();
        }
    }

    fn check(&self, client: &mut Client) {
        let mut rng = client.rng.fork();
        eventually("a table is used", || Ok(client.native(async |db| round(db, Duration::ZERO, &mut rng).await)?));
    }
}

fn expect<T: PartialEq + std::fmt::Debug>(what: &str, found: T, expected: T) {
    count("table results checked");
    if found != expected {
        violation(format_args!("{what} has returned {found:?}, not {expected:?}"));
    }
}

/// Uses a new table, because the rows are no longer known after a failure.
async fn round(db: &Level, pause_max: Duration, rng: &mut Rng) -> Result<()> {
    let (tables, serial): (Table, _) = (db.sublevel("tables")?, rng.u64(..));
    let (plain, copy): (Table, Table) =
        (tables.sublevel(format!("{serial}"))?, tables.sublevel(format!("{serial}-copy"))?);
    let target = copy.clone();
    // The outer hook also applies to the writes that the inner one adds.
    let outer = db.clone().before_write(|write, _| match write.value()? {
        Some(value) => write.set_value([&value, MARK.as_bytes()].concat()),
        None => Ok(()),
    });
    let table: Table = outer.sublevel::<u8, String>("tables")?.sublevel(format!("{serial}"))?;
    let table = table.before_write(move |write, batch| match write.value()? {
        Some(value) => batch.sublevel(&target).put(write.key()?, value).map(drop),
        None => batch.sublevel(&target).del(write.key()?).map(drop),
    });
    let mut watch = table.watch(..).await?;
    let mut rows = Rows::new();
    let mut states = vec![Rows::new()];
    for number in 0..STEPS {
        write(db, &table, &mut rows, number.to_string(), rng).await?;
        states.push(rows.clone());
        read(if rng.bool() { &table } else { &copy }, &rows, rng).await?;
        sleep(up_to(rng, pause_max)).await;
    }
    expect("the copy", copy.scan(..).collect_all().await?, rows.clone().into_iter().collect());
    table.put(LAST, "").await?;
    states.dedup();
    let watched = timeout(RECOVERY_TIMEOUT * 2, replay(&mut watch)).await;
    expect("a watch", watched.unwrap_or_else(|_| violation("a watch has missed the last write"))?, states);
    clear_beside_put(&table, up_to(rng, pause_max / 8), rng.u8(..KEYS)).await?;
    let rows = plain.scan(..).collect_all().await?;
    expect("the copy after a concurrent clear", &copy.scan(..).collect_all().await?, &rows);
    for table in [plain, copy] {
        expect("clear", table.clear(..).await?, rows.len() as u64);
    }
    Ok(())
}

/// Clears a table while a put is in flight. The hook must run for every key that the clear deletes.
async fn clear_beside_put(table: &Table, delay: Duration, key: u8) -> Result<()> {
    let writer = table.clone();
    let put = tokio::spawn(async move {
        sleep(delay).await;
        writer.put(key, "late").await
    });
    let cleared = table.clear(..).await;
    put.await.expect("no panic").and(cleared).map(drop)
}

async fn write(db: &Level, table: &Table, rows: &mut Rows, value: String, rng: &mut Rng) -> Result<()> {
    let key = rng.u8(..KEYS);
    let is_put = match rng.u8(..8) {
        0 => {
            table.del(key).await?;
            rows.remove(&key);
            false
        }
        1 => {
            let is_put = table.put_if_absent(key, value.clone()).await?.is_some();
            expect("put_if_absent", is_put, !rows.contains_key(&key));
            is_put
        }
        2 => {
            let expected = rng.choice(rows.values()).cloned().unwrap_or_default();
            let is_put = table.compare_and_swap(key, expected.clone(), value.clone()).await?.is_some();
            expect("compare_and_swap", is_put, rows.get(&key) == Some(&expected));
            is_put
        }
        3 => {
            let limit = rng.u32(..3);
            let is_reverse = rng.bool();
            let clear = table.clear(key..).limit(limit);
            let clear = if rng.bool() { clear.at(&db.snapshot().await?) } else { clear };
            let keys = ordered(rows.range(key..).map(|(key, _)| *key), is_reverse, limit);
            expect("clear", if is_reverse { clear.reverse() } else { clear }.await?, keys.len() as u64);
            rows.retain(|key, _| !keys.contains(key));
            false
        }
        _ => table.put(key, value.clone()).await.map(|_| true)?,
    };
    if is_put {
        rows.insert(key, value + MARK);
    }
    Ok(())
}

async fn read(table: &Table, rows: &Rows, rng: &mut Rng) -> Result<()> {
    let key = rng.u8(..KEYS);
    match rng.u8(..5) {
        0 => expect("get", table.get(key).await?.as_ref(), rows.get(&key)),
        1 => expect("count", table.count(key..).await?, rows.range(key..).count() as u64),
        2 => {
            let expected = (0..KEYS).map(|key| rows.contains_key(&key)).collect();
            expect("contains_many", table.contains_many(0..KEYS).await?, expected);
        }
        3 => {
            let mut scan = table.scan(..).keys();
            scan.seek(key);
            expect("seek", scan.next().await.transpose()?, rows.range(key..).next().map(|(key, _)| *key));
        }
        _ => {
            let limit = rng.u32(1..5);
            let is_reverse = rng.bool();
            let scan = table.scan(key..).limit(limit.into());
            let expected = ordered(rows.clone().split_off(&key).into_iter(), is_reverse, limit);
            expect("scan", if is_reverse { scan.reverse() } else { scan }.collect_all().await?, expected);
        }
    }
    Ok(())
}

fn ordered<T>(items: impl DoubleEndedIterator<Item = T>, is_reverse: bool, limit: u32) -> Vec<T> {
    if is_reverse { items.rev().take(limit as usize).collect() } else { items.take(limit as usize).collect() }
}

/// Returns each different state that a watch shows before the round's last write.
async fn replay(watch: &mut SublevelWatch<u8, String>) -> Result<Vec<Rows>> {
    let mut rows = Rows::new();
    let mut states = Vec::new();
    while !rows.contains_key(&LAST) {
        states.push(rows.clone());
        let WatchEvent::Changes(changes) = watch.next_event().await.ok_or(Error::Closed)?? else { continue };
        for change in changes.changes {
            match change {
                SublevelChange::Put { key, value } => rows.insert(key, value),
                SublevelChange::Deleted { key } => rows.remove(&key),
                other => violation(format_args!("a watch reports {other:?} for a key without an expiry")),
            };
        }
    }
    states.dedup();
    Ok(states)
}
