//! Three nodes of Coracle with a typed state machine.

use bytes::Bytes;
use coracle::{MemoryNetwork, prelude::*};
use tokio::runtime::Handle;

use super::{Failure, Settings, Subject, ours::DEADLINE};

const ADDRESSES: [&str; 3] = ["/memory/1", "/memory/2", "/memory/3"];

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

/// Three nodes, whose state machines run inline or on their own threads. With sessions, commands take effect exactly
/// once.
pub(super) struct TypedNodes<const IS_INLINE: bool, const HAS_SESSIONS: bool> {
    nodes: [Node; 3],
    leader: TypedHandle<Sum>,
}

impl<const IS_INLINE: bool, const HAS_SESSIONS: bool> Subject for TypedNodes<IS_INLINE, HAS_SESSIONS> {
    type Client = TypedHandle<Sum>;

    async fn start(settings: &Settings) -> Result<Self, Failure> {
        let network = MemoryNetwork::new();
        let start = |at: usize| {
            let machine = Typed::new(Sum::default());
            Node::builder()
                .address(ADDRESSES[at])
                .peers(ADDRESSES)
                .network(&network)
                .storage("memory:")
                .runtime(Handle::current())
                .state_machine(if IS_INLINE { machine.inline() } else { machine })
                .heartbeat_interval(settings.heartbeat)
                .election_timeout(settings.election_timeout.0..=settings.election_timeout.1)
                .options(|options| {
                    options.replica.log_entries_max = settings.snapshot_every;
                    options.replica.log_entries_kept = settings.entries_kept;
                })
                .build()
        };
        let nodes: [Node; 3] = tokio::try_join!(start(0), start(1), start(2))?.into();
        let elected = nodes[0].wait_for_leader(DEADLINE).await.ok_or("no leader was elected in time")?;
        let leader = nodes.iter().find(|node| node.id() == elected).ok_or("the leader is not one of the nodes")?;
        Ok(TypedNodes { leader: leader.typed()?, nodes })
    }

    fn client(&self) -> TypedHandle<Sum> {
        self.leader.clone()
    }

    async fn write(client: &TypedHandle<Sum>, command: Bytes) -> Result<(), Failure> {
        if HAS_SESSIONS { Ok(client.propose(command).await?) } else { Ok(client.propose_at_most_once(command).await?) }
    }

    async fn stop(self) {
        let [first, second, third] = &self.nodes;
        tokio::join!(first.shutdown(), second.shutdown(), third.shutdown());
    }
}
