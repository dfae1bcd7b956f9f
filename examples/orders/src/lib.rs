//! An order service. Workers place orders from other processes, and the leader confirms each one by mail.

#![allow(clippy::print_stderr, reason = "the service logs to standard error")]

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use anyhow::{Result, ensure};
use coracle::{FencingToken, prelude::*};
use coracle_service::{Server, TypedAccess};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::TcpStream,
    time::{sleep, timeout},
};

/// The name by which workers know the state machine.
pub const NAME: &str = "orders";

/// The replicated state.
#[derive(Default, Serialize, Deserialize)]
pub struct Orders {
    /// Each order's item, by the ID that its worker has chosen.
    items: BTreeMap<String, String>,
    /// The mails that may not have been delivered, by order ID.
    outbox: BTreeMap<String, String>,
}

/// A change to the orders.
#[derive(Serialize, Deserialize)]
pub enum Command {
    /// Places an order. Replies `false` if its ID is taken, as when a worker repeats its work after a restart.
    Place {
        /// A globally unique ID. A counter would be issued again after a restore.
        id: String,
        /// The ordered item.
        item: String,
    },
    /// Records that these orders' mails were delivered.
    Delivered(Vec<String>),
}

/// A request for pairs of an order ID and a text.
#[derive(Serialize, Deserialize)]
pub enum Query {
    /// All orders' items.
    Items,
    /// The next undelivered mails.
    Outbox,
}

impl TypedMachine for Orders {
    type Command = Command;
    type Reply = bool;
    type Query = Query;
    type Answer = Vec<(String, String)>;

    fn apply(&mut self, command: Command, _: &mut ApplyContext) -> bool {
        match command {
            Command::Place { id, .. } if self.items.contains_key(&id) => return false,
            // Every replica runs this, also during a replay, so it only records the mail.
            Command::Place { id, item } => {
                self.outbox.insert(id.clone(), format!("Thank you for ordering {item}."));
                self.items.insert(id, item);
            }
            Command::Delivered(ids) => ids.iter().for_each(|id| drop(self.outbox.remove(id))),
        }
        true
    }

    fn query(&self, query: Query) -> Vec<(String, String)> {
        let (texts, len_max) = match query {
            Query::Items => (&self.items, usize::MAX),
            Query::Outbox => (&self.outbox, 100),
        };
        texts.iter().take(len_max).map(|(id, text)| (id.clone(), text.clone())).collect()
    }
}

/// [`Orders`], or a later release of it.
pub trait Release:
    TypedMachine<Command = Command, Reply = bool, Query = Query, Answer = Vec<(String, String)>>
    + Default
    + Serialize
    + DeserializeOwned
{
}

impl Release for Orders {}

/// A member's configuration.
#[derive(clap::Parser)]
pub struct Member {
    /// The data directory
    pub directory: PathBuf,
    /// The address for other members, such as /ip4/127.0.0.1/tcp/9490
    pub address: String,
    /// The address for workers and the coracle CLI, such as 127.0.0.1:9590
    pub grpc: String,
    /// The mail relay's host and port
    pub relay: String,
    /// The members of a new cluster
    #[arg(long, value_delimiter = ',')]
    pub peers: Vec<String>,
    /// The members of an existing cluster
    #[arg(long, value_delimiter = ',', conflicts_with = "peers")]
    pub join: Vec<String>,
}

/// Runs a member.
///
/// # Errors
/// Fails if the node cannot start, or has stopped.
pub async fn serve<M: Release>(member: Member) -> Result<()> {
    // Once the cluster has users, those who are not admins may only place orders.
    let access = TypedAccess::<M>::default().commands(|_user, command| matches!(command, Command::Place { .. }));
    let listeners = Server::builder().grpc(&member.grpc).typed_with(access).bind().await?;
    let builder = Node::builder()
        .address(&member.address)
        .storage(format!("file:{}", member.directory.display()))
        .state_machine(Typed::new(M::default()))
        .state_machine_name(NAME)
        .key_value_store(true)
        .replace_wiped(member.peers.len() > 1);
    let builder = match (&member.peers[..], &member.join[..]) {
        ([], []) => builder,
        (peers, []) => builder.peers(peers),
        (_, members) => builder.join(members),
    };
    let node = listeners.configure(builder).build().await?;
    let _server = listeners.serve(&node).await?;
    eprintln!("ready");
    Ok(node.while_leader(|token| send_mails::<M>(&node, &member.relay, token)).await?)
}

/// Delivers every mail at least once. A crash before `Delivered`, or an old leader, causes a repeat.
async fn send_mails<M: Release>(node: &Node, relay: &str, token: FencingToken) {
    loop {
        match timeout(Duration::from_secs(30), send_batch::<M>(node, relay, token)).await {
            Ok(Ok(0)) => {}
            Ok(Ok(_)) => continue,
            Ok(Err(error)) => eprintln!("cannot send mails: {error:#}"),
            Err(_) => eprintln!("cannot send mails: timed out"),
        }
        sleep(Duration::from_millis(200)).await;
    }
}

/// Sends the next mails as lines of `CLUSTER TERM "KEY" "TEXT"`, and returns their number. The relay answers each line
/// with `ok`, and drops it if it has seen the key before.
async fn send_batch<M: Release>(node: &Node, relay: &str, token: FencingToken) -> Result<usize> {
    let orders = node.typed::<M>()?;
    let mails = orders.query(Query::Outbox).await?;
    if mails.is_empty() {
        return Ok(0);
    }
    // Operators change this with `coracle put`.
    let signature = node.db().get("mail/signature").await?.unwrap_or_default();
    let mut relay = BufReader::new(TcpStream::connect(relay).await?);
    for (id, text) in &mails {
        let text = format!("{text} {}", String::from_utf8_lossy(&signature));
        relay.write_all(format!("{} {} {id:?} {text:?}\n", token.cluster, token.term).as_bytes()).await?;
        let mut answer = String::new();
        relay.read_line(&mut answer).await?;
        ensure!(answer.trim_end() == "ok", "the relay answered {answer:?}");
    }
    let count = mails.len();
    orders.propose(Command::Delivered(mails.into_iter().map(|(id, _)| id).collect())).await?;
    Ok(count)
}
