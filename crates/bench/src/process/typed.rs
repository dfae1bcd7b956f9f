//! Three nodes of Coracle with a typed state machine.

use std::marker::PhantomData;

use bytes::Bytes;
use coracle::prelude::*;
use tokio::runtime::Handle;

use super::{
    Failure, Running, Settings, Subject,
    built::Nodes,
    tally::{Caller, Tally},
};

impl TypedMachine for Tally {
    type Command = Bytes;
    type Reply = u64;
    type Query = ();
    type Answer = Tally;

    fn apply(&mut self, command: Bytes, context: &mut ApplyContext) -> u64 {
        Tally::apply(self, context.index().0, &command)
    }

    fn query(&self, (): ()) -> Tally {
        self.clone()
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
        builder.state_machine(Typed::new(Tally::default()))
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
        builder.state_machine(Typed::new(Tally::default()).inline()).runtime(Handle::current())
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
    leader: TypedHandle<Tally>,
    setup: PhantomData<fn() -> S>,
}

impl<S: Setup> Subject for TypedNodes<S> {
    async fn start(settings: &Settings) -> Result<Self, Failure> {
        let nodes = Nodes::start(settings, S::configure).await?;
        Ok(TypedNodes { leader: nodes.leader().typed()?, nodes, setup: PhantomData })
    }
}

impl<S: Setup> Running for TypedNodes<S> {
    type Client = (TypedHandle<Tally>, Caller);

    fn client(&self, number: usize) -> Self::Client {
        (self.leader.clone(), Caller::new(number))
    }

    async fn request((leader, caller): &mut Self::Client) -> Result<(), Failure> {
        let command = caller.command.clone();
        let reply =
            if S::HAS_SESSIONS { leader.propose(command).await? } else { leader.propose_at_most_once(command).await? };
        caller.check(reply)
    }

    async fn finish(self, sent: &[u64]) -> Result<(), Failure> {
        let mut replicas = Vec::new();
        for node in &self.nodes.all {
            replicas.push(node.typed::<Tally>()?.query(()).await?);
        }
        self.nodes.stop().await;
        Tally::check(&replicas, sent)
    }
}
