//! Proxy that can cut connections, and hold back, change, discard or delay their bytes.
//!
//! Everything that happens on a connection is a [`Packet`]. It first passes the [rule](Proxy::set_rule), and then waits
//! while it is [held](Proxy::hold). Each direction of a connection has a thread, because tokio's timers are too coarse
//! for a delay of a millisecond.

mod connection;
mod owner;
mod relay;
#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, fmt, io, mem, sync::Arc, thread, time::Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};

pub use self::{connection::Connection, owner::can_find_owners};
use crate::Address;

/// Event on one direction of a connection.
#[derive(Debug)]
pub struct Packet<'a> {
    /// Connection of the packet.
    pub connection: &'a Connection,
    /// The kind of event.
    pub kind: Kind,
    /// Whether the packet goes from the client to the server.
    pub is_request: bool,
    /// Whether an earlier packet in this direction was discarded.
    pub follows_gap: bool,
    /// Bytes of one read, which a rule may change. On loopback, a small message arrives in one piece.
    pub bytes: Vec<u8>,
}

/// Kind of a [`Packet`]. Only `Data` has bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A client has connected. Delivering this connects to the server.
    Open,
    /// One side has sent bytes.
    Data,
    /// One side has closed the connection. Delivering this closes the other side.
    End,
}

/// Decision of a rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Delivers the packet.
    Forward,
    /// Delivers the packet at this time, and reads further ones meanwhile. Their queue has no limit, so the rule has to
    /// block to slow a sender down.
    ForwardAt(Instant),
    /// Loses the packet, and keeps the connection open.
    Discard,
    /// Closes both sides of the connection.
    Close,
}

impl Packet<'_> {
    /// Returns the position of a text in the bytes. An empty text is never found.
    pub fn find(&self, text: &str) -> Option<usize> {
        self.bytes.windows(text.len().max(1)).position(|window| window == text.as_bytes())
    }
}

/// Proxy on this machine. Dropping it closes its listener and its connections.
pub struct Proxy {
    address: Address,
    shared: Arc<Shared>,
}

