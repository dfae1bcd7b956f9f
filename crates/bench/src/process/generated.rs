//! The same state machine twice: with a generated client, and with enums and calls written by hand.

use bytes::Bytes;
use coracle::prelude::*;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;

use super::{
    Failure, Running, Settings, Subject,
    built::Nodes,
    tally::{Caller, Tally},
};

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Generated(Tally);

#[coracle::machine(name = "tally")]
impl Generated {
    pub fn count(&mut self, context: &mut ApplyContext, data: Bytes) -> u64 {
        Tally::apply(&mut self.0, context.index().0, &data)
    }

    pub fn reset(&mut self) {
        self.0 = Tally::default();
    }

    pub fn tally(&self) -> Tally {
        self.0.clone()
    }
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct ByHand(Tally);

#[derive(Serialize, Deserialize)]
pub(super) enum Command {
    Count { data: Bytes },
    Reset,
}

#[derive(Serialize, Deserialize)]
pub(super) enum Reply {
    Count(u64),
    Reset,
}

impl TypedMachine for ByHand {
    type Command = Command;
    type Reply = Reply;
    type Query = ();
    type Answer = Tally;

    fn apply(&mut self, command: Command, context: &mut ApplyContext) -> Reply {
        match command {
            Command::Count { data } => Reply::Count(Tally::apply(&mut self.0, context.index().0, &data)),
            Command::Reset => {
                self.0 = Tally::default();
                Reply::Reset
            }
        }
    }

    fn query(&self, (): ()) -> Tally {
        self.0.clone()
    }
}

/// The calls that both have.
pub(super) trait Calls: TypedMachine + Default + Serialize + for<'de> Deserialize<'de> {
    type Client: Send + Sync;

    fn connect(handle: TypedHandle<Self>) -> Self::Client;
    fn send(client: &Self::Client, data: Bytes) -> impl Future<Output = Result<u64, TypedError>> + Send;
    fn read(client: &Self::Client) -> impl Future<Output = Result<Tally, TypedError>> + Send;
}

impl Calls for Generated {
    type Client = GeneratedClient<TypedHandle<Generated>>;

    fn connect(handle: TypedHandle<Generated>) -> Self::Client {
        GeneratedClient::new(handle)
    }

    fn send(client: &Self::Client, data: Bytes) -> impl Future<Output = Result<u64, TypedError>> + Send {
        client.count(data)
    }

    fn read(client: &Self::Client) -> impl Future<Output = Result<Tally, TypedError>> + Send {
        client.tally().into_future()
    }
}

impl Calls for ByHand {
    type Client = TypedHandle<ByHand>;

    fn connect(handle: TypedHandle<ByHand>) -> Self::Client {
        handle
    }

    async fn send(client: &Self::Client, data: Bytes) -> Result<u64, TypedError> {
        match client.propose(Command::Count { data }).await? {
            Reply::Count(count) => Ok(count),
            Reply::Reset => Err(TypedError::Reply("it belongs to another command".to_owned())),
        }
    }

    fn read(client: &Self::Client) -> impl Future<Output = Result<Tally, TypedError>> + Send {
        client.query(())
    }
}

/// Three nodes that run on the clients' runtime.
pub(super) struct CalledNodes<M> {
    nodes: Nodes,
    leader: TypedHandle<M>,
}

impl<M: Calls> Subject for CalledNodes<M> {
    async fn start(settings: &Settings) -> Result<Self, Failure> {
        let configure =
            |builder: Builder| builder.state_machine(Typed::new(M::default()).inline()).runtime(Handle::current());
        let nodes = Nodes::start(settings, configure).await?;
        Ok(CalledNodes { leader: nodes.leader().typed()?, nodes })
    }
}

impl<M: Calls> Running for CalledNodes<M> {
    type Client = (M::Client, Caller);

    fn client(&self, number: usize) -> Self::Client {
        (M::connect(self.leader.clone()), Caller::new(number))
    }

    async fn request((client, caller): &mut Self::Client) -> Result<(), Failure> {
        let reply = M::send(client, caller.command.clone()).await?;
        caller.check(reply)
    }

    async fn finish(self, sent: &[u64]) -> Result<(), Failure> {
        let mut replicas = Vec::new();
        for node in &self.nodes.all {
            replicas.push(M::read(&M::connect(node.typed()?)).await?);
        }
        self.nodes.stop().await;
        Tally::check(&replicas, sent)
    }
}
