//! Tests for a stream's call queue.

use super::*;
use crate::{
    connection::ClusterChannel,
    pb::{self, key_value_store_client::KeyValueStoreClient, pipeline_call::Request},
};

type Stub = KeyValueStoreClient<ClusterChannel>;

fn push(stream: &Arc<CallStream<Stub>>, len: usize) -> Option<PendingCall<Stub>> {
    stream.push(Request::Transact(pb::TransactRequest::default()), len)
}

/// Returns the queued call numbers, and the calls' total size.
fn queued(stream: &CallStream<Stub>) -> (Vec<u64>, usize) {
    let calls = stream.calls.lock();
    (calls.queue.iter().map(|queued| queued.number).collect(), calls.queue_bytes)
}

#[test]
fn cancelled_calls_leave_the_queue() {
    let stream = Arc::new(CallStream::new());
    let mut pending: Vec<_> = (0..6).map(|_| push(&stream, 100)).collect();
    // A call can be cancelled mid-queue, and also after others were sent.
    pending.remove(4);
    assert_eq!(queued(&stream), (vec![1, 2, 3, 4, 6], 500));
    let sent = take_message(&mut stream.calls.lock(), 250).expect("the queue has calls");
    let sent: Vec<u64> = sent.calls.iter().map(|call| call.id).collect();
    assert_eq!((sent, queued(&stream)), (vec![1, 2], (vec![3, 4, 6], 300)));
    drop(pending);
    assert_eq!(queued(&stream), (Vec::new(), 0));
    assert!(stream.calls.lock().pending.is_empty());
}

#[test]
fn queue_is_limited() {
    for (len, max) in [(0, QUEUE_CALLS_MAX), (CALL_BYTES_MAX, QUEUE_BYTES_MAX / CALL_BYTES_MAX)] {
        let stream = Arc::new(CallStream::new());
        let mut pending: Vec<_> = (0..max).map(|_| push(&stream, len).expect("the queue has room")).collect();
        assert!(push(&stream, len).is_none());
        pending.truncate(max - 1);
        pending.push(push(&stream, len).expect("the cancelled call made room"));
        assert!(push(&stream, len).is_none());
        let sent = take_message(&mut stream.calls.lock(), MESSAGE_BYTES).expect("the queue has calls").calls.len();
        pending.extend((0..sent).map(|_| push(&stream, len).expect("the sent calls made room")));
        assert!(push(&stream, len).is_none());
        stream.finish(&CloseReason::Status(Status::unavailable("the connection broke")));
        assert_eq!(queued(&stream), (Vec::new(), 0));
    }
}
