//! Finds the process that made a TCP connection: in `/proc` on Linux, and with `lsof` on macOS.

use std::{fs, path::Path, process::Command, sync::OnceLock};

const TABLE: &str = "/proc/net/tcp";

/// Returns whether [`Connection::is_from`](super::Connection::is_from) works on this system.
pub fn can_find_owners() -> bool {
    Path::new(TABLE).exists() || has_lsof()
}

fn has_lsof() -> bool {
    Command::new("lsof").arg("-v").output().is_ok()
}

/// Client's end of a connection on loopback.
#[derive(Debug)]
pub(super) struct ClientSocket {
    port: u16,
    /// Connections to different servers can have the same local port.
    remote_port: u16,
    /// Name of the socket among the files of its process, or `None` if the socket is closed. It is looked up only once,
    /// because the system's table has thousands of closed connections.
    name: OnceLock<Option<String>>,
}

impl ClientSocket {
    pub(super) fn new(port: u16, remote_port: u16) -> ClientSocket {
        ClientSocket { port, remote_port, name: OnceLock::new() }
    }

    /// Returns whether the socket belongs to a process.
    pub(super) fn is_in(&self, pid: u32) -> bool {
        if !Path::new(TABLE).exists() {
            return self.is_listed_by_lsof(pid);
        }
        let Some(name) = self.name.get_or_init(|| self.find_name()) else { return false };
        let mut files = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
        files.any(|file| fs::read_link(file.path()).is_ok_and(|target| target.as_os_str() == name.as_str()))
    }

    fn find_name(&self) -> Option<String> {
        let table = fs::read_to_string(TABLE).ok()?;
        let addresses = format!(": 0100007F:{:04X} 0100007F:{:04X} ", self.port, self.remote_port);
        let lines = table.lines().filter(|line| line.contains(&addresses));
        let inode = lines.filter_map(|line| line.split_whitespace().nth(9)).find(|inode| *inode != "0")?;
        Some(format!("socket:[{inode}]"))
    }

    fn is_listed_by_lsof(&self, pid: u32) -> bool {
        // Each connection has a line `nLOCAL->REMOTE`.
        let ending = format!(":{}->127.0.0.1:{}", self.port, self.remote_port);
        let output = Command::new("lsof").args(["-nP", "-Fn", "-a", "-iTCP", "-p", &pid.to_string()]).output();
        output.is_ok_and(|output| String::from_utf8_lossy(&output.stdout).lines().any(|line| line.ends_with(&ending)))
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn lsof_finds_a_connection_only_by_its_local_port() {
        if !has_lsof() {
            return coracle_test_scope::skip("lsof", "it is not installed");
        }
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let local = stream.local_addr().unwrap().port();
        let remote = stream.peer_addr().unwrap().port();
        assert!(ClientSocket::new(local, remote).is_listed_by_lsof(std::process::id()));
        assert!(!ClientSocket::new(remote, local).is_listed_by_lsof(std::process::id()));
    }
}
