//! TCP sockets, as Unix socket pairs. A program has the near end, and the simulated network reads and writes the far
//! one. No packet reaches a real network.

use std::{
    collections::{BTreeMap, VecDeque},
    io::{self, Write},
    net::{Ipv4Addr, SocketAddrV4},
    os::{
        fd::{AsFd, OwnedFd},
        unix::net::UnixStream,
    },
};

use rustix::io::Errno;
use tokio::sync::mpsc::UnboundedSender;

use super::{Host, ProcessId};

/// A connection that a program has started.
pub(crate) struct Dial {
    pub(crate) stream: UnixStream,
    pub(crate) from: SocketAddrV4,
    pub(crate) to: SocketAddrV4,
}

struct Socket {
    /// `None` once the socket is connected or listening.
    far: Option<UnixStream>,
    local: SocketAddrV4,
    peer: Option<SocketAddrV4>,
}

struct Listener {
    process: ProcessId,
    /// Receives a byte for each queued connection, which makes the listening socket readable.
    far: UnixStream,
    queue: VecDeque<UnixStream>,
}

pub(super) struct Sockets {
    /// By the near end's inode, which duplicated descriptors share.
    sockets: BTreeMap<u64, Socket>,
    listeners: BTreeMap<SocketAddrV4, Listener>,
    pub(super) dials: UnboundedSender<Dial>,
}

pub(super) fn inode(fd: impl AsFd) -> io::Result<u64> {
    Ok(rustix::fs::fstat(fd)?.st_ino)
}

fn pair() -> io::Result<(UnixStream, UnixStream)> {
    let (near, far) = UnixStream::pair()?;
    near.set_nonblocking(true).and(far.set_nonblocking(true)).map(|()| (near, far))
}

impl Sockets {
    pub(super) fn new(dials: UnboundedSender<Dial>) -> Sockets {
        Sockets { sockets: BTreeMap::new(), listeners: BTreeMap::new(), dials }
    }

    fn socket(&mut self, fd: impl AsFd) -> io::Result<&mut Socket> {
        Ok(self.sockets.get_mut(&inode(fd)?).ok_or(Errno::NOTSOCK)?)
    }

    pub(super) fn create(&mut self, host: Host) -> io::Result<OwnedFd> {
        let (near, far) = pair()?;
        let local = SocketAddrV4::new(Ipv4Addr::new(10, 0, 0, host), 32_768 + (self.sockets.len() % 32_768) as u16);
        self.sockets.insert(inode(&near)?, Socket { far: Some(far), local, peer: None });
        Ok(near.into())
    }

    pub(super) fn bind(&mut self, fd: impl AsFd, address: SocketAddrV4) -> io::Result<()> {
        self.socket(fd).map(|socket| socket.local = address)
    }

    pub(super) fn listen(&mut self, fd: impl AsFd, process: ProcessId) -> io::Result<()> {
        let socket = self.socket(fd)?;
        let address = socket.local;
        let far = socket.far.take().ok_or(Errno::INVAL)?;
        self.listeners.insert(address, Listener { process, far, queue: VecDeque::new() });
        Ok(())
    }

    pub(super) fn close_listeners(&mut self, process: ProcessId) {
        self.listeners.retain(|_, listener| listener.process != process);
    }

    /// Connects at once if anything listens, and leaves the delay to the network.
    pub(super) fn connect(&mut self, fd: impl AsFd, to: SocketAddrV4) -> io::Result<Dial> {
        self.listeners.get(&to).ok_or(Errno::CONNREFUSED)?;
        let socket = self.socket(fd)?;
        socket.peer = Some(to);
        if to.ip().is_loopback() {
            // A loopback address is a tunnel to the host with that last byte.
            socket.local.set_ip(Ipv4Addr::new(127, 0, 0, socket.local.ip().octets()[3]));
        }
        Ok(Dial { stream: socket.far.take().ok_or(Errno::ISCONN)?, from: socket.local, to })
    }

    pub(super) fn deliver(&mut self, from: SocketAddrV4, to: SocketAddrV4) -> Option<UnixStream> {
        let (listener, (near, far)) = (self.listeners.get_mut(&to)?, pair().ok()?);
        if listener.far.write_all(&[0]).is_err() {
            self.listeners.remove(&to);
            return None;
        }
        self.sockets.insert(inode(&near).ok()?, Socket { far: None, local: to, peer: Some(from) });
        listener.queue.push_back(near);
        Some(far)
    }

    pub(super) fn accept(&mut self, fd: impl AsFd) -> io::Result<OwnedFd> {
        rustix::io::read(&fd, &mut [0])?;
        let address = self.socket(fd)?.local;
        let stream = self.listeners.get_mut(&address).and_then(|listener| listener.queue.pop_front());
        Ok(stream.ok_or(Errno::AGAIN)?.into())
    }

    pub(super) fn local_address(&mut self, fd: impl AsFd) -> io::Result<SocketAddrV4> {
        Ok(self.socket(fd)?.local)
    }

    pub(super) fn peer_address(&mut self, fd: impl AsFd) -> io::Result<SocketAddrV4> {
        Ok(self.socket(fd)?.peer.ok_or(Errno::NOTCONN)?)
    }
}
