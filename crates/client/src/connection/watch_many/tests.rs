//! Tests for a shared stream's queues.

use super::*;

fn add(set: &Arc<WatchSet>) -> SharedWatch {
    set.add(pb::WatchRequest::default()).expect("the stream is open")
}

/// Returns the watch numbers that the next message opens and closes.
fn sent(set: &WatchSet) -> Option<(Vec<u64>, Vec<u64>)> {
    let message = set.watches.lock().take_message()?;
    Some((message.open.into_iter().map(|watch| watch.number).collect(), message.close))
}

/// Delivers a put with a value of this length.
fn deliver(set: &WatchSet, watches: &[u64], revision: u64, len: usize, is_partial: bool) {
    let value = pb::Value { value: vec![0; len].into(), ..pb::Value::default() };
    let change = pb::Change { key: Bytes::from_static(b"k"), change: Some(Change::Put(value)) };
    let changes = pb::Changes { revision, changes: vec![change], is_partial };
    let event = pb::WatchEvent { watches: watches.to_vec(), event: Some(Event::Changes(changes)) };
    set.deliver(pb::WatchManyResponse { events: vec![event] });
}

/// Returns the revisions that a watch has received, or `None` if it must be reopened.
fn received(watch: &mut SharedWatch) -> Option<Vec<u64>> {
    match watch.poll_next(&Context::from_waker(Waker::noop())) {
        Poll::Ready(entries) => Some(entries.unwrap()?.into_iter().map(|entry| entry.revision).collect()),
        Poll::Pending => Some(Vec::new()),
    }
}

#[test]
fn slow_watch_is_closed_and_others_continue() {
    const LEN: usize = QUEUE_BYTES_MAX / 4;
    let set = Arc::new(WatchSet::default());
    let mut slow = add(&set);
    let mut fast = add(&set);
    assert_eq!(sent(&set), Some((vec![1, 2], vec![])));
    for revision in 1..10 {
        deliver(&set, &[1, 2], revision, LEN, false);
        assert_eq!(received(&mut fast), Some(vec![revision]));
    }
    assert_eq!(sent(&set), Some((vec![], vec![1])));
    assert_eq!((received(&mut slow), received(&mut slow)), (Some(vec![1, 2, 3, 4]), None));
    drop(slow);
    assert_eq!(sent(&set), None, "it was closed before");
    drop(fast);
    assert_eq!(sent(&set), Some((vec![], vec![2])));
}

#[test]
fn large_entry_alone_does_not_close_its_watch() {
    let set = Arc::new(WatchSet::default());
    let mut watch = add(&set);
    for part in 1..=10 {
        deliver(&set, &[1], 7, QUEUE_BYTES_MAX, part < 10);
    }
    deliver(&set, &[1], 8, 1, false);
    // Otherwise the watch would receive the same entry again and again.
    assert_eq!((received(&mut watch), received(&mut watch)), (Some(vec![7; 10]), None));
}

#[test]
fn cancelled_watch_leaves_the_queue() {
    let set = Arc::new(WatchSet::default());
    let mut watches: Vec<_> = (0..4).map(|_| add(&set)).collect();
    watches.remove(1);
    assert_eq!(sent(&set), Some((vec![1, 3, 4], vec![])));
    deliver(&set, &[1, 2, 3], 1, 1, false);
    assert_eq!(watches.iter_mut().map(received).collect::<Vec<_>>(), [Some(vec![1]), Some(vec![1]), Some(vec![])]);
    set.finish(&End::Failed(Status::unavailable("the connection broke")));
    drop(watches);
    assert!(set.watches.lock().open.is_empty());
    assert_eq!(sent(&set), None);
    assert!(set.add(pb::WatchRequest::default()).is_none());
}

#[test]
fn requests_are_split_into_messages() {
    let set = Arc::new(WatchSet::default());
    let bound = pb::Bound { key: vec![b'k'; REQUEST_BYTES_MAX - 100].into(), exclusive: false };
    let range = pb::KeyRange { from: Some(bound), to: None };
    let request = pb::WatchRequest { range: Some(range), ..pb::WatchRequest::default() };
    let _watches: Vec<_> = (0..20).map(|_| set.add(request.clone())).collect();
    let messages: Vec<_> = std::iter::from_fn(|| set.watches.lock().take_message()).collect();
    assert!(messages.iter().all(|message| message.encoded_len() <= MESSAGE_BYTES_MAX));
    assert_eq!(messages.iter().map(|message| message.open.len()).collect::<Vec<_>>(), [8, 8, 4]);
}

#[test]
fn watch_that_outlives_its_client_is_still_closed_on_the_node() {
    let set = Arc::new(WatchSet::default());
    let watch = set.add(pb::WatchRequest::default()).unwrap();
    let mut requests = Requests(Arc::clone(&set));
    let mut next = || Pin::new(&mut requests).poll_next(&mut Context::from_waker(Waker::noop()));
    assert!(matches!(next(), Poll::Ready(Some(message)) if message.open.len() == 1));
    set.close();
    assert!(next().is_pending());
    drop(watch);
    assert!(matches!(next(), Poll::Ready(Some(message)) if message.close == [1]));
    assert_eq!(next(), Poll::Ready(None));
}
