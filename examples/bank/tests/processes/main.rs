//! Remote clients move money through kills, a power cut, a wiped member, a backfill and a restore.
#![allow(clippy::unwrap_used, reason = "a test fails by a panic")]

#[path = "../../src/main.rs"]
#[allow(dead_code, unreachable_pub, reason = "the clients need only its types")]
mod bank;
mod cluster;

use std::{
    collections::BTreeMap,
    env, fs,
    sync::Arc,
    time::{Duration, SystemTime},
};

use coracle::typed::RemoteHandle;
use coracle_test_scope::{require, runs_long_tests, skip};
use coracle_tests::power::Rig;
use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep},
};

use self::{
    bank::{Bank, BankClient, Refused, Transfer},
    cluster::{Cluster, FIRST, PATIENCE, SECOND},
};

const OPENING_BALANCE: u64 = 100;

type Remote = BankClient<RemoteHandle<Bank>>;
/// The acknowledged transfers, by number.
type Booked = BTreeMap<u64, Transfer>;

fn account(number: u64) -> String {
    format!("account-{number:08}")
}

/// The clients, which stay at the first release.
struct Tellers {
    booked: Arc<Mutex<Booked>>,
    tasks: JoinSet<()>,
    is_closed: watch::Sender<bool>,
}

impl Tellers {
    fn start(bank: &Remote, accounts: u64, booked: Booked) -> Tellers {
        let booked = Arc::new(Mutex::new(booked));
        let is_closed = watch::Sender::new(false);
        let tellers =
            (0..4).map(|seed| transfer_until(bank.clone(), accounts, seed, booked.clone(), is_closed.subscribe()));
        Tellers { tasks: tellers.collect(), booked, is_closed }
    }

    async fn progress(&mut self) {
        let goal = self.booked.lock().len() + 20;
        let deadline = Instant::now() + PATIENCE;
        while self.booked.lock().len() < goal {
            self.tasks.try_join_next().into_iter().for_each(Result::unwrap);
            assert!(Instant::now() < deadline, "the clients make no progress");
            sleep(Duration::from_millis(50)).await;
        }
    }

    async fn finish(self) -> Booked {
        self.is_closed.send_replace(true);
        self.tasks.join_all().await;
        self.booked.lock().clone()
    }
}

async fn transfer_until(
    bank: Remote,
    accounts: u64,
    seed: u64,
    booked: Arc<Mutex<Booked>>,
    is_closed: watch::Receiver<bool>,
) {
    let mut rng = coracle::core::Rng::new(seed);
    while !*is_closed.borrow() {
        // Some accounts do not exist, and some amounts are too high.
        let to = account(rng.below(accounts + accounts / 8));
        let transfer = Transfer { from: account(rng.below(accounts)), to, amount: rng.below(OPENING_BALANCE + 20) };
        match bank.transfer(transfer.clone()).await.unwrap() {
            Ok(id) => assert_eq!(booked.lock().insert(id, transfer), None),
            Err(refused) => assert_ne!(refused, Refused::Exists),
        }
        sleep(Duration::from_millis(20)).await;
    }
}

