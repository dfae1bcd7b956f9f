//! A user who loses a right also loses it on connections that are already open.

use std::{thread::sleep, time::Duration};

use anyhow::{Result, ensure};
use coracle::level::{Error, KeyRange};
use coracle_etcd::pb;
use tokio::time::timeout;

use super::{Client, Workload};
use crate::{
    clients::{ADMIN, Clients, Etcd, Failure, Outcome, RECOVERY_TIMEOUT, Redis, User, eventually},
    shape::{millis, pick},
    trace::violation,
};

const GUEST: User = User("guest");
const KEY: &str = "revoked";
/// Time for which one port of a node may lag behind another.
const GRACE: Duration = millis(1000);

#[derive(Clone, Copy, Debug)]
enum Loss {
    Role,
    Secret,
    User,
}

pub(super) struct Revocation;

impl Workload for Revocation {
    fn clients(&self) -> usize {
        0
    }

    fn run(&self, _: &mut Client) {}

    fn check(&self, client: &mut Client) {
        let (clients, host) = (client.clients.clone(), client.redis_host());
        let loss = pick(&mut client.rng, &[Loss::Role, Loss::Secret, Loss::User]);
        let (db, range) =
            (clients.level(GUEST, Some(host)), pb::RangeRequest { key: KEY.into(), ..Default::default() });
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
