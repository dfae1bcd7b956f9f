//! An operator's tools work on every node. They show one leader per term, and a backup has every acknowledged write.

use std::collections::BTreeMap;

use anyhow::Result;
use coracle::level::machine::read_backup;
use coracle_etcd::pb;
use parking_lot::Mutex;

use super::{Client, Workload, label};
use crate::{
    clients::{ADMIN, Etcd, eventually},
    node::grpc_address,
    os::Host,
    trace::{count, violation},
};

/// Counts the backups.
const KEY: &str = "backups";

/// The leader of each term.
#[derive(Default)]
pub(super) struct Monitor(Mutex<BTreeMap<u64, u64>>);

impl Workload for Monitor {
    fn clients(&self) -> usize {
        1
    }

    fn run(&self, client: &mut Client) {
        while client.think(4) {
            let host = client.any_host();
            if client.rng.u8(..8) == 0 {
                back_up(client).ok()
            } else {
                self.look_at(client, host).ok()
            };
        }
    }

    fn check(&self, client: &mut Client) {
        for host in 1..=client.shape().nodes {
            eventually("a node reports its state", || self.look_at(client, host));
        }
        eventually("a backup is complete", || back_up(client));
    }
}

impl Monitor {
    fn note_leader(&self, term: u64, leader: Option<u64>) {
        if let Some(other) = leader.and_then(|leader| self.0.lock().insert(term, leader).filter(|it| *it != leader)) {
            violation(format_args!("term {term} has the leaders {other} and {leader:?}"));
        }
    }

    fn look_at(&self, client: &Client, host: Host) -> Result<()> {
        let admin = client.clients.native(ADMIN, Some(host));
        let address = grpc_address(host).to_string();
        client.clients.block_on(async {
            let status = admin.status(&address).await?;
            self.note_leader(status.term, status.leader_id);
            if status.commit_index < status.base_index {
                violation(format_args!("a node has compacted entries that are not committed: {status:?}"));
            }
            admin.measure(&address).await?;
            admin.inspect(&address).await?;
            admin.space_usage(&address).await?;
            admin.metadata().await?;
            admin.data_size().await.map(drop).map_err(anyhow::Error::from)
        })?;
        if client.shape().has_etcd {
            let etcd = Etcd::connect(&client.clients, ADMIN, host)?;
            let pb::StatusResponse { .. } = etcd.call("maintenance/status", pb::StatusRequest {})?;
            let request = pb::MemberListRequest { linearizable: true };
            let pb::MemberListResponse { .. } = etcd.call("cluster/member/list", request)?;
            let pb::AlarmResponse { .. } = etcd.call("maintenance/alarm", pb::AlarmRequest::default())?;
        }
        Ok(())
    }
}

fn back_up(client: &mut Client) -> Result<()> {
    // A full store rejects the increment.
    let written = client.native(async |db| db.increment(KEY, 1).await).unwrap_or(0);
    let admin = client.clients.native(ADMIN, None);
    let mut bytes = Vec::new();
    client.clients.block_on(async {
        let mut backup = admin.backup().await?;
        while let Some(piece) = backup.next().await? {
            bytes.extend_from_slice(&piece);
        }
        anyhow::Ok(())
    })?;
    let mut found = 0;
    let summary = read_backup(&mut &bytes[..], |entry| {
        if entry.key == KEY {
            found = label(entry.value).parse().expect("a number");
        }
        Ok(())
    });
    count("backups read");
    if summary.is_err() || found < written {
        violation(format_args!("a backup after increment {written} has {found}: {summary:?}"));
    }
    Ok(())
}
