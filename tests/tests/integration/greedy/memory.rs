//! A memory cap that needs no cgroup, and so no privileges.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
        mpsc::{self, RecvTimeoutError},
    },
    thread::Scope,
    time::Duration,
};

use coracle_tests::node::Node;

pub(super) const CAP_BYTES: u64 = 1 << 30;
const INTERVAL: Duration = Duration::from_millis(20);

/// Kills a node whose resident memory has exceeded [`CAP_BYTES`], until this is dropped.
pub(super) struct Cap {
    seen: Arc<Seen>,
    _stop: mpsc::Sender<()>,
}

#[derive(Default)]
struct Seen {
    peak: AtomicU64,
    violation: OnceLock<String>,
}

impl Cap {
    pub(super) fn enforce<'scope>(scope: &'scope Scope<'scope, '_>, nodes: &'scope [Node]) -> Cap {
        let (stop, stopped) = mpsc::channel();
        let cap = Cap { seen: Arc::default(), _stop: stop };
        let seen = Arc::clone(&cap.seen);
        scope.spawn(move || {
            while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                nodes.iter().for_each(|node| seen.check(node));
            }
        });
        cap
    }

    /// Returns the largest sample of any node's resident memory since the previous call.
    pub(super) fn take_peak(&self) -> u64 {
        self.seen.peak.swap(0, Relaxed)
    }

    /// Describes the first node that has exited or was killed.
    pub(super) fn violation(&self) -> Option<&String> {
        self.seen.violation.get()
    }
}

impl Seen {
    fn check(&self, node: &Node) {
        self.peak.fetch_max(node.resident_bytes().unwrap_or_default(), Relaxed);
        // The kernel's high-water mark includes peaks between two samples.
        match node.peak_bytes() {
            Some(bytes) if bytes <= CAP_BYTES => {}
            Some(bytes) => {
                self.violation.get_or_init(|| format!("{} was killed at {} MiB", node.name, bytes >> 20));
                node.signal("KILL");
            }
            None => drop(self.violation.set(format!("{} has exited", node.name))),
        }
    }
}
