//! A user who loses a right also loses it on open connections, and in requests that are already in flight.
//!
//! Suspects read their keys in every way that the APIs offer. One after another loses access, and a secret is written
//! once that is acknowledged. No read may return it. All rights are granted before the faults begin, because a delayed
//! retry could otherwise restore one.

use std::{
    fmt::Debug,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    thread::sleep,
    time::Duration,
};

use anyhow::{Result, ensure};
use coracle::{
    client::pb::{SetUserRequest, UserRole, UserRoles},
    level::{Error, KeyRange, Level, ReadAt, Step, Transaction},
};
use coracle_etcd::pb::{self, request_op::Request};
use tokio::time::timeout;

use super::{Client, Workload};
use crate::{
    clients::{
        ADMIN, Clients, Etcd, Failure, Outcome, RECOVERY_TIMEOUT, Redis, STRANGER, User, eventually, prefix_end,
    },
    os::Host,
    shape::{millis, pick, up_to},
    trace::{count, violation},
};

const GUEST: User = User("guest");
const KEY: &str = "revoked";
/// Time for which one port of a node may lag behind another.
const GRACE: Duration = millis(1000);

/// The users who lose access while they read, in order.
const SUSPECTS: [(User, Loss); 12] = [
    (User("suspectA"), Loss::Role),
    (User("suspectB"), Loss::Role),
    (User("suspectC"), Loss::Secret),
    (User("suspectD"), Loss::Role),
    (User("suspectE"), Loss::Role),
    (User("suspectF"), Loss::Role),
    (User("suspectG"), Loss::Role),
    (User("suspectH"), Loss::Role),
    (User("suspectI"), Loss::Secret),
    (User("suspectJ"), Loss::Role),
    (User("suspectK"), Loss::Role),
    (User("suspectL"), Loss::Role),
];
/// The user who keeps all rights, and so shows that each kind of read can return a secret.
const WITNESS: User = User("witness");
/// Number of reads after which a suspect moves to another node.
const READS_PER_CONNECTION: usize = 20;
/// Number of reads that a connection begins after its secret is written.
const LATE_READS: usize = 2;
/// Number of think times for which a suspect watches its keys.
const WATCH_FACTOR: u32 = 5;
/// Numbers of choices for a read in each API.
const NATIVE_READS: u8 = 8;
const ETCD_READS: u8 = 3;
const REDIS_READS: u8 = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Loss {
    Role,
    Secret,
    User,
}

/// The first client revokes rights and writes the secrets. The others read.
#[derive(Default)]
pub(super) struct Revocation {
    /// The position of the suspect that loses access next.
    round: AtomicUsize,
}

impl Revocation {
    pub(super) fn new(clients: &Clients) -> Revocation {
        for user in SUSPECTS.into_iter().map(|(user, _)| user).chain([WITNESS]) {
            let request = SetUserRequest {
                password: clients.shape.has_passwords.then(|| user.secret()),
                token: (!clients.shape.has_passwords).then(|| user.secret()),
                ..with_roles(user, &[("write", &prefix(user)), ("backup", "")])
            };
            eventually("a user is added", || {
                Ok(clients.block_on(clients.native(ADMIN, None).set_user(request.clone()))?)
            });
        }
        Revocation::default()
    }

    fn revoke_each(&self, client: &mut Client) {
        let clients = client.clients.clone();
        let admin = clients.native(ADMIN, None);
        // A thread that is held in a gap ends the pause, so the revocation tends to fall into that gap.
        while client.think(16)
            && let Some(&(user, loss)) = SUSPECTS.get(self.round.load(Relaxed))
        {
            if client.rng.bool() {
                // Nodes are then still reacting to one change when the next arrives.
                let admin = admin.clone();
                let prefix = format!("other/{}/", client.rng.u32(..));
                clients.runtime.spawn(async move { admin.set_user(with_roles(STRANGER, &[("write", &prefix)])).await });
                sleep(up_to(&mut client.rng, millis(30)));
            }
            let revoked = match loss {
                Loss::Secret => clients.set_user(user, ("write", &prefix(user)), User("lost").secret()).is_ok(),
                _ => clients.block_on(admin.set_user(with_roles(user, &[("write", "other/")]))).is_ok(),
            };
            if revoked && client.native(async |db| db.put(key(user), secret(user)).await).is_ok() {
                count("secrets written");
                self.round.fetch_add(1, Relaxed);
            }
        }
    }
}

impl Workload for Revocation {
    fn clients(&self) -> usize {
        4
    }

