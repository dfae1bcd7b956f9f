//! Hashes the order of a state's sequences field by field, so that a replica comparison can name those that differ.
//!
//! This walks the value rather than its encoding, in which a map's keys look like field names. Keys are user data, and
//! must not reach a log line.

use std::{collections::BTreeMap, fmt::Error};

use coracle_tables::comparison::OrderHashes;
use serde::{Serialize, Serializer, ser};
use xxhash_rust::xxh3::xxh3_64;

use crate::codec::hasher::mix;

/// Maximum number of paths. Further ones are left out.
const PATHS_MAX: usize = 256;
/// Maximum number of steps in a path. Deeper sequences count towards their ancestor.
const STEPS_MAX: usize = 16;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    Name(&'static str),
    Position(usize),
    /// Any element of a sequence or a map.
    Any,
}

/// Returns no hashes if the state cannot be serialized.
pub(crate) fn order_hashes(state: &impl Serialize) -> OrderHashes {
    let mut walk = Walk::default();
    if state.serialize(&mut walk).is_err() {
        return OrderHashes::new();
    }
    let text = |step: Step| match step {
        Step::Name(name) => format!(".{name}"),
        Step::Position(at) => format!(".{at}"),
        Step::Any => "[]".to_owned(),
    };
    let path = |steps: Vec<Step>| format!("state{}", steps.into_iter().map(text).collect::<String>());
    walk.orders.into_iter().map(|(steps, hash)| (path(steps), hash)).collect()
}

/// Serializes each value to a hash that ignores the order of sequences and maps.
#[derive(Default)]
struct Walk {
    path: Vec<Step>,
    /// Hash of the map keys on the path, so that two sequences do not make up for each other.
    keys: u64,
    orders: BTreeMap<Vec<Step>, u64>,
}

impl Walk {
    fn enter<T: Serialize + ?Sized>(&mut self, step: Step, value: &T) -> Result<u64, Error> {
        self.path.push(step);
        let hash = value.serialize(&mut *self);
        self.path.pop();
        hash
    }

    fn open(&mut self, variant: Option<&'static str>) -> Result<Container<'_>, Error> {
        let depth = self.path.len();
        self.path.extend(variant.map(Step::Name));
        let hash = xxh3_64(variant.unwrap_or_default().as_bytes());
        Ok(Container { walk: self, depth, len: 0, hash, order: 0, key: 0 })
    }

    fn record(&mut self, order: u64) {
        let path = &self.path[..self.path.len().min(STEPS_MAX)];
        let order = mix(self.keys, order);
        if let Some(sum) = self.orders.get_mut(path) {
            *sum = sum.wrapping_add(order);
        } else if self.orders.len() < PATHS_MAX {
            self.orders.insert(path.to_vec(), order);
        }
    }
}

struct Container<'a> {
    walk: &'a mut Walk,
    /// The path's length outside this container.
    depth: usize,
    len: usize,
    hash: u64,
    /// Hash of a sequence's elements in their order.
    order: u64,
    /// Hash of a map's current key.
    key: u64,
}

impl Container<'_> {
    fn add<T: Serialize + ?Sized>(&mut self, step: Step, value: &T) -> Result<(), Error> {
        self.hash = mix(self.hash, self.walk.enter(step, value)?);
        self.len += 1;
        Ok(())
    }

    fn close(self) -> Result<u64, Error> {
        self.walk.path.truncate(self.depth);
        Ok(self.hash)
    }
}

macro_rules! numbers {
    ($($method:ident: $type:ty),+) => {$(
        fn $method(self, value: $type) -> Result<u64, Error> {
            self.serialize_bytes(&value.to_le_bytes())
        }
    )+};
}

impl<'a> Serializer for &'a mut Walk {
    type Ok = u64;
    type Error = Error;
    type SerializeSeq = Container<'a>;
    type SerializeTuple = Container<'a>;
    type SerializeTupleStruct = Container<'a>;
    type SerializeTupleVariant = Container<'a>;
    type SerializeMap = Container<'a>;
    type SerializeStruct = Container<'a>;
    type SerializeStructVariant = Container<'a>;

    numbers!(serialize_i8: i8, serialize_i16: i16, serialize_i32: i32, serialize_i64: i64, serialize_i128: i128);
    numbers!(serialize_u8: u8, serialize_u16: u16, serialize_u32: u32, serialize_u64: u64, serialize_u128: u128);
    numbers!(serialize_f32: f32, serialize_f64: f64);

