//! The tutorial's manual steps: three processes, HTTP requests, a killed leader and a full restart.
#![allow(clippy::unwrap_used, reason = "a test fails by a panic")]

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::{TcpListener, TcpStream},
    path::Path,
    process::{Child, Command, Stdio},
    time::Duration,
};

use coracle::transport::Address;

struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Process {
    /// Waits until the process listens, and returns its HTTP address.
    fn address(&mut self) -> String {
        let line = BufReader::new(self.0.stderr.as_mut().unwrap()).lines().next().unwrap().unwrap();
        line.strip_prefix("listening on http://").unwrap_or_else(|| panic!("{line}")).to_owned()
    }
}

/// Returns the status code and the body of a response.
fn request(address: &str, line: &str, body: &str) -> String {
    let (mut stream, mut response) = (TcpStream::connect(address).unwrap(), String::new());
    stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    write!(stream, "{line} HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}", body.len()).unwrap();
    stream.read_to_string(&mut response).unwrap();
    format!("{} {}", response.split(' ').nth(1).unwrap(), response.lines().last().unwrap())
}

/// Returns three peer addresses: Unix sockets, or on Windows, ports that were free a moment ago.
fn peer_addresses(directory: &Path) -> [String; 3] {
    if cfg!(windows) {
        let listeners = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        return listeners.map(|listener| format!("/ip4/127.0.0.1/tcp/{}", listener.local_addr().unwrap().port()));
    }
    [0, 1, 2].map(|index| Address::unix(&format!("{}/{index}.sock", directory.display())).unwrap().to_string())
}

#[test]
fn sale_survives_a_leader_kill_and_a_full_restart() {
    let directory = tempfile::tempdir().unwrap();
    let peers = peer_addresses(directory.path());
    let start = |index: usize| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_seats"));
        command.arg("127.0.0.1:0").arg(directory.path().join(index.to_string())).arg(&peers[index]).args(&peers);
        Process(command.stderr(Stdio::piped()).spawn().unwrap())
    };
    let mut processes = [0, 1, 2].map(start);
    let addresses = processes.each_mut().map(Process::address);
    assert_eq!(request(&addresses[0], "POST /seats/7/hold", "ada"), "200 ok");
    assert_eq!(request(&addresses[1], "POST /seats/7/hold", "bob"), "409 seat 7 is taken");

    // On a busy machine, an election may be in progress.
    let leader = addresses.iter().position(|address| request(address, "GET /role", "") == "200 leader").unwrap_or(0);
    processes[leader].0.kill().unwrap();
    assert_eq!(request(&addresses[(leader + 1) % 3], "POST /seats/7/confirm", "ada"), "200 ok");
    assert_eq!(request(&addresses[(leader + 2) % 3], "GET /seats/7", ""), "200 sold to ada");

    drop(processes);
    let mut processes = [0, 1, 2].map(start);
    let addresses = processes.each_mut().map(Process::address);
    for address in &addresses {
        assert_eq!(request(address, "GET /seats/7", ""), "200 sold to ada");
    }
    assert_eq!(request(&addresses[leader], "POST /seats/8/hold", "bob"), "200 ok");
}