    fn run(&self, client: &mut Client) {
        if client.number == 0 {
            return self.revoke_each(client);
        }
        while let Some(&(user, loss)) = SUSPECTS.get(self.round.load(Relaxed)) {
            let clients = client.clients.clone();
            let host = client.redis_host();
            let watch_time = clients.shape.think_time * WATCH_FACTOR;
            let mut read: Box<dyn FnMut(u8) -> String> = match client.number {
                1 => {
                    let db = clients.level(user, Some(host));
                    Box::new(move |choice| read_native(&clients, &db, user, loss, watch_time, choice))
                }
                2 if client.shape().has_etcd => match Etcd::connect(&clients, user, host) {
                    Ok(etcd) => Box::new(move |choice| read_etcd(&etcd, user, watch_time, choice)),
                    Err(failure) => Box::new(move |_| failure.to_string()),
                },
                _ => match Redis::connect(&clients, user, host) {
                    Ok(mut redis) => Box::new(move |choice| read_redis(&mut redis, user, loss, choice)),
                    Err(failure) => Box::new(move |_| failure.to_string()),
                },
            };
            let mut late_reads = 0;
            for _ in 0..READS_PER_CONNECTION {
                if !client.think(1) {
                    return;
                }
                let choice = client.rng.u8(..);
                let response = read(choice);
                if response.contains(&secret(user)) {
                    violation(format_args!("n{host} has shown {user:?} a secret ({loss:?}): {response:.300}"));
                }
                late_reads += usize::from(SUSPECTS.get(self.round.load(Relaxed)).is_none_or(|(next, _)| *next != user));
                if late_reads > LATE_READS {
                    break;
                }
            }
        }
    }

    fn check(&self, client: &mut Client) {
        let clients = client.clients.clone();
        let host = client.redis_host();
        check_witness(&clients, host);
        let loss = pick(&mut client.rng, &[Loss::Role, Loss::Secret, Loss::User]);
        let db = clients.level(GUEST, Some(host));
        let range = pb::RangeRequest { key: KEY.into(), ..Default::default() };
        let (mut redis, etcd, mut watch) = eventually("a new user reads", || {
            clients.set_user(GUEST, ("read", KEY), GUEST.secret())?;
            let mut redis = Redis::connect(&clients, GUEST, host)?;
            redis.call(&["GET", KEY])?;
            let etcd = clients.shape.has_etcd.then(|| Etcd::connect(&clients, GUEST, host)).transpose()?;
            etcd.as_ref().map(|etcd| etcd.range(range.clone())).transpose()?;
            Ok((redis, etcd, clients.block_on(db.watch(KeyRange::prefix(KEY)))?))
        });
        eventually("a user loses a right", || revoke(&clients, loss));
        eventually(&format!("n{host} has applied the revocation ({loss:?})"), || {
            let native: Outcome<_> = clients.block_on(db.get(KEY)).map_err(Failure::from);
            ensure!(matches!(native, Err(Failure::Denied(_))), "the native API returns {native:?}");
            Ok(())
        });
        sleep(GRACE);
        if redis.call(&["GET", KEY]).is_ok() || etcd.is_some_and(|etcd| etcd.range(range).is_ok()) {
            violation(format_args!("n{host} allows a Redis or etcd read after revocation ({loss:?})"));
        }
        let next = clients.block_on(async { timeout(RECOVERY_TIMEOUT, watch.next()).await });
        if !matches!(next, Ok(Some(Err(Error::Unauthenticated(_) | Error::PermissionDenied(_))))) {
            violation(format_args!("a watch returns {next:?} after revocation ({loss:?})"));
        }
    }
}

/// Checks that no kind of read always fails, which would hide a leak.
fn check_witness(clients: &Clients, host: Host) {
    let writer = clients.level(ADMIN, None);
    let write = async move {
        loop {
            // A watch shows only new writes.
            writer.put(key(WITNESS), secret(WITNESS)).await.ok();
            tokio::time::sleep(millis(100)).await;
        }
    };
    let writing = clients.runtime.spawn(write);
    let db = clients.level(WITNESS, Some(host));
    let expect_secret = |api: &str, kinds: u8, read: &dyn Fn(u8) -> Outcome<String>| {
        for choice in 0..kinds {
            eventually(&format!("read {choice} of the {api} API returns a value"), || {
                let response = read(choice)?;
                ensure!(response.contains(&secret(WITNESS)), "the response is {response:.300}");
                Ok(())
            });
        }
    };
    let patience = clients.shape.client_timeout;
    expect_secret("native", NATIVE_READS, &|choice| {
        Ok(read_native(clients, &db, WITNESS, Loss::Role, patience, choice))
    });
    expect_secret("Redis", REDIS_READS, &|choice| {
        Ok(read_redis(&mut Redis::connect(clients, WITNESS, host)?, WITNESS, Loss::Role, choice))
    });
    if clients.shape.has_etcd {
        expect_secret("etcd", ETCD_READS, &|choice| {
            Ok(read_etcd(&Etcd::connect(clients, WITNESS, host)?, WITNESS, patience, choice))
        });
    }
    writing.abort();
}

