//! An application that embeds several groups of ledgers, as the guide to groups describes.
//!
//! It runs in a node's process, and answers one JSON request per connection.

mod ledger;
mod requests;

use std::{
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
use crate::{node::Arguments, os::Host, shape::millis, trace::note};

/// A group whose members never change.
pub(crate) const STEADY: u64 = 1;
/// A group that members leave and join again.
pub(crate) const MOVING: u64 = 2;
/// A group that is deleted.
pub(crate) const DOOMED: u64 = 3;
pub(crate) const GROUPS: [u64; 3] = [STEADY, MOVING, DOOMED];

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
    /// Held while a replica is added or deleted.
    placement: Mutex<()>,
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
    let application = Arc::new(Application { groups, disk: disk.clone(), others, placement: Mutex::new(()), failures });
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
        let started = match self.state(group) {
            None => self.start(group, |builder| builder.peers(&self.others)).await,
            Some(GroupState::Stopped) => self.start(group, |builder| builder).await,
            Some(_) => return,
        };
        if let Err(error) = started {
            note(format_args!("group {group} has not started: {error:#}"));
        }
    }

    async fn start(&self, group: u64, configure: impl FnOnce(GroupBuilder) -> GroupBuilder) -> Result<Node> {
        let start = async {
            let builder = self.groups.group(group).state_machine(Ledger::open(group, self.ledger_path(group))?);
            let builder = builder.keep_running().hibernate_after(Some(millis(300))).options(|options| {
                (options.replica.log_entries_max, options.replica.log_entries_kept) = (12, 6);
            });
            Ok(configure(builder).start().await?)
        };
        let node = start.await.map_err(|error| self.end_after_disk_error(error))?;
        let (watched, failures) = (node.clone(), self.failures.clone());
        tokio::spawn(async move {
            let reason = watched.stopped().await;
            if reason != StopReason::Shutdown {
                failures.send(anyhow!("group {group} has stopped: {reason}")).ok();
            }
        });
        Ok(node)
    }

    /// Ends the process if `error` shows that the store has failed. Returns the error.
    fn end_after_disk_error(&self, error: Error) -> Error {
        if format!("{error:#}").contains("Input/output error") {
            self.failures.send(anyhow!("{error:#}")).ok();
        }
        error
    }
}
