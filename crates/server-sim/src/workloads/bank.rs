//! Transfers keep the sum of all accounts the same, however the accounts are read.

use std::time::Duration;

use coracle::level::{KeyRange, Level, Result, Sublevel, WriteBatch, codec::Counter, history::RangeQuery};
use fastrand::Rng;
use tokio::time::sleep;

use super::{Client, Workload, label};
use crate::{
    clients::{APPLICATION, Clients, eventually},
    shape::{millis, pick, up_to},
    trace::{count, violation},
};

const BRANCHES: u8 = 2;
const NUMBERS: u32 = 3;
const TOTAL: i64 = 1000;

/// A way to read all accounts at one revision.
#[derive(Clone, Copy, Debug)]
enum Read {
    Scan,
    ReverseScan,
    GetMany,
    Snapshot,
    Pin,
    History,
    Transaction,
}

const READS: [Read; 7] =
    [Read::Scan, Read::ReverseScan, Read::GetMany, Read::Snapshot, Read::Pin, Read::History, Read::Transaction];

/// The balances by branch and number. A missing account is empty.
type Accounts = Sublevel<(u8, u32), Counter>;

pub(super) struct Bank;

impl Bank {
    pub(super) fn open(clients: &Clients) -> Bank {
        let db = clients.level(APPLICATION, None);
        eventually("the first account is opened", || {
            let accounts: Accounts = db.sublevel("bank")?;
            Ok(clients.block_on(accounts.put((0, 0), TOTAL))?)
        });
        Bank
    }
}

impl Workload for Bank {
    fn clients(&self) -> usize {
        4
    }

    fn run(&self, client: &mut Client) {
        while client.think(1) {
            let mut rng = client.rng.fork();
            if client.number < 2 {
                client.native(async |db| transfer(db, &mut rng).await).ok();
            } else {
                client.native(async |db| audit(db, pick(&mut rng, &READS), up_to(&mut rng, millis(1500))).await).ok();
            }
        }
    }

    fn check(&self, client: &mut Client) {
        for read in READS {
            eventually("the accounts are read", || Ok(client.native(async |db| audit(db, read, millis(0)).await)?));
        }
    }
}

fn all_accounts() -> impl Iterator<Item = (u8, u32)> {
    (0..BRANCHES).flat_map(|branch| (0..NUMBERS).map(move |number| (branch, number)))
}

async fn transfer(db: &Level, rng: &mut Rng) -> Result<()> {
    let accounts: &Accounts = &db.sublevel("bank")?;
    let ([from, to], amount) = ([0, 1].map(|branch| (branch, rng.u32(..NUMBERS))), rng.i64(-50..50));
    if rng.bool() {
        let mut batch = WriteBatch::new();
        batch.sublevel(accounts).increment(from, -amount)?.increment(to, amount)?;
        return db.write(batch).await.map(drop);
    }
    // Closes an account, and moves its balance.
    db.transaction(|attempt| async move {
        let accounts = attempt.sublevel(accounts);
        let sum: i64 = accounts.get_many([from, to]).await?.into_iter().flatten().sum();
        accounts.del(from).and(accounts.put(to, sum))
    })
    .await
}

async fn audit(db: &Level, read: Read, pause: Duration) -> Result<()> {
    let balances = balances(db, read, pause).await?;
    count("accounts audited");
    if balances.iter().sum::<i64>() != TOTAL {
        violation(format_args!("{read:?} has returned the balances {balances:?}"));
    }
    Ok(())
}

/// Reads all accounts at one revision. Where that takes several requests, there is a pause between them.
async fn balances(db: &Level, read: Read, pause: Duration) -> Result<Vec<i64>> {
    let accounts: &Accounts = &db.sublevel("bank")?;
    let first = (0, 0);
    let others = all_accounts().skip(1);
    match read {
        Read::Scan => accounts.scan(..).values().collect_all().await,
        Read::ReverseScan => accounts.scan(..).reverse().values().collect_all().await,
        Read::GetMany => Ok(accounts.get_many(all_accounts()).await?.into_iter().flatten().collect()),
        Read::Snapshot => {
            let snapshot = db.snapshot().await?;
            let first = snapshot.sublevel(accounts).get(first).await?;
            sleep(pause).await;
            let others = snapshot.sublevel(accounts).scan((0, 1)..).values().collect_all().await?;
            snapshot.release().await.map(|()| first.into_iter().chain(others).collect())
        }
        Read::Pin => {
            let pinned = db.pin(Duration::from_secs(5)).await?;
            let first = pinned.sublevel(accounts).get(first).await?;
            sleep(pause).await;
            pinned.renew(Duration::from_secs(5)).await?;
            let others = db.pinned(pinned.revision()).sublevel(accounts).get_many(others).await?;
            pinned.release().await.map(|()| others.into_iter().chain([first]).flatten().collect())
        }
        Read::History => {
            let range = KeyRange::prefix(accounts.prefix());
            let revision = Some(db.query(RangeQuery::new(range.clone())).await?.latest);
            sleep(pause).await;
            let records = db.query(RangeQuery { revision, ..RangeQuery::new(range) }).await?.records;
            Ok(records.iter().map(|it| label(&it.value.value).parse().expect("a number")).collect())
        }
        Read::Transaction => {
            let rows = db.transaction(|attempt| async move { attempt.sublevel(accounts).scan(..).await }).await?;
            Ok(rows.into_iter().map(|(_, balance)| balance).collect())
        }
    }
}
