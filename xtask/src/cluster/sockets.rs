//! Finds the process that owns a TCP connection: in `/proc` on Linux, and with `lsof` on macOS.

use std::{fs, path::Path, process::Command};

use crate::debian::installed;

const TABLE: &str = "/proc/net/tcp";

pub(super) fn can_find_owners() -> bool {
    Path::new(TABLE).exists() || installed("lsof").is_some()
}

/// Returns the process among `processes` that has a connection from this local port.
pub(super) fn owner(port: u16, processes: &[u32]) -> Option<u32> {
    match fs::read_to_string(TABLE) {
        Ok(table) => owner_from_proc(&table, port, processes),
        Err(_) => owner_from_lsof(port, processes),
    }
}

fn owner_from_proc(table: &str, port: u16, processes: &[u32]) -> Option<u32> {
    let ending = format!(":{port:04X}");
    let name = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let is_local = fields.get(1).is_some_and(|local| local.ends_with(&ending));
        fields.get(9).filter(|_| is_local).map(|inode| format!("socket:[{inode}]"))
    };
    let sockets: Vec<String> = table.lines().filter_map(name).collect();
    processes.iter().copied().find(|process| {
        let files = fs::read_dir(format!("/proc/{process}/fd")).into_iter().flatten().flatten();
        let mut open = files.filter_map(|file| fs::read_link(file.path()).ok());
        open.any(|file| sockets.iter().any(|socket| file.as_os_str() == socket.as_str()))
    })
}

fn owner_from_lsof(port: u16, processes: &[u32]) -> Option<u32> {
    let processes: Vec<String> = processes.iter().map(u32::to_string).collect();
    let mut lsof = Command::new(installed("lsof")?);
    // The exit code is ignored, because a node that has exited counts as a failure.
    let output = lsof.args(["-nP", "-Fpn", "-a", "-iTCP", "-p", &processes.join(",")]).output().ok()?;
    // Each process has a line `pPID`, followed by `nLOCAL->REMOTE` for each connection.
    let text = String::from_utf8_lossy(&output.stdout);
    let (before, _) = text.split_once(&format!(":{port}->"))?;
    before.lines().rev().find_map(|line| line.strip_prefix('p'))?.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn lsof_finds_a_connection_only_by_its_local_port() {
        if installed("lsof").is_none() {
            return coracle_test_scope::skip("lsof", "it is not installed");
        }
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let own = std::process::id();
        assert_eq!(owner_from_lsof(stream.local_addr().unwrap().port(), &[own]), Some(own));
        assert_eq!(owner_from_lsof(stream.peer_addr().unwrap().port(), &[own]), None);
    }
}
