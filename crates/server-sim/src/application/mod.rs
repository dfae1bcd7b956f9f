//! An application that embeds several groups of ledgers, as the guide to groups describes.
//!
//! It runs in a node's process, and answers one JSON request per connection.

mod ledger;
mod requests;

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, SocketAddrV4},
    path::PathBuf,
    sync::Arc,
};

use anyhow::{Error, Result, anyhow};
use coracle::{GroupBuilder, GroupState, Groups, Node, StopReason};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
    runtime::Handle,
    sync::{Mutex, mpsc},
};

use self::ledger::Ledger;
pub(crate) use self::requests::Request;
use crate::{node::Arguments, os::Host, shape::millis};

/// A group whose members never change.
pub(crate) const STEADY: u64 = 1;
/// A group that members leave and join again.
pub(crate) const REJOINED: u64 = 2;
/// A group that is deleted.
pub(crate) const DELETED: u64 = 3;
pub(crate) const GROUPS: [u64; 3] = [STEADY, REJOINED, DELETED];

pub(crate) fn address(host: Host) -> SocketAddrV4 {
    SocketAddrV4::new(Ipv4Addr::new(10, 0, 0, host), 9790)
}

fn peer_address(host: Host) -> String {
    format!("/ip4/10.0.0.{host}/tcp/9890")
}

struct Application {
    groups: Groups,
    disk: PathBuf,
    /// The peer addresses of all other hosts.
    others: Vec<String>,
    /// Held for a group while its replica is started or deleted.
    placement: BTreeMap<u64, Mutex<()>>,
    /// Receives the errors that end the process.
    failures: mpsc::UnboundedSender<Error>,
}

/// Runs the application until `server` ends.
pub(crate) async fn run_beside(arguments: &Arguments, server: impl Future<Output = Result<()>>) -> Result<()> {
    let Arguments { host, shape, disk, is_embedded, .. } = arguments;
    let storage = format!("file:{}/groups", disk.display());
    let builder = Groups::builder().address(peer_address(*host)).storage(storage).balance_leaders(true);
    let groups = if *is_embedded { builder } else { builder.runtime(Handle::current()) }.open().await?;
    let others = (1..=shape.nodes).filter(|other| other != host).map(peer_address).collect();
    let (failures, mut failed) = mpsc::unbounded_channel();
    let placement = GROUPS.map(|group| (group, Mutex::new(()))).into();
    let application = Arc::new(Application { groups, disk: disk.clone(), others, placement, failures });
    for group in GROUPS {
        tokio::spawn(application.clone().resume(group));
    }
    let result = tokio::select! {
        result = server => result,
        result = application.clone().serve(address(*host)) => result,
        Some(error) = failed.recv() => Err(error),
    };
    application.groups.shutdown().await;
    result
}

impl Application {
    async fn serve(self: Arc<Self>, address: SocketAddrV4) -> Result<()> {
        let listener = TcpListener::bind(address).await?;
        loop {
            tokio::spawn(self.clone().respond(listener.accept().await?.0));
        }
    }

    async fn respond(self: Arc<Self>, mut stream: TcpStream) -> Result<()> {
        let mut line = String::new();
        BufReader::new(&mut stream).read_line(&mut line).await?;
        let (group, request) = serde_json::from_str(&line)?;
        let response = serde_json::to_vec(&self.execute(group, request).await)?;
        Ok(stream.write_all(&response).await?)
    }

    fn state(&self, group: u64) -> Option<GroupState> {
        self.groups.list().into_iter().find(|(number, _)| *number == group).map(|(_, state)| state)
    }

    fn ledger_path(&self, group: u64) -> PathBuf {
        self.disk.join(format!("ledger-{group}"))
    }

    /// Bootstraps a new group, or starts one that this process already has.
    async fn resume(self: Arc<Self>, group: u64) {
        let _placement = self.placement[&group].lock().await;
        let started = match self.state(group) {
            None => self.start(group, |builder| builder.peers(&self.others)).await,
            Some(GroupState::Stopped) => self.start(group, |builder| builder).await,
            Some(_) => return,
        };
        if let Err(error) = started {
            self.failures.send(error.context(format!("group {group} has not started"))).ok();
        }
    }

    async fn start(&self, group: u64, configure: impl FnOnce(GroupBuilder) -> GroupBuilder) -> Result<Node> {
        let builder = self.groups.group(group).state_machine(Ledger::open(group, self.ledger_path(group))?);
        let builder = builder.keep_running().hibernate_after(Some(millis(300))).options(|options| {
            (options.replica.log_entries_max, options.replica.log_entries_kept) = (12, 6);
        });
        let node = configure(builder).start().await?;
        let (watched, failures) = (node.clone(), self.failures.clone());
        tokio::spawn(async move {
            let reason = watched.stopped().await;
            if reason != StopReason::Shutdown {
                failures.send(anyhow!("group {group} has stopped: {reason}")).ok();
            }
        });
        Ok(node)
    }
}
