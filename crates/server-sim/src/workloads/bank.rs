//! Transfers keep the sum of all accounts the same, however the accounts are read.

use std::time::Duration;

use coracle::level::{KeyRange, Level, ReadAt, Result, Sublevel, WriteBatch, codec::Counter, history::RangeQuery};
use fastrand::Rng;
use tokio::time::sleep;

use super::{Client, Workload, label};
use crate::{
    clients::{APPLICATION, Clients, eventually},
    shape::{millis, pick, up_to},
    trace::{count, note, violation},
};

const BRANCHES: u8 = 2;
const WRITERS: usize = 3;
const AUDITORS: usize = 4;
const TOTAL: i64 = 1000;

/// A way to read all accounts at one revision.
#[derive(Clone, Copy, Debug)]
enum Read {
    Scan,
    ReverseScan,
    GetMany,
    /// A scan of the node's own state.
    Stale,
    Snapshot,
    Pin,
    History,
    Transaction,
    /// A transaction that reads the accounts in several requests.
    Steps,
}

#[rustfmt::skip]
const READS: [Read; 9] = [
    Read::Scan, Read::ReverseScan, Read::GetMany, Read::Stale, Read::Snapshot, Read::Pin, Read::History,
    Read::Transaction, Read::Steps,
];
/// These take one request, so that they can meet many more writes.
const QUICK_READS: [Read; 6] = [Read::Scan, Read::ReverseScan, Read::GetMany, Read::Stale, Read::Stale, Read::Stale];

/// The balances by branch and number. A missing account is empty.
type Accounts = Sublevel<(u8, u32), Counter>;

pub(super) struct Bank {
    /// The number of accounts in each branch.
    numbers: u32,
}

impl Bank {
    pub(super) fn open(clients: &Clients, rng: &mut Rng) -> Bank {
        let db = clients.level(APPLICATION, None);
        eventually("the first account is opened", || {
            let accounts: Accounts = db.sublevel("bank")?;
            Ok(clients.block_on(accounts.put((0, 0), TOTAL))?)
        });
        // With small limits, a read of the larger bank takes several steps.
        Bank { numbers: pick(rng, &[3, 12, 12]) }
    }
}

impl Workload for Bank {
    fn clients(&self) -> usize {
        WRITERS + AUDITORS
    }

    fn run(&self, client: &mut Client) {
        while client.think(1) {
            let mut rng = client.rng.fork();
            if client.number < WRITERS {
                client.native(async |db| self.transfer(db, &mut rng).await).ok();
            } else {
                let pause = up_to(&mut rng, client.shape().think_time * 15) * rng.u32(..2);
                let read = pick(&mut rng, if client.number.is_multiple_of(2) { &READS } else { &QUICK_READS });
                client.native(async |db| self.audit(db, read, pause).await).ok();
            }
        }
    }

    fn check(&self, client: &mut Client) {
        for read in READS {
            eventually(
                "the accounts are read",
                || Ok(client.native(async |db| self.audit(db, read, millis(0)).await)?),
            );
        }
    }
}

fn check_sum(read: Read, balances: &[i64]) {
    let sum: i64 = balances.iter().sum();
    if sum != TOTAL {
        violation(format_args!("{read:?} has returned a total of {sum}, not {TOTAL}: {balances:?}"));
    }
}

impl Bank {
    fn branch(&self, branch: u8) -> impl Iterator<Item = (u8, u32)> {
        (0..self.numbers).map(move |number| (branch, number))
    }

    fn accounts(&self) -> impl Iterator<Item = (u8, u32)> {
        (0..BRANCHES).flat_map(|branch| self.branch(branch))
    }

    async fn transfer(&self, db: &Level, rng: &mut Rng) -> Result<()> {
        let accounts: &Accounts = &db.sublevel("bank")?;
        let [from, to] = [0, 1].map(|branch| (branch, rng.u32(..self.numbers)));
        let amount = rng.i64(-50..50);
        let style = rng.u8(..8);
        note(format_args!("bank: transfer from {from:?} to {to:?}, style {style}, amount {amount}"));
        if style < 4 {
            let mut batch = WriteBatch::new();
            batch.sublevel(accounts).increment(from, -amount)?.increment(to, amount)?;
            return db.write(batch).await.map(drop);
        }
        // Closes an account, and moves its balance.
        db.transaction(|attempt| async move {
            let accounts = attempt.sublevel(accounts);
            let mut sum = 0;
            match style {
                4 => sum = accounts.get_many([from, to]).await?.into_iter().flatten().sum(),
                5 => sum = accounts.get(from).await?.unwrap_or(0) + accounts.get(to).await?.unwrap_or(0),
                // The commit then depends on ranges instead of keys.
                _ => {
                    for (branch, number) in [from, to] {
                        let rows = accounts.scan((branch, number)..(branch, number + 1)).await?;
                        sum += rows.iter().map(|(_, balance)| balance).sum::<i64>();
                    }
                }
            }
            accounts.del(from).and(accounts.put(to, sum))
        })
        .await
    }

    async fn audit(&self, db: &Level, read: Read, pause: Duration) -> Result<()> {
        check_sum(read, &self.balances(db, read, pause).await?);
        count("accounts audited");
        Ok(())
    }

    /// Reads all accounts at one revision. Where that takes several requests, there is a pause between them.
    async fn balances(&self, db: &Level, read: Read, pause: Duration) -> Result<Vec<i64>> {
        let accounts: &Accounts = &db.sublevel("bank")?;
        let first = (0, 0);
        let others = self.accounts().skip(1);
        match read {
            Read::Scan => accounts.scan(..).values().collect_all().await,
            Read::ReverseScan => accounts.scan(..).reverse().values().collect_all().await,
            Read::GetMany => Ok(accounts.get_many(self.accounts()).await?.into_iter().flatten().collect()),
            Read::Stale => {
                let accounts: Accounts = db.reading_at(ReadAt::Stale).sublevel("bank")?;
                let balances = accounts.scan(..).values().collect_all().await?;
                // The node may not have the first account yet.
                Ok(if balances.is_empty() { vec![TOTAL] } else { balances })
            }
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
            Read::Steps => {
                db.transaction(|attempt| async move {
                    let accounts = attempt.sublevel(accounts);
                    let mut balances = Vec::new();
                    for branch in 0..BRANCHES {
                        balances.extend(accounts.get_many(self.branch(branch)).await?.into_iter().flatten());
                        sleep(pause / 8).await;
                    }
                    // Even an attempt that is then repeated must see one revision.
                    check_sum(read, &balances);
                    Ok(balances)
                })
                .await
            }
        }
    }
}
