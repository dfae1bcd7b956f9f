//! A custom transport: a cluster whose nodes communicate over UDP.
//!
//! Start three processes, each with its own address first:
//! `cargo run -p coracle --example udp 127.0.0.1:7001 127.0.0.1:7002 127.0.0.1:7003`
#![allow(clippy::print_stdout, reason = "the program shows its number")]

use std::{env, error::Error, future::pending, io, sync::Arc};

use coracle::{
    prelude::*,
    transport::datagram::{DatagramTransport, Datagrams},
};
use tokio::net::UdpSocket;

struct Udp(UdpSocket);

/// Lost, duplicated and reordered datagrams are harmless, so these two functions are the whole transport.
impl Datagrams for Udp {
    async fn send(&self, to: &str, datagram: &[u8]) -> io::Result<()> {
        self.0.send_to(datagram, to).await.map(drop)
    }

    async fn receive(&self) -> io::Result<(String, Vec<u8>)> {
        let mut datagram = vec![0; 2048];
        let (len, from) = self.0.recv_from(&mut datagram).await?;
        datagram.truncate(len);
        Ok((from.to_string(), datagram))
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error + Send + Sync>> {
    let addresses: Vec<String> = env::args().skip(1).collect();
    let own = addresses.first().ok_or("usage: udp OWN_ADDRESS OTHER_ADDRESS…")?;
    let transport = DatagramTransport::new(Udp(UdpSocket::bind(own).await?));

    // After `custom:`, an address can take any form that the transport understands.
    let node = Node::builder()
        .address(format!("custom:{own}"))
        .peers(addresses.iter().map(|address| format!("custom:{address}")))
        .transport(Arc::new(transport))
        .storage("memory:")
        .build()
        .await?;

    // This value is much larger than a datagram.
    node.db().put("boats", "coracle ".repeat(50_000)).await?;
    let number = node.db().increment("processes", 1).await?;
    println!("this is process {number} of the cluster");

    // The node runs until the process is interrupted.
    pending().await
}