type Rule = Arc<dyn Fn(&mut Packet<'_>) -> Action + Send + Sync>;
type Hold = Arc<dyn Fn(&Packet<'_>) -> bool + Send + Sync>;

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    /// Wakes held packets when the hold changes or a connection closes.
    changed: Condvar,
}

#[derive(Default)]
struct State {
    /// `None` while the proxy is closed.
    target: Option<Address>,
    rule: Option<Rule>,
    hold: Option<Hold>,
    has_held: bool,
    packet_bytes_max: usize,
    /// Open connections by their numbers.
    connections: BTreeMap<usize, Arc<Connection>>,
    accepted: usize,
    /// Number of request bytes since [`Proxy::cut_after`].
    request_bytes: u64,
    /// Values of `request_bytes` at which all connections will be cut, in descending order.
    cuts: Vec<u64>,
    is_dropped: bool,
}

impl Proxy {
    /// Starts a proxy, on a free port if `address` is port 0. It closes each connection until [`Proxy::open`].
    ///
    /// # Errors
    /// Returns an error if the address is in use.
    pub fn listen(address: impl Into<Address>) -> io::Result<Proxy> {
        let (listener, address) = address.into().listen()?;
        let proxy = Proxy { address, shared: Arc::default() };
        proxy.set_packet_bytes_max(64 << 10);
        let shared = proxy.shared.clone();
        thread::spawn(move || relay::accept(&listener, &shared));
        Ok(proxy)
    }

    /// Starts a proxy on a free port that forwards to `target`.
    ///
    /// # Errors
    /// Returns an error if no port is free.
    pub fn to(target: impl Into<Address>) -> io::Result<Proxy> {
        let proxy = Proxy::listen(0)?;
        proxy.open(target);
        Ok(proxy)
    }

    /// Returns the port on which the proxy listens.
    ///
    /// # Panics
    /// Panics if it listens on a Unix socket.
    pub fn port(&self) -> u16 {
        match &self.address {
            Address::Port(port) => *port,
            Address::Unix(path) => panic!("the proxy at {} has no port", path.display()),
        }
    }

    /// Returns the host and the port on which the proxy listens.
    ///
    /// # Panics
    /// Panics if it listens on a Unix socket.
    pub fn endpoint(&self) -> String {
        format!("127.0.0.1:{}", self.port())
    }

    /// Forwards new connections to `target`.
    pub fn open(&self, target: impl Into<Address>) {
        self.shared.state.lock().target = Some(target.into());
    }

    /// Cuts all connections, including new ones.
    pub fn close(&self) {
        self.shared.state.lock().target = None;
        self.cut();
    }

    /// Cuts all connections, and returns their number. Held and delayed packets are lost.
    pub fn cut(&self) -> usize {
        self.shared.cut()
    }

    /// Starts to count the bytes to the server, and cuts all connections at each of these ascending counts.
    pub fn cut_after(&self, counts: impl DoubleEndedIterator<Item = u64>) {
        let mut state = self.shared.state.lock();
        state.request_bytes = 0;
        state.cuts = counts.rev().collect();
    }

    /// Returns the number of bytes since [`Proxy::cut_after`], and the number of its cuts that remain.
    pub fn bytes_and_cuts_left(&self) -> (u64, usize) {
        let state = self.shared.state.lock();
        (state.request_bytes, state.cuts.len())
    }

    /// Returns the number of connections that the proxy has accepted while it was open.
    pub fn accepted(&self) -> usize {
        self.shared.state.lock().accepted
    }

    /// Lets `rule` decide on each packet, once. While it blocks, the packet's direction of the connection stalls.
    pub fn set_rule(&self, rule: impl Fn(&mut Packet<'_>) -> Action + Send + Sync + 'static) {
        self.shared.state.lock().rule = Some(Arc::new(rule));
    }

    /// Limits the packets of new connections, by default to 64 KiB.
    pub fn set_packet_bytes_max(&self, bytes: usize) {
        self.shared.state.lock().packet_bytes_max = bytes;
    }

    /// Holds back the packets that `selects` chooses, with everything behind them. This replaces an earlier hold.
    /// [`Kind::End`] only waits behind other packets.
    pub fn hold(&self, selects: impl Fn(&Packet<'_>) -> bool + Send + Sync + 'static) {
        self.shared.state.lock().hold = Some(Arc::new(selects));
        self.shared.changed.notify_all();
    }

    /// Holds back the requests that contain `marker`.
    pub fn hold_requests(&self, marker: &'static str) {
        self.hold(move |packet| packet.is_request && packet.find(marker).is_some());
    }

    /// Returns whether the proxy has ever held back a packet.
    pub fn has_held(&self) -> bool {
        self.shared.state.lock().has_held
    }

    /// Ends the hold, and delivers the packets that were held back.
    pub fn release(&self) {
        self.shared.state.lock().hold = None;
        self.shared.changed.notify_all();
    }
}

impl fmt::Debug for Proxy {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Proxy").field("address", &self.address).finish_non_exhaustive()
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.shared.state.lock().is_dropped = true;
        self.close();
        // The listener's thread ends with its next connection.
        drop(self.address.connect());
    }
}

impl Shared {
    fn cut(&self) -> usize {
        let connections = mem::take(&mut self.state.lock().connections);
        connections.values().for_each(|connection| connection.shut_down());
        self.changed.notify_all();
        connections.len()
    }

    fn close(&self, connection: &Connection) {
        self.state.lock().connections.remove(&connection.number);
        connection.shut_down();
        self.changed.notify_all();
    }

    /// Counts a packet, applies the rule, and waits while the packet is held.
    fn admit(&self, packet: &mut Packet<'_>) -> Action {
        if packet.is_request && self.state.lock().count_request(packet.bytes.len()) {
            self.cut();
        }
        let mut state = self.state.lock();
        if !state.is_open(packet.connection) {
            return Action::Close;
        }
        // Rules and holds run without the lock, because they may be slow.
        let rule = state.rule.clone();
        let action = MutexGuard::unlocked(&mut state, || rule.map_or(Action::Forward, |rule| rule(packet)));
        while let Some(hold) = state.hold.clone()
            && state.is_open(packet.connection)
            && packet.kind != Kind::End
            && MutexGuard::unlocked(&mut state, || hold(packet))
        {
            state.has_held = true;
            self.changed.wait_while(&mut state, |state| {
                state.is_open(packet.connection) && state.hold.as_ref().is_some_and(|now| Arc::ptr_eq(now, &hold))
            });
        }
        if state.is_open(packet.connection) { action } else { Action::Close }
    }
}

impl State {
    fn is_open(&self, connection: &Connection) -> bool {
        self.connections.contains_key(&connection.number)
    }

    /// Counts bytes to the server, and returns whether a cut is due.
    fn count_request(&mut self, len: usize) -> bool {
        self.request_bytes += len as u64;
        len > 0 && self.cuts.pop_if(|due| *due <= self.request_bytes).is_some()
    }
}
