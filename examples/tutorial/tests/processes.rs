//! The tutorial's manual steps: three processes, HTTP requests and a killed leader.
#![cfg(unix)]
#![allow(clippy::unwrap_used, reason = "a test fails by a panic")]

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::TcpStream,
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

#[test]
fn seat_is_sold_after_the_leader_is_killed() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: String| directory.path().join(name).display().to_string();
    let peers = [0, 1, 2].map(|index| Address::unix(&path(format!("{index}.sock"))).unwrap().to_string());
    let mut processes = [0, 1, 2].map(|index| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_seats"));
        command.args(["127.0.0.1:0", &path(index.to_string()), &peers[index]]).args(&peers);
        Process(command.stderr(Stdio::piped()).spawn().unwrap())
    });
    let addresses = processes.each_mut().map(Process::address);
    assert_eq!(request(&addresses[0], "POST /seats/7/hold", "ada"), "200 ok");
    assert_eq!(request(&addresses[1], "POST /seats/7/hold", "bob"), "409 seat 7 is taken");

    // On a busy machine, an election may be in progress.
    let leader = addresses.iter().position(|address| request(address, "GET /role", "") == "200 leader").unwrap_or(0);
    processes[leader].0.kill().unwrap();
    assert_eq!(request(&addresses[(leader + 1) % 3], "POST /seats/7/confirm", "ada"), "200 ok");
    assert_eq!(request(&addresses[(leader + 2) % 3], "GET /seats/7", ""), "200 sold to ada");
}
