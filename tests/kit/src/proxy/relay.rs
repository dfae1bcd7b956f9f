//! The threads that accept connections and copy their bytes.

use std::{
    io::{self, Write},
    sync::{Arc, mpsc},
    thread,
    time::{Duration, Instant},
};

use socket2::Socket;

use super::{Action, Connection, Kind, Packet, Shared};
use crate::{Address, address::read};

/// Pause after a failed accept, for example while this process has too many open files.
const ACCEPT_PAUSE: Duration = Duration::from_millis(10);

/// Accepts connections until the proxy is dropped.
pub(super) fn accept(listener: &Socket, shared: &Arc<Shared>) {
    loop {
        let accepted = listener.accept().inspect_err(|_| thread::sleep(ACCEPT_PAUSE));
        // Registering under the lock that guards the target lets no connection slip past `Proxy::close`.
        let mut state = shared.state.lock();
        if state.is_dropped {
            return;
        }
        let Ok((client, peer)) = accepted else { continue };
        let Some(target) = state.target.clone() else { continue };
        let connection = Arc::new(Connection::new(state.accepted, client, &peer));
        state.accepted += 1;
        state.connections.insert(connection.number, connection.clone());
        let shared = shared.clone();
        thread::spawn(move || serve(&connection, &target, &shared));
    }
}

fn serve(connection: &Connection, target: &Address, shared: &Shared) {
    let mut open = Packet { connection, kind: Kind::Open, is_request: true, follows_gap: false, bytes: Vec::new() };
    match shared.admit(&mut open) {
        Action::Forward => {}
        Action::ForwardAt(time) => sleep_until(time),
        Action::Discard => return,
        Action::Close => return shared.close(connection),
    }
    let Ok(server) = target.connect() else { return shared.close(connection) };
    let server = connection.server.get_or_init(|| server);
    let client = &connection.client;
    for socket in [client, server] {
        // This fails on a Unix socket, which does not delay small writes anyway.
        let _ = socket.set_tcp_nodelay(true);
    }
    thread::scope(|scope| {
        scope.spawn(|| Direction { shared, connection, from: server, to: client, is_request: false }.copy());
        Direction { shared, connection, from: client, to: server, is_request: true }.copy();
    });
}

/// One direction of a connection.
struct Direction<'a> {
    shared: &'a Shared,
    connection: &'a Connection,
    from: &'a Socket,
    to: &'a Socket,
    is_request: bool,
}

impl<'a> Direction<'a> {
    /// Copies packets, up to and including the end.
    fn copy(&self) {
        let mut buffer = vec![0; self.shared.state.lock().packet_bytes_max];
        let mut follows_gap = false;
        let mut has_failed = false;
        thread::scope(|scope| {
            // The first delay starts a second thread. Later packets queue up behind it, to stay in order.
            let mut delayed = None;
            loop {
                let len = if has_failed { 0 } else { read(self.from, &mut buffer).unwrap_or(0) };
                let mut packet = Packet {
                    connection: self.connection,
                    kind: if len == 0 { Kind::End } else { Kind::Data },
                    is_request: self.is_request,
                    follows_gap,
                    bytes: buffer[..len].to_vec(),
                };
                let action = self.shared.admit(&mut packet);
                let time = if let Action::ForwardAt(time) = action { time } else { Instant::now() };
                match action {
                    Action::Close => return self.shared.close(self.connection),
                    Action::Discard => follows_gap = true,
                    Action::Forward if delayed.is_none() => has_failed = self.deliver(&packet).is_err(),
                    Action::Forward | Action::ForwardAt(_) => {
                        let queue = delayed.get_or_insert_with(|| {
                            let (queue, packets) = mpsc::channel();
                            scope.spawn(move || self.deliver_later(packets));
                            queue
                        });
                        has_failed = queue.send((time, packet)).is_err();
                    }
                }
                if len == 0 {
                    return;
                }
            }
        });
    }

    fn deliver(&self, packet: &Packet<'_>) -> io::Result<()> {
        if packet.kind == Kind::End {
            self.shared.close(self.connection);
        }
        let mut to = self.to;
        to.write_all(&packet.bytes)
    }

    fn deliver_later(&self, packets: mpsc::Receiver<(Instant, Packet<'a>)>) {
        for (time, packet) in packets {
            sleep_until(time);
            if self.deliver(&packet).is_err() {
                return self.shared.close(self.connection);
            }
        }
    }
}

fn sleep_until(time: Instant) {
    thread::sleep(time.saturating_duration_since(Instant::now()));
}
