//! Typed state machines on Coracle, with all defaults.

use std::{collections::HashMap, ops::Range, sync::Arc};

use bytes::Bytes;
use coracle::{core::Rng, prelude::*, typed::TypedExternal};

use super::{
    NODES,
    host::{Application, Options, START_TIMEOUT, map_key},
    sqlite::{Command, Sqlite},
};
use crate::{
    bank::{Bank, TIMEOUT, Teller, Transfer, teller},
    payload,
    process::Failure,
};

#[derive(Default, serde::Serialize, serde::Deserialize)]
pub(super) struct Values(HashMap<String, Bytes>);

impl TypedMachine for Values {
    type Command = (String, Bytes);
    type Reply = ();
    type Query = String;
    type Answer = Option<Bytes>;

    fn apply(&mut self, (key, value): (String, Bytes), _: &mut ApplyContext) {
        self.0.insert(key, value);
    }

    fn query(&self, key: String) -> Option<Bytes> {
        self.0.get(&key).cloned()
    }
}

/// A node, and a handle to its state machine.
#[derive(Clone)]
pub(super) struct Member<H> {
    node: Arc<Node>,
    handle: H,
}

pub(super) type Map = Member<TypedHandle<Values>>;
pub(super) type TableLedger = Member<Teller>;
pub(super) type SqliteLedger = Member<TypedHandle<TypedExternal<Sqlite>>>;

async fn start(builder: Builder, options: &Options) -> Result<Arc<Node>, Failure> {
    let peers = Vec::from_iter(options.ports[..NODES].iter().map(|port| format!("/ip4/127.0.0.1/tcp/{port}")));
    let storage = format!("file:{}", options.dir.join("node").display());
    let node = builder.address(&peers[options.node]).peers(&peers).storage(storage).build().await?;
    node.wait_for_leader(START_TIMEOUT).await.ok_or("no leader was elected in time")?;
    Ok(Arc::new(node))
}

impl Application for Map {
    async fn start(options: &Options) -> Result<Map, Failure> {
        let node = start(Node::builder().state_machine(Typed::new(Values::default())), options).await?;
        Ok(Member { handle: node.typed()?, node })
    }

    async fn is_leader(&self) -> bool {
        self.node.is_leader()
    }

    async fn request(&self, keys: u64, rng: &mut Rng) -> Result<(), Failure> {
        Ok(self.handle.propose((map_key(keys, rng), payload())).await?)
    }
}

impl Application for TableLedger {
    async fn start(options: &Options) -> Result<TableLedger, Failure> {
        let node = start(Node::builder().state_machine(Typed::new(Bank::default())), options).await?;
        Ok(Member { handle: teller(&node)?, node })
    }

    async fn is_leader(&self) -> bool {
        self.node.is_leader()
    }

    async fn load(&self, numbers: Range<u64>) -> Result<(), Failure> {
        Ok(self.handle.load_accounts(numbers).await?)
    }

    async fn request(&self, accounts: u64, rng: &mut Rng) -> Result<(), Failure> {
        self.handle.transfer(Transfer::among(accounts, rng)).await?.map_err(|()| "a transfer was refused")?;
        Ok(())
    }
}

impl Application for SqliteLedger {
    async fn start(options: &Options) -> Result<SqliteLedger, Failure> {
        let database = TypedExternal::new(Sqlite::open(&options.dir.join("database"))?).await?;
        let node = start(Node::builder().state_machine(database), options).await?;
        Ok(Member { handle: node.typed()?.with_timeout(TIMEOUT), node })
    }

    async fn is_leader(&self) -> bool {
        self.node.is_leader()
    }

    async fn load(&self, numbers: Range<u64>) -> Result<(), Failure> {
        Ok(self.handle.propose(Command::Open(numbers)).await??)
    }

    async fn request(&self, accounts: u64, rng: &mut Rng) -> Result<(), Failure> {
        Ok(self.handle.propose(Command::Transfer(Transfer::among(accounts, rng))).await??)
    }
}