fn revoke(clients: &Clients, loss: Loss) -> Result<()> {
    match loss {
        Loss::Role => clients.set_user(GUEST, ("read", "other/"), GUEST.secret()),
        Loss::Secret => clients.set_user(GUEST, ("read", KEY), User("changed").secret()),
        Loss::User => {
            // An earlier attempt may have removed the user.
            clients.set_user(GUEST, ("read", KEY), GUEST.secret())?;
            Ok(clients.block_on(clients.native(ADMIN, None).remove_user(GUEST.0))?)
        }
    }
}

fn prefix(user: User) -> String {
    format!("{}/", user.0)
}

/// Returns the value that is written once a user has lost access.
fn secret(user: User) -> String {
    format!("hidden-from-{}", user.0)
}

fn key(user: User) -> String {
    format!("{}/key", user.0)
}

/// Returns a request that replaces a user's roles, each a right and a prefix, and keeps its credentials.
fn with_roles(user: User, roles: &[(&str, &str)]) -> SetUserRequest {
    let role = |&(right, prefix): &(&str, &str)| UserRole { right: right.into(), prefix: prefix.to_owned().into() };
    let roles = Some(UserRoles { roles: roles.iter().map(role).collect() });
    SetUserRequest { name: user.0.to_owned(), roles, ..Default::default() }
}

fn shown(response: impl Debug) -> String {
    format!("{response:?}")
}

/// Reads through the log only if a role is lost, because a log entry is not checked against the credentials.
fn read_native(clients: &Clients, db: &Level, user: User, loss: Loss, watch_time: Duration, choice: u8) -> String {
    let key = key(user);
    let watch = async { db.watch(KeyRange::key(&key)).await?.next().await.transpose() };
    let backup = async {
        let mut backup = clients.native(user, None).backup().await.ok()?;
        while let Some(piece) = backup.next().await.ok()? {
            if String::from_utf8_lossy(&piece).contains(&secret(user)) {
                return Some(secret(user));
            }
        }
        None
    };
    clients.block_on(async {
        match choice % NATIVE_READS {
            0 => shown(db.get_with(ReadAt::Stale, &key).await),
            1 => shown(db.prefix(prefix(user)).collect_all().await),
            2 => shown(timeout(watch_time, watch).await),
            3 if loss == Loss::Role => {
                shown(db.transact(Transaction { then: vec![Step::get(&key)], ..Transaction::default() }).await)
            }
            // A backup keeps old values on the disk.
            4 if !clients.shape.may_be_full() => shown(backup.await),
            _ => shown(db.get(&key).await),
        }
    })
}

fn read_etcd(etcd: &Etcd, user: User, watch_time: Duration, choice: u8) -> String {
    let key = prefix(user).into();
    let range_end = prefix_end(&prefix(user)).into();
    let range = pb::RangeRequest { key, range_end, serializable: choice >= 128, ..Default::default() };
    match choice % ETCD_READS {
        0 => shown(etcd.range(range)),
        1 => {
            let success = vec![pb::RequestOp { request: Some(Request::RequestRange(range)) }];
            shown(etcd.txn(pb::TxnRequest { success, ..Default::default() }))
        }
        _ => {
            let request = pb::WatchCreateRequest { key: range.key, range_end: range.range_end, ..Default::default() };
            let responses =
                etcd.watch(request).map(|mut stream| [(); 2].map(|()| etcd.receive(&mut stream, watch_time)));
            shown(responses)
        }
    }
}

/// Reads directly, in read-only procedures and, if a role is lost, on the executor.
fn read_redis(redis: &mut Redis, user: User, loss: Loss, choice: u8) -> String {
    let key = key(user);
    let get = "return redis.call('GET', KEYS[1])";
    let scan = format!("redis.call('KEYS', '{}*') {get}", prefix(user));
    shown(match choice % REDIS_READS {
        0 => redis.call(&["GET", &key]),
        1 => redis.call(&["EVAL_RO", get, "1", &key]),
        2 if loss == Loss::Role => redis.call(&["EVAL", get, "1", &key]),
        3 if loss == Loss::Role => redis.call(&["EVAL", &scan, "1", &key]),
        _ => redis.call(&["GETRANGE", &key, "0", "-1"]),
    })
}
