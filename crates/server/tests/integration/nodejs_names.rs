//! Uses each Coracle name in the tables of `docs/reference/nodejs.md`, so that a wrong one does not compile.
//! `cargo xtask tidy` checks that none is missing here.

#![expect(dead_code, reason = "compiling is the check")]

use std::{ops::Bound, time::Duration};

use coracle::{
    Builder, CompactionPolicy, ExternalState, Groups, GroupsBuilder, JoinRole, MemoryNetwork, MessageSummary, Node,
    NodeOptions, NodeStatus, Observation, Observer, PeerStatistics, PreparedNode, RedisClient, TcpOptions,
    client::Client,
    core::{Body, MembershipChange, NodeId},
    level::{
        Error, KeyRange, Level, ReadAt, Scan, Snapshot, Step, Sublevel, Transaction, WriteBatch, handle::SublevelPath,
    },
    storage::{Closable, KvStore, LogStore, StateMachine},
    transport::{
        Host,
        datagram::Datagrams,
        session::{Adapter, Connection},
    },
    typed::TypedExternalState,
};
use coracle_discovery::Discovery;
use coracle_storage_redis::RedisUrl;
use coracle_transport_tcp::TcpTransport;
use futures_util::Stream;

macro_rules! functions {
    ($($function:expr),* $(,)?) => { $(let _ = $function;)* };
}

macro_rules! fields {
    ($($owner:ident::$field:ident),* $(,)?) => { $(let _ = |it: $owner| { let _ = &it.$field; };)* };
}

macro_rules! variants {
    ($($owner:ident::$variant:ident),* $(,)?) => { $(let _ = |it| matches!(it, $owner::$variant { .. });)* };
}

fn builders(builder: fn() -> Builder, client: RedisClient, options: NodeOptions) {
    functions! {
        Builder::build, Builder::command_timeout, Builder::discover, Builder::election_timeout,
        Builder::handle_options, Builder::heartbeat_interval, Builder::prepare, Builder::standby, Builder::store,
        Builder::transport, Groups::builder, Groups::group, PreparedNode::listen, Discovery::start,
    }
    functions! {
        Builder::address(builder(), ""), Builder::bind(builder(), ""), Builder::cluster(builder(), ""),
        Builder::id_generator(builder(), || NodeId(1)), Builder::join(builder(), [""]),
        Builder::metadata(builder(), ""), Builder::peers(builder(), [""]), Builder::storage(builder(), ""),
        Builder::redis_client(builder(), client, ""), GroupsBuilder::bind(Groups::builder(), ""),
        CompactionPolicy::new(|_| None),
    }
    functions! {
        options.replica.forward_timeout, options.replica.leader_wait, options.replica.log_entries_kept,
        options.replica.raft.append_bytes_max, options.replica.snapshot_chunk_bytes, options.replica.snapshot_window,
    }
    fields!(TcpOptions::idle_timeout);
    functions!(RedisUrl::namespace);
}

async fn node(node: Node, _: MembershipChange, _: MemoryNetwork, _: TcpTransport) {
    functions!(Node::builder, Node::db, Node::kv, Node::leave, Node::shutdown, Observer::next, Client::members);
    fields! {
        NodeStatus::applied_index, NodeStatus::commit_index, NodeStatus::durable_index, NodeStatus::leader,
        NodeStatus::members, NodeStatus::term, MessageSummary::latency, MessageSummary::term,
        PeerStatistics::connected_since, PeerStatistics::received_by_type, PeerStatistics::round_trip,
        PeerStatistics::sent_by_type,
    }
    functions! {
        NodeStatus::role, Node::id, Node::is_leader, Node::is_running, Node::join, Node::metadata, Node::observe,
        Node::peers, Node::read_barrier, Node::set_timeouts, Node::subscribe, Node::wait_until_applied, Node::weaken,
        Node::propose(&node, "").await, Node::propose_applied_on(&node, NodeId(1), "", Duration::ZERO).await,
        Node::set_metadata(&node, "", Duration::ZERO).await,
    }
    variants! {
        Observation::Applied, Observation::ElectionStarted, Observation::Error, Observation::HeartbeatTimeout,
        Observation::LeaderChanged, Observation::Loaded, Observation::MemberJoined, Observation::MemberLeft,
        Observation::MessageReceived, Observation::MessageSent, Observation::PeerConnected,
        Observation::PeerConnecting, Observation::PeerDisconnected, Observation::PeerReconnected,
        Observation::RoleChanged, Observation::Started, Observation::Stopped, Observation::Warning, JoinRole::Learner,
        Body::AppendEntries, Body::Heartbeat, Body::InstallSnapshot, Body::Propose, Body::RequestVote, Body::TimeoutNow,
    }
    tracing::debug!("logging");
}

