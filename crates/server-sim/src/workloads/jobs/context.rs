//! Puts the wall time and the random numbers into the situations in which the audit would notice a fault.

use std::{collections::BTreeSet, thread::sleep, time::SystemTime};

use anyhow::ensure;
use coracle::client::typed::RemoteHandle;
use fastrand::Rng;
use futures_util::future::try_join_all;

use super::{BACKLOG, NewClient, drain, send};
use crate::{
    clients::{ADMIN, APPLICATION, Clients, eventually},
    os::{self, Host},
    service::jobs::{audit::CLOCK_ERROR_MAX, releases::second},
    shape::millis,
    trace::count,
    wall_clocks,
    workloads::service::{complete_status, connect, restore_on},
};

const YEAR_MILLIS: i64 = 365 * 24 * 3_600_000;
/// Number of commands that draw random numbers together in a restored cluster.
const DRAWS: usize = 32;

/// Checks that commands see the true time if most clocks have it, even while the leader's clock is years ahead.
pub(super) fn check_wall_time(clients: &Clients, jobs: &NewClient, rng: &mut Rng) {
    let shape = &clients.shape;
    if !shape.has_mostly_right_clocks() {
        return;
    }
    if let Some(host) = shape.wrong_clock {
        os::set_wall_clock(host, rng.i64(1..30) * YEAR_MILLIS);
        eventually("the node with the wrong clock leads the job queue", || {
            let id = complete_status(clients, host)?.node_id;
            Ok(clients.block_on(connect(clients, Some(ADMIN), None).transfer(Some(id)))?)
        });
        // A node reads its system clock a few times a second.
        sleep(millis(1000));
        count("job leaders with a clock years ahead");
    }
    eventually("the job queue's wall time has caught up", || {
        let sent = SystemTime::now();
        let (_, now) = send(clients, jobs.draw())?;
        ensure!(now + CLOCK_ERROR_MAX >= sent, "it is {now:?} at {sent:?}");
        Ok(())
    });
    shape.wrong_clock.into_iter().for_each(|host| wall_clocks::jump(shape, host, rng));
}

/// Restores one backup twice. Both clusters must fire its timers, and draw numbers of their own.
pub(super) fn check_restores(clients: &Clients, jobs: &NewClient) {
    let shape = &clients.shape;
    eventually("timers are set", || Ok(send(clients, jobs.set_alarms(BACKLOG, millis(2000), os::now()))?));
    // A fault may have damaged the fragile node's disk.
    let hosts: Vec<Host> = (1..=shape.nodes).filter(|host| *host != shape.fragile).take(2).collect();
    restore_on(clients, &hosts);
    let restored =
        |host| NewClient::new(RemoteHandle::new(connect(clients, Some(APPLICATION), Some(host)), second::Jobs::NAME));
    let mut clusters = [hosts[0], hosts[1]].map(|host| (restored(host), BTreeSet::new()));
    // The index is part of the generator's input, so only equal indexes show that the seeds differ.
    eventually("both restored job queues have drawn at one index", || {
        for _ in 0..2 {
            clusters.sort_by_key(|(_, indexes): &(_, BTreeSet<u64>)| indexes.last().copied());
            let (behind, indexes) = &mut clusters[0];
            let draws = clients.block_on(try_join_all((0..DRAWS).map(|_| behind.draw())))?;
            indexes.extend(draws.into_iter().map(|(index, _)| index));
        }
        let [(_, one), (_, other)] = &clusters;
        ensure!(!one.is_disjoint(other), "they have reached {:?} and {:?}", one.last(), other.last());
        Ok(())
    });
    for (jobs, _) in &clusters {
        drain(clients, jobs);
        count("job queues restored");
    }
}
