//! Checks typed replicas' states against each other, and against the next release.

use std::{fs, path::Path, sync::Arc};

use coracle_core::{Entry, EntryBatch, EntryKind, Index, LogRead};
use coracle_node::Consistency;
use coracle_storage::MachineRoles;
use coracle_typed::{
    Typed, TypedMachine,
    internal::{Dump, Fixture, Link},
    wire::{Query, Response},
};

use super::TestCluster;
use crate::{Node, overlay::engine_in_memory};

/// Number of attempts to catch all replicas at one index, while the test keeps writing.
const ATTEMPTS_MAX: usize = 5;

impl TestCluster {
    /// Returns whether the nodes have recorded their versions and the initial state, as far as the log can hold it.
    pub(super) fn has_recorded_start(&self) -> bool {
        self.nodes().iter().all(|node| {
            node.typed_link().is_none_or(|link| {
                let is_due =
                    link.initial_entry().is_some() && link.initial().is_at_risk(node.group().raft_status().base_index);
                !is_due
                    && link.chore(node.id()).is_none()
                    && !link.is_seed_due(node.group().raft_status().membership.cluster)
            })
        })
    }

    /// Compares the running typed replicas. Returns a warning if they only differ in ways that correct replicas may.
    pub(super) async fn compare_states(&self) -> Option<String> {
        let mut dumps = self.dumps().await;
        for _ in 1..ATTEMPTS_MAX {
            if dumps.windows(2).all(|pair| pair[0].2.index == pair[1].2.index) {
                break;
            }
            dumps = self.dumps().await;
        }
        self.assert_no_fault();
        let mut warning = None;
        for (at, (node, link, dump)) in dumps.iter().enumerate() {
            let mut comparable = dumps[..at].iter().filter(|it| it.2.index == dump.index && it.1.is_same_release(link));
            let Some((first, _, expected)) = comparable.next() else { continue };
            let Some(difference) = expected.difference(dump) else { continue };
            let text = format!("nodes {first} and {node} differ at index {}: {}", dump.index, difference.description);
            assert!(
                difference.is_warning,
                "replicas have diverged: {text}\n{} must be deterministic",
                link.type_name()
            );
            warning.get_or_insert(text);
        }
        warning
    }

    async fn dumps(&self) -> Vec<(usize, Arc<Link>, Dump)> {
        let mut dumps = Vec::new();
        for (index, node) in self.running() {
            let Some(link) = node.typed_link() else { continue };
            let response = node.query(Query::Dump.encode(), Consistency::Stale).await;
            let dump = response.ok().and_then(|response| Dump::from_response(&response.data));
            dumps.extend(dump.map(|dump| (index, link, dump)));
        }
        dumps
    }

    /// Saves the log and a snapshot of an in-memory [typed state machine](crate::typed), unless `path` exists.
    ///
    /// Commit the file, and pass it to [`replay_fixture`] in the tests of every later release.
    pub async fn save_fixture(&self, path: impl AsRef<Path>) {
        let path = path.as_ref();
        if path.exists() {
            return;
        }
        self.converge().await;
        let leader = self.leader().await;
        let saved = self.fixture(leader, &self.node(leader)).await.and_then(|fixture| {
            let folder = path.parent().map_or(Ok(()), fs::create_dir_all);
            folder.and_then(|()| fs::write(path, fixture.encode())).map_err(|error| error.to_string())
        });
        saved.unwrap_or_else(|why| panic!("cannot save {}: {why}", path.display()));
    }

    async fn fixture(&self, index: usize, node: &Node) -> Result<Fixture, String> {
        const UNSUPPORTED: &str = "a fixture needs a state machine that is wrapped in Typed";
        node.typed_link().ok_or(UNSUPPORTED)?;
        let response = node.query(Query::Snapshot.encode(), Consistency::Linearizable).await;
        let response = response.map_err(|error| error.to_string())?.data;
        let (applied, snapshot) = match Response::decode(&response) {
            Some(Response::Done(answer)) => answer.split_first_chunk().ok_or(UNSUPPORTED)?,
            Some(Response::Unencodable(why) | Response::Panicked(why)) => return Err(why.to_owned()),
            _ => return Err(UNSUPPORTED.to_owned()),
        };
        let applied = Index(u64::from_be_bytes(*applied));
        let log = self.log(index);
        let group = node.status().group;
        // Storing the initial state may have deleted the first entry, which holds the base's membership.
        let base = log.recover(group, 0).map_err(|error| error.to_string())?.base;
        let first = base.membership.filter(|_| base.index == Index(1)).map(|membership| {
            EntryBatch::new(base.index, base.term, [Entry { kind: EntryKind::Membership, data: membership.encode() }])
        });
        match log
            .read(group, Index(1 + u64::from(first.is_some())), applied, usize::MAX)
            .map_err(|error| error.to_string())?
        {
            LogRead::Entries(entries) => Ok(Fixture {
                entries: first.into_iter().chain(entries).collect(),
                snapshot: response.slice_ref(snapshot),
            }),
            _ => Err("the log has been compacted; propose fewer commands".to_owned()),
        }
    }
}

/// Checks that this release can take over the data from the release that [saved](TestCluster::save_fixture) a fixture.
/// Returns the state, for further assertions.
///
/// The log is replayed in one state machine from `open`, and the snapshot is loaded into another.
///
/// # Panics
/// Panics if the file cannot be read, if a command or the snapshot does not decode, or if the two states differ. The
/// message shows the first difference.
#[track_caller]
pub fn replay_fixture<M: TypedMachine>(path: impl AsRef<Path>, mut open: impl FnMut() -> Typed<M>) -> M {
    let path = path.as_ref();
    let open = || {
        let mut machine = open();
        if let Some(tables) = machine.tables() {
            engine_in_memory().and_then(|engine| tables.attach(engine)).unwrap_or_else(|error| panic!("{error}"));
        }
        machine
    };
    let fixture = fs::read(path).map_err(|error| error.to_string()).and_then(|bytes| Fixture::decode(&bytes));
    match fixture.and_then(|fixture| fixture.replay(open)) {
        Ok(machine) => machine,
        Err(why) => panic!("cannot replay {}: {why}", path.display()),
    }
}
