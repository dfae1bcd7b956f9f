//! Keyspace events.

use bytes::Bytes;
use coracle_level::Change;

pub(super) fn events(_changes: &[Change]) -> Vec<(Bytes, &'static str)> {
    Vec::new()
}
