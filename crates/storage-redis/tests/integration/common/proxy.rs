//! A proxy before the server that injects network faults.

use std::{
    io::{Read, Write},
    net::Shutdown,
    os::unix::net::{UnixListener, UnixStream},
    path::{Path, PathBuf},
    sync::{
        Arc, Condvar, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
};

/// Forwards all data. It can close connections instead of forwarding replies, hold back all data, and change the
/// server's version.
pub(crate) struct Proxy {
    socket: PathBuf,
    plan: Arc<Plan>,
}

#[derive(Default)]
struct Plan {
    /// Requests that contain this text get no reply. An empty text matches no request.
    marker: Mutex<Vec<u8>>,
    /// Number of replies that are still to be dropped.
    left: AtomicUsize,
    /// Number of replies that were dropped.
    dropped: AtomicUsize,
    /// Whether all data is held back. To the server this looks like a client whose machine has crashed.
    is_frozen: Mutex<bool>,
    thawed: Condvar,
    /// Replaces the start of the version in replies to `INFO`.
    version: Mutex<&'static str>,
}

impl Proxy {
    /// Starts a proxy that listens at `socket` and connects to the server at `server`. Its threads end with the test
    /// process.
    pub(crate) fn start(socket: &Path, server: &Path) -> Proxy {
        let listener = UnixListener::bind(socket).unwrap();
        let plan = Arc::new(Plan::default());
        let (server, shared) = (server.to_owned(), plan.clone());
        thread::spawn(move || {
            for client in listener.incoming() {
                let (Ok(client), Ok(server)) = (client, UnixStream::connect(&server)) else { continue };
                let plan = shared.clone();
                let (from, to) = (client.try_clone().unwrap(), server.try_clone().unwrap());
                let is_doomed = Arc::new(Mutex::new(false));
                let doomed = is_doomed.clone();
                thread::spawn(move || {
                    pass(from, to, |bytes| {
                        if plan.dooms(bytes) {
                            *doomed.lock().unwrap() = true;
                        }
                        plan.wait();
                        true
                    })
                });
                let plan = shared.clone();
                thread::spawn(move || {
                    pass(server, client, |bytes| {
                        plan.change_version(bytes);
                        plan.wait();
                        let is_doomed = *is_doomed.lock().unwrap();
                        if is_doomed {
                            plan.dropped.fetch_add(1, Ordering::SeqCst);
                        }
                        !is_doomed
                    })
                });
            }
        });
        Proxy { socket: socket.to_owned(), plan }
    }

    pub(crate) fn socket(&self) -> &Path {
        &self.socket
    }

    /// Drops the replies to the next `count` requests that contain `marker`, and closes their connections.
    pub(crate) fn drop_replies(&self, count: usize, marker: &[u8]) {
        *self.plan.marker.lock().unwrap() = marker.to_vec();
        self.plan.left.store(count, Ordering::SeqCst);
    }

    /// Holds back all data from now on.
    pub(crate) fn freeze(&self) {
        *self.plan.is_frozen.lock().unwrap() = true;
    }

    /// Forwards the data that was held back, and all later data.
    pub(crate) fn thaw(&self) {
        *self.plan.is_frozen.lock().unwrap() = false;
        self.plan.thawed.notify_all();
    }

    /// Replaces the start of the server's version by `version`.
    pub(crate) fn change_version(&self, version: &'static str) {
        *self.plan.version.lock().unwrap() = version;
    }

    /// Returns the number of dropped replies.
    pub(crate) fn dropped_replies(&self) -> usize {
        self.plan.dropped.load(Ordering::SeqCst)
    }
}

impl Plan {
    fn wait(&self) {
        drop(self.thawed.wait_while(self.is_frozen.lock().unwrap(), |is_frozen| *is_frozen).unwrap());
    }

    fn change_version(&self, bytes: &mut [u8]) {
        const FIELD: &[u8] = b"redis_version:";
        let version = self.version.lock().unwrap().as_bytes();
        if let Some(at) = bytes.windows(FIELD.len()).position(|window| window == FIELD) {
            bytes[at + FIELD.len()..][..version.len()].copy_from_slice(version);
        }
    }

    fn dooms(&self, bytes: &[u8]) -> bool {
        let marker = self.marker.lock().unwrap();
        let is_marked = !marker.is_empty() && bytes.windows(marker.len()).any(|window| window == marker.as_slice());
        is_marked && self.left.fetch_update(Ordering::SeqCst, Ordering::SeqCst, |left| left.checked_sub(1)).is_ok()
    }
}

/// Forwards data while `may_pass` returns `true`, then closes both directions.
fn pass(mut from: UnixStream, mut to: UnixStream, mut may_pass: impl FnMut(&mut [u8]) -> bool) {
    let mut buffer = vec![0; 64 << 10];
    while let Ok(len) = from.read(&mut buffer) {
        if len == 0 || !may_pass(&mut buffer[..len]) || to.write_all(&buffer[..len]).is_err() {
            break;
        }
    }
    let _both = (from.shutdown(Shutdown::Both), to.shutdown(Shutdown::Both));
}
