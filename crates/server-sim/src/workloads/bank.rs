//! Transfers keep the sum of all accounts at zero, however the accounts are read.

use std::time::Duration;

use coracle::level::{Level, Result, Sublevel, WriteBatch, codec::Counter, history::RangeQuery};
use fastrand::Rng;
use tokio::time::sleep;

use super::{Client, Workload};
use crate::{
    clients::eventually,
    shape::{millis, up_to},
    trace::{count, violation},
};

const BRANCHES: u8 = 2;
const NUMBERS: u32 = 3;
/// The number of ways in which [`balances`] reads.
const WAYS: u8 = 7;

/// The balances by branch and number. A missing account is empty.
type Accounts = Sublevel<(u8, u32), Counter>;

pub(super) struct Bank;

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
                client.native(async |db| audit(db, rng.u8(..WAYS), up_to(&mut rng, millis(1500))).await).ok();
            }
        }
    }

    fn check(&self, client: &mut Client) {
        for way in 0..WAYS {
            eventually("the accounts are read", || Ok(client.native(async |db| audit(db, way, millis(0)).await)?));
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

async fn audit(db: &Level, way: u8, pause: Duration) -> Result<()> {
    let balances = balances(db, way, pause).await?;
    count("accounts audited");
    if balances.iter().sum::<i64>() != 0 {
        violation(format_args!("the balances are {balances:?}, read in way {way}"));
    }
    Ok(())
}

/// Reads all accounts at one revision. Where that takes several requests, there is a pause between them.
async fn balances(db: &Level, way: u8, pause: Duration) -> Result<Vec<i64>> {
    let accounts: &Accounts = &db.sublevel("bank")?;
    let (first, others) = ((0, 0), all_accounts().skip(1));
    match way {
        0 => accounts.scan(..).values().collect_all().await,
        1 => accounts.scan(..).reverse().values().collect_all().await,
        2 => Ok(accounts.get_many(all_accounts()).await?.into_iter().flatten().collect()),
        3 => {
            let snapshot = db.snapshot().await?;
            let first = snapshot.sublevel(accounts).get(first).await?;
            sleep(pause).await;
            let others = snapshot.sublevel(accounts).scan((0, 1)..).values().collect_all().await?;
            snapshot.release().await.map(|()| first.into_iter().chain(others).collect())
        }
        4 => {
            let pinned = db.pin(Duration::from_secs(5)).await?;
            let first = pinned.sublevel(accounts).get(first).await?;
            sleep(pause).await;
            pinned.renew(Duration::from_secs(5)).await?;
            let others = db.pinned(pinned.revision()).sublevel(accounts).get_many(others).await?;
            pinned.release().await.map(|()| others.into_iter().chain([first]).flatten().collect())
        }
        5 => {
            let range = coracle::level::KeyRange::prefix(accounts.prefix());
            let revision = Some(db.query(RangeQuery::new(range.clone())).await?.latest);
            sleep(pause).await;
            let records = db.query(RangeQuery { revision, ..RangeQuery::new(range) }).await?.records;
            Ok(records.iter().map(|it| super::label(&it.value.value).parse().expect("a number")).collect())
        }
        _ => {
            let rows = db.transaction(|attempt| async move { attempt.sublevel(accounts).scan(..).await }).await?;
            Ok(rows.into_iter().map(|(_, balance)| balance).collect())
        }
    }
}
