//! Fuzz target body. Not part of the public API.

use std::time::Duration;

use super::{
    end::{End, Step},
    format::Datagram,
};
use crate::codec::{Packet, PacketDecoder, encode_packet};

const PACKET_BYTES_MAX: usize = 1 << 16;
/// IDs for the end under test and the end that sends the input.
const NEAR: u64 = 1;
const FAR: u64 = 2;

/// Checks that a connection end handles arbitrary datagrams, and that their packets either decode or are rejected. Each
/// datagram has a two-byte length prefix.
pub fn datagrams(data: &[u8]) {
    let mut end = End::new(NEAR, FAR, Duration::ZERO, Duration::from_secs(3600), 50);
    // The input may acknowledge these bytes.
    assert!(end.write(&[7; 1000]).is_ok());
    let mut packets = PacketDecoder::default();
    let mut now = Duration::ZERO;
    let mut rest = data;
    while let Some((len, after)) = rest.split_first_chunk::<2>() {
        let len = usize::from(u16::from_be_bytes(*len)).min(after.len());
        let (bytes, after) = after.split_at(len);
        rest = after;
        now += Duration::from_millis(10);
        let Some(datagram) = Datagram::decode(bytes) else { continue };
        assert_eq!(datagram.encode(), bytes);
        end.handle(now, &datagram);
        while let Step::Send(reply) = end.poll(now) {
            assert!(Datagram::decode(&reply).is_some(), "{reply:?}");
        }
        let Some(Ok(bytes)) = end.read() else { continue };
        packets.push(&bytes);
        loop {
            match packets.next(PACKET_BYTES_MAX) {
                Ok(Some(_)) => {}
                Ok(None) => break,
                Err(_) => return,
            }
        }
    }
}

/// Encodes packets as input for [`datagrams`], with one datagram per `segment_len` bytes.
pub fn datagrams_of(packets: &[Packet], segment_len: usize) -> Vec<Vec<u8>> {
    let mut stream = Vec::new();
    let encoded = packets.iter().try_for_each(|packet| encode_packet(packet, PACKET_BYTES_MAX, &mut stream).map(drop));
    assert!(encoded.is_ok(), "{encoded:?}");
    let datagram = |(number, data): (usize, &[u8])| {
        let is_closed = false;
        let is_full = false;
        let missing = 0;
        let received = 0;
        let datagram =
            Datagram { to: NEAR, from: FAR, is_closed, is_full, missing, received, number: number as u64, data };
        let bytes = datagram.encode();
        [&(bytes.len() as u16).to_be_bytes()[..], &bytes].concat()
    };
    stream.chunks(segment_len).enumerate().map(datagram).collect()
}