    fn serialize_bytes(self, value: &[u8]) -> Result<u64, Error> {
        Ok(xxh3_64(value))
    }
    fn serialize_bool(self, value: bool) -> Result<u64, Error> {
        self.serialize_u8(value.into())
    }
    fn serialize_char(self, value: char) -> Result<u64, Error> {
        self.serialize_u32(value.into())
    }
    fn serialize_str(self, value: &str) -> Result<u64, Error> {
        self.serialize_bytes(value.as_bytes())
    }
    fn serialize_none(self) -> Result<u64, Error> {
        Ok(0)
    }
    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<u64, Error> {
        Ok(mix(1, value.serialize(self)?))
    }
    fn serialize_unit(self) -> Result<u64, Error> {
        Ok(0)
    }
    fn serialize_unit_struct(self, _: &'static str) -> Result<u64, Error> {
        Ok(0)
    }
    fn serialize_unit_variant(self, _: &'static str, _: u32, variant: &'static str) -> Result<u64, Error> {
        self.serialize_str(variant)
    }
    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &'static str, value: &T) -> Result<u64, Error> {
        value.serialize(self)
    }
    fn serialize_newtype_variant<T>(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        value: &T,
    ) -> Result<u64, Error>
    where
        T: Serialize + ?Sized,
    {
        Ok(mix(xxh3_64(variant.as_bytes()), self.enter(Step::Name(variant), value)?))
    }
    fn serialize_seq(self, _: Option<usize>) -> Result<Container<'a>, Error> {
        self.open(None)
    }
    fn serialize_tuple(self, _: usize) -> Result<Container<'a>, Error> {
        self.open(None)
    }
    fn serialize_tuple_struct(self, _: &'static str, _: usize) -> Result<Container<'a>, Error> {
        self.open(None)
    }
    fn serialize_tuple_variant(
        self,
        _: &'static str,
        _: u32,
        name: &'static str,
        _: usize,
    ) -> Result<Container<'a>, Error> {
        self.open(Some(name))
    }
    fn serialize_map(self, _: Option<usize>) -> Result<Container<'a>, Error> {
        self.open(None)
    }
    fn serialize_struct(self, _: &'static str, _: usize) -> Result<Container<'a>, Error> {
        self.open(None)
    }
    fn serialize_struct_variant(
        self,
        _: &'static str,
        _: u32,
        name: &'static str,
        _: usize,
    ) -> Result<Container<'a>, Error> {
        self.open(Some(name))
    }
}

impl ser::SerializeSeq for Container<'_> {
    type Ok = u64;
    type Error = Error;

    fn serialize_element<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        let element = self.walk.enter(Step::Any, value)?;
        self.hash = self.hash.wrapping_add(mix(0, element));
        self.order = mix(self.order, element);
        self.len += 1;
        Ok(())
    }

    fn end(self) -> Result<u64, Error> {
        if self.len > 1 {
            self.walk.record(self.order);
        }
        self.close()
    }
}

impl ser::SerializeMap for Container<'_> {
    type Ok = u64;
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), Error> {
        self.key = self.walk.enter(Step::Any, key)?;
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        let outer = self.walk.keys;
        self.walk.keys = mix(outer, self.key);
        self.hash = self.hash.wrapping_add(mix(self.key, self.walk.enter(Step::Any, value)?));
        self.walk.keys = outer;
        Ok(())
    }

    fn end(self) -> Result<u64, Error> {
        self.close()
    }
}

/// Implements the traits whose fields have a position, or a name.
macro_rules! fields {
    ($($trait:ident::$method:ident($($name:ident)?)),+) => {$(
        impl ser::$trait for Container<'_> {
            type Ok = u64;
            type Error = Error;

            fn $method<T: Serialize + ?Sized>(&mut self, $($name: &'static str,)? value: &T) -> Result<(), Error> {
                let name: Option<&'static str> = None$(.or(Some($name)))?;
                self.add(name.map_or(Step::Position(self.len), Step::Name), value)
            }

            fn end(self) -> Result<u64, Error> {
                self.close()
            }
        }
    )+};
}

fields!(
    SerializeTuple::serialize_element(),
    SerializeTupleStruct::serialize_field(),
    SerializeTupleVariant::serialize_field(),
    SerializeStruct::serialize_field(key),
    SerializeStructVariant::serialize_field(key)
);

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Serialize)]
    enum Queue {
        Open { jobs: Vec<Vec<u8>> },
    }

    #[derive(Serialize)]
    struct State {
        queues: BTreeMap<&'static str, Queue>,
        pair: (u8, Option<Vec<u8>>),
    }

    fn differing(left: [&[&[u8]]; 2], right: [&[&[u8]]; 2]) -> Vec<String> {
        let [left, right] = [left, right].map(|queues| {
            let queue = |jobs: &[&[u8]]| Queue::Open { jobs: jobs.iter().map(|job| job.to_vec()).collect() };
            let queues = ["secret", "other"].into_iter().zip(queues.map(queue)).collect();
            order_hashes(&State { queues, pair: (1, Some(vec![1, 2])) })
        });
        assert!(left.contains_key("state.pair.1"), "{left:?}");
        left.into_iter().filter(|(path, hash)| right[path] != *hash).map(|(path, _)| path).collect()
    }

    #[test]
    fn only_the_reordered_sequence_is_named_and_never_a_key() {
        let sorted: &[&[u8]] = &[&[1, 2], &[3]];
        let outer: &[&[u8]] = &[&[3], &[1, 2]];
        let inner: &[&[u8]] = &[&[2, 1], &[3]];
        assert!(differing([sorted, outer], [sorted, outer]).is_empty());
        assert_eq!(differing([sorted, sorted], [sorted, inner]), ["state.queues[].Open.jobs[]"]);
        assert_eq!(differing([sorted, outer], [outer, sorted]), ["state.queues[].Open.jobs"]);
    }
}
