//! A cluster of real processes over a transport of the program itself: the example `udp`.
#![cfg(feature = "memory")]

use std::{
    io::{BufRead, BufReader},
    net::UdpSocket,
    process::{Child, Command, Stdio},
    sync::mpsc,
    thread,
};

use crate::common::DEADLINE;

/// Processes that are killed at the end of the test.
struct Processes(Vec<Child>);

impl Drop for Processes {
    fn drop(&mut self) {
        for process in &mut self.0 {
            // The process may have ended already.
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

#[test]
fn processes_over_udp_form_a_cluster() {
    // The ports were free a moment ago: the processes need each other's addresses before they listen.
    let sockets = [(); 3].map(|()| UdpSocket::bind("127.0.0.1:0").unwrap());
    let mut addresses = sockets.map(|socket| socket.local_addr().unwrap().to_string());
    let (sender, printed) = mpsc::channel();
    let mut processes = Processes(Vec::new());
    for _ in 0..3 {
        let mut process =
            Command::new(coracle_test_scope::example("udp")).args(&addresses).stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(process.stdout.take().unwrap()).lines();
        processes.0.push(process);
        let sender = sender.clone();
        thread::spawn(move || lines.map_while(Result::ok).try_for_each(|line| sender.send(line)));
        addresses.rotate_left(1);
    }
    let mut lines =
        [(); 3].map(|()| printed.recv_timeout(DEADLINE).expect("deadline missed: each process joins in time"));
    lines.sort();
    assert_eq!(lines, [1, 2, 3].map(|number| format!("this is process {number} of the cluster")));
}
