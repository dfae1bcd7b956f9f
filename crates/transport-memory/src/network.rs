//! The network's listeners and partitions.

use std::{
    collections::{HashMap, HashSet},
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
};

use coracle_transport::{Address, Host, TransportError};
use parking_lot::Mutex;

use crate::transport::{MemoryTransport, Shared};

/// An in-process network. Clones share it.
#[derive(Clone, Default)]
pub struct MemoryNetwork {
    state: Arc<Mutex<State>>,
    /// Incremented whenever the listeners or the cuts change. A cached connection is valid until then.
    changes: Arc<AtomicU64>,
}

#[derive(Default)]
struct State {
    listeners: HashMap<u64, Listener>,
    /// Number of listeners so far, which distinguishes successive listeners on the same address.
    generation: u64,
    /// Disconnected address pairs, smaller address first.
    cut: HashSet<(u64, u64)>,
    isolated: HashSet<u64>,
}

/// A transport that is listening on an address.
#[derive(Clone)]
pub(crate) struct Listener {
    pub(crate) generation: u64,
    pub(crate) host: Arc<dyn Host>,
    pub(crate) shared: Weak<Shared>,
}

impl MemoryNetwork {
    /// Creates an empty network.
    pub fn new() -> MemoryNetwork {
        MemoryNetwork::default()
    }

    /// Creates a transport on this network.
    pub fn transport(&self) -> MemoryTransport {
        MemoryTransport::new(self.clone())
    }

    /// Cuts the connections between `/memory/a` and `/memory/b` in both directions, and prevents new ones.
    pub fn disconnect(&self, a: u64, b: u64) {
        self.change(|state| state.cut.insert((a.min(b), a.max(b))));
        self.drop_broken();
    }

    /// Allows connections again after [`MemoryNetwork::disconnect`].
    pub fn reconnect(&self, a: u64, b: u64) {
        self.change(|state| state.cut.remove(&(a.min(b), a.max(b))));
    }

    /// Cuts all connections to and from `/memory/id`, and prevents new ones.
    pub fn isolate(&self, id: u64) {
        self.change(|state| state.isolated.insert(id));
        self.drop_broken();
    }

    /// Allows connections again after [`MemoryNetwork::isolate`].
    pub fn rejoin(&self, id: u64) {
        self.change(|state| state.isolated.remove(&id));
    }

    /// Allows all connections again.
    pub fn heal(&self) {
        self.change(|state| {
            state.cut.clear();
            state.isolated.clear();
        });
    }

    /// Binds the address `id`, or the lowest free address if `id` is 0.
    pub(crate) fn bind(&self, id: u64, host: Arc<dyn Host>, shared: &Arc<Shared>) -> Result<u64, TransportError> {
        let mut state = self.state.lock();
        let id = if id == 0 { (1..).find(|id| !state.listeners.contains_key(id)).unwrap_or(u64::MAX) } else { id };
        if state.listeners.contains_key(&id) {
            let source = std::io::Error::from(std::io::ErrorKind::AddrInUse);
            return Err(TransportError::Listen { address: Address::memory(id).to_string(), source });
        }
        state.generation += 1;
        let listener = Listener { generation: state.generation, host, shared: Arc::downgrade(shared) };
        state.listeners.insert(id, listener);
        drop(state);
        self.change(|_| {});
        Ok(id)
    }

    /// Frees the address, and closes the connections to it.
    pub(crate) fn unbind(&self, id: u64) {
        let removed = self.change(|state| state.listeners.remove(&id));
        if removed.is_some() {
            self.drop_broken();
        }
    }

    /// Returns the number of changes so far. A later result of [`reach`](MemoryNetwork::reach) is valid as long as this
    /// number stays the same.
    pub(crate) fn changes(&self) -> u64 {
        self.changes.load(Ordering::Acquire)
    }

    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let changed = change(&mut self.state.lock());
        self.changes.fetch_add(1, Ordering::AcqRel);
        changed
    }

    /// Returns the listener at `to`, unless the connection from `from` is cut. A transport that does not listen has no
    /// address, and is affected only by the isolation of `to`.
    pub(crate) fn reach(&self, from: Option<u64>, to: u64) -> Option<Listener> {
        let state = self.state.lock();
        let is_cut = |from: u64| state.isolated.contains(&from) || state.cut.contains(&(from.min(to), from.max(to)));
        if state.isolated.contains(&to) || from.is_some_and(is_cut) {
            return None;
        }
        state.listeners.get(&to).cloned()
    }

    /// Makes every transport close its invalid connections. No lock is held while the transports call their hosts.
    fn drop_broken(&self) {
        let all: Vec<Arc<Shared>> =
            self.state.lock().listeners.values().filter_map(|listener| listener.shared.upgrade()).collect();
        for shared in all {
            shared.drop_broken();
        }
    }
}
