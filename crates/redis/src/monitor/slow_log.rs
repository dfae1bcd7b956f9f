//! The most recent slow commands.

use std::{
    collections::VecDeque,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use parking_lot::Mutex;

use super::Client;
use crate::resp::Reply;

/// Maximum number of words in an entry, as in Redis.
pub(crate) const LOGGED_WORDS_MAX: usize = 32;
const WORD_BYTES_MAX: usize = 128;

#[derive(Default)]
pub(crate) struct SlowLog(Mutex<State>);

#[derive(Default)]
struct State {
    /// Newest first.
    entries: VecDeque<Reply>,
    next_id: u64,
}

impl SlowLog {
    /// Adds a request with `len` words. `words` contains at least the words that fit in an entry.
    pub(crate) fn add(&self, client: &Client, words: &[Bytes], len: usize, duration: Duration, entries_max: usize) {
        let shown = if len > LOGGED_WORDS_MAX { LOGGED_WORDS_MAX - 1 } else { len };
        let shorten = |word: &Bytes| match word.split_at_checked(WORD_BYTES_MAX) {
            Some((start, rest @ [_, ..])) => {
                Reply::copy([start, format!("... ({} more bytes)", rest.len()).as_bytes()].concat())
            }
            _ => Reply::copy(word),
        };
        let rest = (shown < len).then(|| Reply::copy(format!("... ({} more arguments)", len - shown)));
        let words = Reply::Array(words.iter().take(shown).map(shorten).chain(rest).collect());
        let details = client.details.lock().clone();
        let mut state = self.0.lock();
        let entry = vec![
            Reply::count(state.next_id),
            Reply::count(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()),
            Reply::count(duration.as_micros()),
            words,
            Reply::copy(details.address.map(|address| address.to_string()).unwrap_or_default()),
            Reply::Bulk(details.name),
        ];
        state.next_id += 1;
        state.entries.push_front(Reply::Array(entry));
        state.entries.truncate(entries_max);
    }

    pub(crate) fn newest(&self, count: usize) -> Vec<Reply> {
        self.0.lock().entries.iter().take(count).cloned().collect()
    }

    pub(crate) fn len(&self) -> usize {
        self.0.lock().entries.len()
    }

    pub(crate) fn clear(&self) {
        self.0.lock().entries.clear();
    }
}
