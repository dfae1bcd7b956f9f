//! Network faults between a store and its server.

use std::{collections::BTreeSet, path::PathBuf, sync::Arc};

use coracle_storage_redis::RedisUrl;
use coracle_test_kit::proxy::{Action, Kind, Packet, Proxy};
use parking_lot::Mutex;

use super::{Server, url_of};

/// Path to a server through a proxy. It forwards all data until it is told otherwise.
pub(crate) struct Network {
    proxy: Proxy,
    socket: PathBuf,
    plan: Arc<Mutex<Plan>>,
}

#[derive(Default)]
struct Plan {
    /// Requests that contain this text get no reply.
    marker: String,
    /// Number of replies that are still to be dropped.
    left: usize,
    /// Numbers of the connections whose next reply will be dropped.
    doomed: BTreeSet<usize>,
    /// Number of replies that were dropped.
    dropped: usize,
    /// Replaces the start of the version in replies to `INFO`.
    version: &'static str,
}

impl Network {
    /// Starts a proxy whose socket has this name in the server's directory.
    pub(crate) fn to(server: &Server, name: &str) -> Network {
        let socket = server.dir.path().join(name);
        let proxy = Proxy::listen(socket.clone()).unwrap();
        let plan = Arc::new(Mutex::new(Plan::default()));
        let shared = plan.clone();
        proxy.set_rule(move |packet| shared.lock().apply(packet));
        proxy.open(server.socket());
        Network { proxy, socket, plan }
    }

    pub(crate) fn url(&self, namespace: &str) -> RedisUrl {
        url_of(&self.socket, namespace)
    }

    /// Drops the replies to the next `count` requests that contain `marker`, and closes their connections.
    pub(crate) fn drop_replies(&self, count: usize, marker: &str) {
        let mut plan = self.plan.lock();
        marker.clone_into(&mut plan.marker);
        plan.left = count;
    }

    /// Holds back all data from now on. To the server this looks like a client whose machine has crashed.
    pub(crate) fn freeze(&self) {
        self.proxy.hold(|packet| packet.kind == Kind::Data);
    }

    /// Forwards the data that was held back, and all later data.
    pub(crate) fn thaw(&self) {
        self.proxy.release();
    }

    /// Replaces the start of the server's version by `version`.
    pub(crate) fn change_version(&self, version: &'static str) {
        self.plan.lock().version = version;
    }

    /// Returns the number of dropped replies.
    pub(crate) fn dropped_replies(&self) -> usize {
        self.plan.lock().dropped
    }
}

impl Plan {
    fn apply(&mut self, packet: &mut Packet<'_>) -> Action {
        const FIELD: &str = "redis_version:";
        if packet.is_request {
            if self.left > 0 && packet.find(&self.marker).is_some() {
                self.left -= 1;
                self.doomed.insert(packet.connection.number);
            }
        } else if packet.kind == Kind::Data && self.doomed.remove(&packet.connection.number) {
            self.dropped += 1;
            return Action::Close;
        } else if let Some(at) = packet.find(FIELD) {
            packet.bytes[at + FIELD.len()..][..self.version.len()].copy_from_slice(self.version.as_bytes());
        }
        Action::Forward
    }
}
