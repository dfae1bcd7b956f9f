//! A typed state machine on Coracle, with all defaults.

use std::{collections::HashMap, sync::Arc};

use bytes::Bytes;
use coracle::prelude::*;

use super::{
    NODES,
    host::{Map, Options, START_TIMEOUT},
};
use crate::{payload, process::Failure};

#[derive(Default, serde::Serialize, serde::Deserialize)]
struct Values(HashMap<String, Bytes>);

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

#[derive(Clone)]
pub(super) struct Ours {
    node: Arc<Node>,
    values: TypedHandle<Values>,
}

impl Map for Ours {
    async fn start(options: &Options) -> Result<Ours, Failure> {
        let peers = Vec::from_iter(options.ports[..NODES].iter().map(|port| format!("/ip4/127.0.0.1/tcp/{port}")));
        let node = Node::builder()
            .address(&peers[options.node])
            .peers(&peers)
            .storage(format!("file:{}", options.dir.display()))
            .state_machine(Typed::new(Values::default()))
            .build()
            .await?;
        node.wait_for_leader(START_TIMEOUT).await.ok_or("no leader was elected in time")?;
        Ok(Ours { values: node.typed()?, node: Arc::new(node) })
    }

    async fn is_leader(&self) -> bool {
        self.node.is_leader()
    }

    async fn put(&self, key: String) -> Result<(), Failure> {
        Ok(self.values.propose((key, payload())).await?)
    }
}
