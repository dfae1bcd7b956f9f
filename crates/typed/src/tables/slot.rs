//! One table's place in a [`Space`], through which faults unwind the application's code.

use std::{any::type_name, panic::resume_unwind, sync::Arc, thread};

use bytes::Bytes;
use coracle_level::codec::{Codec, Encode};
use parking_lot::Mutex;
use serde::{Serialize, de::DeserializeOwned};

use super::space::{Fault, Space};
use crate::codec::row;

pub(super) type SharedSpace = Arc<Mutex<Space>>;

/// The payload with which a fault unwinds. The fault itself stays in the space.
struct Unwinding;

/// Unlike a panic, this prints nothing.
fn unwind() -> ! {
    resume_unwind(Box::new(Unwinding))
}

#[derive(Clone)]
pub(super) struct Slot {
    pub(super) space: SharedSpace,
    pub(super) position: usize,
}

impl Default for Slot {
    fn default() -> Slot {
        Slot { space: Arc::new(Mutex::new(Space::for_one_table())), position: 0 }
    }
}

impl Slot {
    /// Runs an operation on the space and this table's position. It must not call the application's code.
    ///
    /// A destructor that runs after a fault gets an empty result, because unwinding again would abort the process.
    pub(super) fn with<T: Default>(&self, operation: impl FnOnce(&mut Space, usize) -> Result<T, Fault>) -> T {
        let mut space = self.space.lock();
        if space.call.fault.is_none() {
            match operation(&mut space, self.position) {
                Ok(result) => return result,
                Err(fault) if space.call.is_running => space.call.fault = Some(fault),
                Err(Fault::Storage(error)) => panic!("{error}"),
                Err(Fault::Schema(why) | Fault::Limit(why)) => panic!("{why}"),
            }
        }
        drop(space);
        if thread::panicking() { T::default() } else { unwind() }
    }

    /// Unwraps a result from the application's codecs. `fault` receives the table's description and the error.
    fn or_fail<T, E: ToString>(&self, result: Result<T, E>, fault: impl FnOnce(String, String) -> Fault) -> T {
        result.unwrap_or_else(|error| {
            let error = error.to_string();
            self.with::<()>(|space, table| Err(fault(space.describe(table), error)));
            unwind()
        })
    }

    /// Unwraps an encoded key or range.
    pub(super) fn encoded<T>(&self, result: coracle_level::Result<T>) -> T {
        self.or_fail(result, |table, why| Fault::Limit(format!("invalid key for {table}: {why}")))
    }

    pub(super) fn encode_key<K>(&self, key: &(impl Encode<K> + ?Sized)) -> Vec<u8> {
        let mut out = Vec::with_capacity(32);
        self.encoded(key.encode(&mut out));
        out
    }

    pub(super) fn decode_key<K: Codec>(&self, key: Bytes) -> K::Item {
        self.or_fail(decode_key::<K>(key), |table, why| Fault::Schema(format!("{table} has {why}")))
    }

    pub(super) fn encode_row<V: Serialize + DeserializeOwned>(&self, value: &V) -> Bytes {
        let unstorable = |table, why| Fault::Limit(format!("invalid row for {table}: it does not read back: {why}"));
        self.or_fail(row::encode(value), unstorable).into()
    }

    pub(super) fn decode_row<V: Serialize + DeserializeOwned>(&self, row: &[u8]) -> V {
        self.or_fail(decode_row(row), |table, why| Fault::Schema(format!("{table} has {why}")))
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.with(|space, table| space.get(table, key))
    }

    pub(super) fn replace(&self, key: &[u8], row: Option<Bytes>) -> Option<Bytes> {
        self.with(|space, table| space.replace(table, key, row))
    }

    pub(super) fn len(&self) -> u64 {
        self.with(|space, table| Ok(space.extent(table).map_or(0, |extent| extent.rows)))
    }
}

/// The codec's own message would quote the key.
pub(super) fn decode_key<K: Codec>(key: Bytes) -> Result<K::Item, String> {
    K::decode(key).map_err(|_| format!("a key that is not a valid {}", type_name::<K>()))
}

pub(super) fn decode_row<V: Serialize + DeserializeOwned>(row: &[u8]) -> Result<V, String> {
    row::decode(row).map_err(|why| format!("a row that {} cannot hold: {why}", type_name::<V>()))
}
