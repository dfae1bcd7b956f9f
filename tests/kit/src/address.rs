//! Addresses and sockets on this machine.

use std::{
    io::{self, ErrorKind, Read},
    net::{Ipv4Addr, TcpListener, TcpStream},
    path::PathBuf,
};

use socket2::{Domain, SockAddr, Socket, Type};

/// Address of a server on this machine.
#[derive(Clone, Debug)]
pub enum Address {
    /// TCP port on 127.0.0.1.
    Port(u16),
    /// Path of a Unix socket, which is limited to about 100 bytes.
    Unix(PathBuf),
}

impl From<u16> for Address {
    fn from(port: u16) -> Address {
        Address::Port(port)
    }
}

impl From<PathBuf> for Address {
    fn from(path: PathBuf) -> Address {
        Address::Unix(path)
    }
}

impl Address {
    pub(crate) fn connect(&self) -> io::Result<Socket> {
        match self {
            Address::Port(port) => Ok(TcpStream::connect((Ipv4Addr::LOCALHOST, *port))?.into()),
            Address::Unix(path) => {
                let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
                socket.connect(&SockAddr::unix(path)?)?;
                Ok(socket)
            }
        }
    }

    /// Returns a listener and its address, in which port 0 is replaced by the port that the system chose.
    pub(crate) fn listen(self) -> io::Result<(Socket, Address)> {
        const BACKLOG: i32 = 128;
        match &self {
            Address::Port(port) => {
                let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, *port))?;
                let bound = Address::Port(listener.local_addr()?.port());
                Ok((listener.into(), bound))
            }
            Address::Unix(path) => {
                let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
                socket.bind(&SockAddr::unix(path)?)?;
                socket.listen(BACKLOG)?;
                Ok((socket, self))
            }
        }
    }
}

/// Reads some bytes, and retries after a signal. Even the exit of a child process can interrupt a read with a timeout.
pub(crate) fn read(mut from: impl Read, buffer: &mut [u8]) -> io::Result<usize> {
    loop {
        match from.read(buffer) {
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            result => return result,
        }
    }
}
