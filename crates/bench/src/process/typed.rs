//! Three nodes of Coracle with a typed state machine.

use std::marker::PhantomData;

use bytes::Bytes;
use coracle::prelude::*;
use tokio::runtime::Handle;

use super::{Failure, Settings, Subject, built::Nodes};

/// A state machine that adds up the sizes of its commands.
#[derive(Default, serde::Serialize, serde::Deserialize)]
pub(super) struct Sum(u64);

impl TypedMachine for Sum {
    type Command = Bytes;
    type Reply = ();
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, command: Bytes, _: &mut ApplyContext) {
        self.0 += command.len() as u64;
    }

    fn query(&self, (): ()) -> u64 {
        self.0
    }
}

/// A choice of threads for the nodes and state machines, and of the API that clients use.
pub(super) trait Setup: Send + 'static {
    /// Whether commands take effect exactly once.
    const HAS_SESSIONS: bool = true;

    fn configure(builder: Builder) -> Builder;
}

/// The state machine has a thread, and each node has a runtime, as without any further option.
pub(super) struct BuilderDefault;

impl Setup for BuilderDefault {
    fn configure(builder: Builder) -> Builder {
        builder.state_machine(Typed::new(Sum::default()))
    }
}

/// The state machine has a thread, but the nodes share the clients' runtime.
pub(super) struct OwnThread;

impl Setup for OwnThread {
    fn configure(builder: Builder) -> Builder {
        BuilderDefault::configure(builder).runtime(Handle::current())
    }
}

/// Everything runs on the clients' runtime.
pub(super) struct Inline;

impl Setup for Inline {
    fn configure(builder: Builder) -> Builder {
        builder.state_machine(Typed::new(Sum::default()).inline()).runtime(Handle::current())
    }
}

/// Like [`Inline`], without sessions.
pub(super) struct AtMostOnce;

impl Setup for AtMostOnce {
    const HAS_SESSIONS: bool = false;

    fn configure(builder: Builder) -> Builder {
        Inline::configure(builder)
    }
}

pub(super) struct TypedNodes<S> {
    nodes: Nodes,
    leader: TypedHandle<Sum>,
    setup: PhantomData<fn() -> S>,
}

impl<S: Setup> Subject for TypedNodes<S> {
    type Client = TypedHandle<Sum>;

    async fn start(settings: &Settings) -> Result<Self, Failure> {
        let nodes = Nodes::start(settings, S::configure).await?;
        Ok(TypedNodes { leader: nodes.leader().typed()?, nodes, setup: PhantomData })
    }

    fn client(&self) -> TypedHandle<Sum> {
        self.leader.clone()
    }

    async fn request(client: &TypedHandle<Sum>, command: Bytes) -> Result<(), Failure> {
        if S::HAS_SESSIONS {
            Ok(client.propose(command).await?)
        } else {
            Ok(client.propose_at_most_once(command).await?)
        }
    }

    async fn stop(self) {
        self.nodes.stop().await;
    }
}