/// Checks that the balances are exactly those that the acknowledged transfers lead to. Returns the richest account.
async fn audit(bank: &Remote, accounts: u64, booked: &Booked) -> (u64, String) {
    assert!(booked.keys().copied().eq(1..=booked.len() as u64), "a transfer was executed twice");
    let mut expected: BTreeMap<String, u64> = (0..accounts).map(|number| (account(number), OPENING_BALANCE)).collect();
    for Transfer { from, to, amount } in booked.values() {
        *expected.get_mut(from).unwrap() -= amount;
        *expected.get_mut(to).unwrap() += amount;
    }
    for page in Vec::from_iter(expected.clone()).chunks(1000) {
        assert_eq!(bank.balances(page[0].0.clone()).await.unwrap(), page);
    }
    let (id, last) = booked.last_key_value().unwrap();
    assert_eq!(bank.statement(last.to.clone(), u64::MAX).await.unwrap()[0], (*id, last.clone()));
    expected.into_iter().map(|(account, balance)| (balance, account)).max().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn money_is_conserved_through_kills_a_power_cut_a_wiped_member_a_backfill_and_a_restore() {
    require!(runs_long_tests());
    let accounts = env::var("CORACLE_BANK_ACCOUNTS").map_or(5000, |count| count.parse().unwrap());
    let rig = Rig::with_disk((512 << 20) + accounts * 2000).inspect_err(|why| skip("loop-mounts", why));
    let mut cluster = Cluster::new(rig.ok());
    let options = format!("--peers {} --replace-wiped --archive archive --archive-key key", cluster.peers.join(","));
    (0..3).for_each(|at| cluster.start(at, FIRST, "data", &options));
    cluster.settle().await;
    let bank = BankClient::new(cluster.connect());
    let open = async |number| assert_eq!(bank.open(account(number), OPENING_BALANCE).await, Ok(Ok(())));
    stream::iter(0..accounts).for_each_concurrent(256, open).await;

    let mut tellers = Tellers::start(&bank, accounts, Booked::new());
    for is_power_cut in [false, true] {
        cluster.until(FIRST, "transfer n0", "").await;
        tellers.progress().await;
        if is_power_cut {
            cluster.cut_power()
        } else {
            cluster.kill(0)
        }
        tellers.progress().await;
        cluster.start(0, FIRST, "data", &options);
        cluster.settle().await;
    }
    cluster.until(FIRST, "snapshot --timeout 600s", "").await;
    cluster.kill(1);
    fs::remove_dir_all(cluster.directory(1, "data")).unwrap();
    cluster.start(1, FIRST, "data", &options);
    for at in 0..3 {
        cluster.settle().await;
        cluster.start(at, SECOND, "data", &options);
        tellers.progress().await;
    }
    cluster.until(SECOND, "call richest", &format!("[{accounts},")).await;
    let booked = tellers.finish().await;
    check(&cluster, accounts, &booked).await;
    restore(cluster, accounts, booked).await;
}

async fn check(cluster: &Cluster, accounts: u64, booked: &Booked) {
    let (balance, richest) = audit(&BankClient::new(cluster.connect()), accounts, booked).await;
    cluster.until(SECOND, "call richest", &format!(r#"[{accounts},[{balance},"{richest}"]]"#)).await;
    cluster.until(SECOND, "verify --timeout 600s", "agreed").await;
}

/// Restores a time after the `booked` transfers, and before later ones.
async fn restore(mut cluster: Cluster, accounts: u64, booked: Booked) {
    let until = SystemTime::now() + Duration::from_secs(2);
    while SystemTime::now() < until + Duration::from_secs(2) {
        sleep(Duration::from_millis(100)).await;
    }
    let mut tellers = Tellers::start(&BankClient::new(cluster.connect()), accounts, booked.clone());
    tellers.progress().await;
    tellers.finish().await;
    // Without a change, the users' archive would pass that time only minutes later.
    cluster.until(SECOND, "quota set 100GiB", "").await;
    let until = humantime::format_rfc3339_millis(until);
    let storage = cluster.directory(0, "restored");
    let line = format!("restore archive --archive-key key --until {until} --storage file:{}", storage.display());
    cluster.until(SECOND, &line, "").await;
    (0..3).for_each(|at| cluster.kill(at));

    let join = format!("--join {}", cluster.peers[0]);
    (0..3).for_each(|at| cluster.start(at, SECOND, "restored", if at == 0 { "" } else { &join }));
    cluster.settle().await;
    check(&cluster, accounts, &booked).await;
    let (id, Transfer { from, to, amount }) = booked.first_key_value().unwrap();
    let row = format!(r#"{{"path":["transfers",{id}],"value":{{"from":"{from}","to":"{to}","amount":{amount}}}}}"#);
    let state = cluster.run(SECOND, "state --timeout 600s").unwrap();
    assert!(
        state.contains(&row) && state.contains(&format!(r#"{{"path":["by_account",["{to}",{id}]],"value":null}}"#))
    );
}
