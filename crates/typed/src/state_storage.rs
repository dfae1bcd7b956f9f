//! The two ways to serialize an in-memory state: with serde, or with the application's own code.

use std::io::{Cursor, Read};

use coracle_core::Index;
use coracle_storage::StorageError;
use coracle_tables::comparison::OrderHashes;
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    CustomSnapshot,
    codec::{Decoded, Encoding, Ignored, encode_comparable},
    compare::{Dump, StateCopy, order::order_hashes, simulated_hash},
    related,
};

/// A serialized state's version and encoding.
pub(crate) type Form = (u32, Encoding);
/// The form of an initial state.
pub(crate) const INITIAL: Form = (1, Encoding::Lossless);

/// Number of times that a contradicted state is loaded again. Each shows a set of two in another order half of the
/// time.
const RELOADS: usize = 20;

/// Loads a serialized state into a separate value, and drops it. Fails if that loses data.
pub(crate) type Trial = Box<dyn FnOnce(&[u8]) -> Result<(), String> + Send>;

pub(crate) trait StateStorage<M>: Send + Sync {
    fn save(&self, machine: &M, form: Form, out: &mut Vec<u8>) -> Result<(), StorageError>;
    fn load(&self, machine: &mut M, form: Form, state: &mut dyn Read) -> Result<Option<Ignored>, String>;
    fn trial(&self, machine: &M, form: Form) -> Trial;
    fn copy(&self, machine: &M, form: Form) -> Result<StateCopy, String>;
    /// Returns the order of the sequences in each field, if the state has visible fields.
    fn order_hashes(&self, _: &M) -> OrderHashes {
        OrderHashes::new()
    }
    /// Returns whether copies of the state hash alike. They do not if a `HashSet` is serialized as text, for example.
    fn has_one_hash(&self, _: &M, _is_exact: bool) -> bool {
        true
    }
    /// Returns the serialized initial state, if it is known.
    fn initial(&self, machine: &M) -> Option<Vec<u8>>;
    /// Describes how two serialized initial states differ, apart from the order of their elements.
    fn difference(&self, old: &[u8], new: &[u8]) -> Option<String>;
}

pub(crate) struct WithSerde {
    initial: Option<Vec<u8>>,
}

impl WithSerde {
    pub(crate) fn new(machine: &impl Serialize) -> WithSerde {
        let mut initial = Vec::new();
        WithSerde { initial: INITIAL.1.encode(machine, &mut initial).ok().map(|()| initial) }
    }
}

impl<M: Serialize + DeserializeOwned> StateStorage<M> for WithSerde {
    fn save(&self, machine: &M, (_, encoding): Form, out: &mut Vec<u8>) -> Result<(), StorageError> {
        let refused = |why| StorageError::SnapshotRefused(format!("cannot serialize the state: {why}"));
        encoding.encode(machine, out).map_err(refused)
    }

    fn load(&self, machine: &mut M, (_, encoding): Form, state: &mut dyn Read) -> Result<Option<Ignored>, String> {
        // Some types borrow their text, which needs all bytes at once.
        let mut bytes = Vec::new();
        state.read_to_end(&mut bytes).map_err(|error| error.to_string())?;
        let Decoded { value, ignored } = decode(encoding, &bytes)?;
        *machine = value;
        Ok(ignored)
    }

    fn trial(&self, _: &M, (_, encoding): Form) -> Trial {
        let load: fn(Encoding, &[u8]) -> Result<(), String> =
            |encoding, bytes| decode::<M>(encoding, bytes)?.intact().map(drop);
        Box::new(move |bytes| load(encoding, bytes))
    }

    fn copy(&self, machine: &M, _: Form) -> Result<StateCopy, String> {
        encode_comparable(machine).map(StateCopy::Value)
    }

    fn order_hashes(&self, machine: &M) -> OrderHashes {
        order_hashes(machine)
    }

    fn has_one_hash(&self, machine: &M, is_exact: bool) -> bool {
        let mut saved = Vec::new();
        let is_saved = self.save(machine, INITIAL, &mut saved).is_ok();
        let hash = || {
            let loaded = decode::<M>(INITIAL.1, &saved).ok()?.value;
            simulated_hash(self.copy(&loaded, INITIAL).ok()?, 0, is_exact)
        };
        let first = hash();
        !is_saved || (0..RELOADS).all(|_| hash() == first)
    }

    fn initial(&self, _: &M) -> Option<Vec<u8>> {
        self.initial.clone()
    }

    /// Loads both states first, so that a field that was removed, or added with its default, makes no difference.
    fn difference(&self, old: &[u8], new: &[u8]) -> Option<String> {
        let dump = |bytes| {
            let copy = self.copy(&decode::<M>(INITIAL.1, bytes)?.value, INITIAL)?;
            Dump::new(Index::ZERO, copy, false).map_err(|error| error.to_string())
        };
        match dump(old) {
            Ok(old) => old.difference(&dump(new).ok()?).filter(|it| !it.is_warning).map(|it| it.description),
            Err(why) => Some(format!("the old value does not load: {why}")),
        }
    }
}

fn decode<M: Serialize + DeserializeOwned>(encoding: Encoding, bytes: &[u8]) -> Result<Decoded<M>, String> {
    let decoded = encoding.decode_state(bytes)?;
    related::check_fields(bytes, &decoded.value).map(|()| decoded)
}

pub(crate) struct WithCustom;

impl<M: CustomSnapshot + Send + 'static> StateStorage<M> for WithCustom {
    fn save(&self, machine: &M, (version, _): Form, out: &mut Vec<u8>) -> Result<(), StorageError> {
        machine
            .save(version, out)
            .map_err(|error| StorageError::io("serialize the state", std::io::Error::other(error)))
    }

    fn load(&self, machine: &mut M, (version, _): Form, state: &mut dyn Read) -> Result<Option<Ignored>, String> {
        machine.load(version, state).map(|()| None).map_err(|error| error.to_string())
    }

    fn trial(&self, machine: &M, form: Form) -> Trial {
        let mut spare = machine.spare();
        Box::new(move |mut bytes| WithCustom.load(&mut spare, form, &mut bytes).map(drop))
    }

    fn copy(&self, machine: &M, form: Form) -> Result<StateCopy, String> {
        let mut bytes = Vec::new();
        self.save(machine, form, &mut bytes).map_err(|error| error.to_string())?;
        Ok(StateCopy::Opaque(Box::new(Cursor::new(bytes))))
    }

    fn initial(&self, machine: &M) -> Option<Vec<u8>> {
        let mut bytes = Vec::new();
        self.save(&machine.spare(), INITIAL, &mut bytes).ok().map(|()| bytes)
    }

    fn difference(&self, old: &[u8], new: &[u8]) -> Option<String> {
        let sorted = |bytes: &[u8]| {
            let mut bytes = bytes.to_vec();
            bytes.sort_unstable();
            bytes
        };
        (sorted(old) != sorted(new)).then(|| "its snapshot has other bytes".to_owned())
    }
}