fn traits<A: Adapter, C: Connection, D: Datagrams, E: ExternalState, T: TypedExternalState>() {
    macro_rules! methods {
        ($type:ty: $($trait:ident::$method:ident),* $(,)?) => { $(let _ = <$type as $trait>::$method;)* };
    }
    methods!(A: Adapter::bind, Adapter::connect, Adapter::serve, Adapter::supports);
    methods!(C: Connection::add_frame, Connection::close, Connection::read, Connection::write);
    methods!(D: Datagrams::receive, Datagrams::send);
    methods!(E: ExternalState::refresh, ExternalState::updated);
    methods!(T: TypedExternalState::apply);
    methods!(dyn Host: Host::unreachable);
    methods!(dyn Closable: Closable::close);
    methods!(dyn LogStore: LogStore::recover, LogStore::write);
    methods!(dyn KvStore: KvStore::replace_begin, KvStore::write);
    methods! {
        dyn StateMachine: StateMachine::applied, StateMachine::apply, StateMachine::install, StateMachine::snapshot,
    }
}

async fn level(db: Level, users: Sublevel<String, String>, snapshot: Snapshot, batch: &mut WriteBatch, _: Transaction) {
    functions! {
        Level::batch, Level::close, Level::write, Level::snapshot, Level::watch(&db, KeyRange::all()).await,
        Level::count(&db, KeyRange::all()).await, Level::del(&db, "").await, Level::get(&db, "").await,
        Level::increment(&db, "", 1).await, Level::put(&db, "", "").await, db.get_many([""]).await,
        db.contains_key("").await, db.contains_many([""]).await, db.reading_at(ReadAt::Stale),
        db.clear(KeyRange::all()).limit(1).reverse().at(&snapshot), db.clone().after_write(|_| ()),
        db.clone().before_write(|_, _| Ok(())),
    }
    functions! {
        Level::scan(&db, "a".."b"), Level::scan::<&str>(&db, (Bound::Excluded("a"), Bound::Unbounded)),
        Level::sublevel::<String, String>(&db, ["a", "b"]), SublevelPath::separator, batch.sublevel(&users),
        snapshot.sublevel(&users), users.prefix(), users.path(), users.encode_key(""),
    }
    let all = || db.scan("a"..="b");
    let mut scan: Scan = all();
    functions! {
        Scan::keys(all()), Scan::values(all()), Scan::limit(all(), 1), Scan::reverse(all()), scan.seek(""),
        scan.next().await, scan.next_many(1).await, scan.returned(), Stream::size_hint(&scan), scan.collect_all().await,
    }
    variants! {
        Step::Delete, Step::Put, Error::NotLeader, Error::Unavailable, Error::Unknown, Error::Unsupported,
        Error::Closed, Error::Codec, Error::InvalidName, Error::Rejected, Error::SnapshotGone,
    }
    let _: Option<()> = None;
}

fn presence() {
    use coracle_presence::{Error, Event, Options, Presence, Store};

    functions!(Presence::join, Presence::leave, Presence::next_death, Presence::nodes);
    functions!(Store::redis, Store::from_redis_client);
    fields! {
        Options::cluster_id, Options::heartbeat_interval, Options::node_id, Options::poll_interval, Options::timeout,
    }
    variants!(Error::Duplicate, Error::InvalidOptions, Event::Down);
}
