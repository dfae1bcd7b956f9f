//! Charges a connection's buffers to the node's budget, and pauses its input while memory is short (C34).

use std::{io, pin::pin, sync::atomic::Ordering};

use bytes::BytesMut;
use coracle_listener::{Account, Purpose, Reservation};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::timeout,
};

use super::{AHEAD_BYTES, Connection, KEPT_BYTES, reset};
use crate::pubsub::Mailbox;

/// No further command starts while the requests in flight total at least this size.
const REQUEST_BYTES_MAX: usize = 8 << 20;
/// The memory that is reserved before large input is accepted. It covers the largest value, and its encoded copy.
const ROOM_BYTES: usize = 3 << 20;

/// The memory for a connection's input, output and commands in flight.
pub(super) struct Buffers {
    memory: Reservation,
    /// Whether the owner had no room when the connection last began to start commands.
    is_short: bool,
    /// Whether the incomplete request in the input may continue to grow.
    is_admitted: bool,
}

impl Buffers {
    pub(super) fn new(account: &Account) -> Buffers {
        Buffers { memory: account.reservation(Purpose::Write), is_short: false, is_admitted: false }
    }

    pub(super) fn bytes(&self) -> usize {
        self.memory.bytes()
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Connection<S> {
    /// Frees an oversized input buffer, and charges for the current size of all buffers.
    pub(super) fn count_buffers(&mut self) {
        if self.input.is_empty() && self.input.capacity() > KEPT_BYTES {
            self.input = BytesMut::new();
        }
        let sizes = &self.client.buffers;
        for (size, bytes) in [
            (&sizes.input, self.input.len()),
            (&sizes.input_capacity, self.input.capacity()),
            (&sizes.requests, self.calls.request_bytes),
            (&sizes.transaction, self.transaction.bytes()),
            (&sizes.output, self.output.len()),
            (&sizes.output_capacity, self.output.capacity()),
        ] {
            size.store(bytes, Ordering::Relaxed);
        }
        let topics = self.mailbox.as_ref().map_or(0, Mailbox::topic_bytes);
        // A request in flight is also kept in encoded form, for retries.
        let held = self.transaction.bytes() + self.flow.held_bytes() + 2 * self.calls.request_bytes + topics;
        let before = self.buffers.bytes();
        let bytes = self.input.capacity() + self.decoder.bytes() + self.output.capacity() + held;
        let bytes = if self.buffers.is_admitted { bytes.max(ROOM_BYTES) } else { bytes };
        if bytes != before {
            self.buffers.memory.resize(bytes);
            self.client.usage.record_bytes(bytes);
            self.node.buffer_bytes.fetch_add(bytes.wrapping_sub(before), Ordering::Relaxed);
        }
    }

    /// Checks the owner's share. The result holds until the next call, because a change would wake nothing.
    pub(super) fn check_memory(&mut self) {
        let is_large = self.calls.request_bytes + self.input.len() >= AHEAD_BYTES;
        self.buffers.is_short = is_large && !self.buffers.memory.account().has_room(Purpose::Write, ROOM_BYTES);
    }

    pub(super) fn has_room_for_requests(&self) -> bool {
        self.calls.request_bytes < if self.buffers.is_short { AHEAD_BYTES } else { REQUEST_BYTES_MAX }
    }

    /// Waits for room before reading the rest of a large request. It waits only once, because connections that each
    /// hold a part of a request could otherwise wait for each other.
    ///
    /// # Errors
    /// If the client has reset the connection, or memory stays short. The connection cannot skip the request, and
    /// must close.
    pub(super) async fn admit_large_input(&mut self) -> io::Result<()> {
        if self.input.len() < AHEAD_BYTES {
            if std::mem::take(&mut self.buffers.is_admitted) {
                self.count_buffers();
            }
        } else if self.flow.is_empty() && !self.buffers.is_admitted {
            self.client.usage.record_progress(false);
            let account = self.client.usage.account.clone();
            let mut reserving = pin!(account.reserve(Purpose::Write, ROOM_BYTES));
            let room = loop {
                match timeout(reset::CHECK_INTERVAL, &mut reserving).await {
                    Ok(room) => break room.map_err(io::Error::other)?,
                    Err(_) => reset::check(&mut self.stream).await?,
                }
            };
            self.client.usage.record_progress(!self.is_subscribed());
            self.buffers.is_admitted = true;
            drop(room);
            self.count_buffers();
        }
        Ok(())
    }
}
