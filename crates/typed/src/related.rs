//! Detects a snapshot from an unrelated state machine, which serde may well load as an empty state (C28).
//!
//! A type's name proves nothing by itself, because it changes with every refactoring.

use std::any::type_name;

use bytes::{Buf, Bytes};
use serde::{
    Deserializer, Serialize,
    de::{DeserializeOwned, Error as _, Visitor, value::Error},
    forward_to_deserialize_any,
};

use crate::{
    TypedMachine,
    codec::{
        Encoding,
        token::{Token, take_value},
    },
    ledger::Rows,
};

/// Snapshot row keys: one for the writer's `VERSION` (u32) and `NAME` or else type name, and one for a recent command.
pub(crate) const WRITER: &[u8] = b"N";
const SAMPLE: &[u8] = b"L";
const SAMPLE_BYTES_MAX: usize = 4096;

/// A recent command, which identifies the state's owner even after the log has been compacted.
#[derive(Default)]
pub(crate) struct Sample(Vec<u8>);

impl Sample {
    pub(crate) fn set(&mut self, command: &[u8]) {
        if command.len() <= SAMPLE_BYTES_MAX {
            command.clone_into(&mut self.0);
        }
    }

    /// Returns the rows for a snapshot.
    pub(crate) fn rows<M: TypedMachine>(&self) -> Vec<(Bytes, Bytes)> {
        let name = if M::NAME.is_empty() { type_name::<M>() } else { M::NAME };
        let rows = [(WRITER, [&M::VERSION.to_be_bytes(), name.as_bytes()].concat()), (SAMPLE, self.0.clone())];
        rows.into_iter().filter(|_| !self.0.is_empty()).map(|(key, value)| (key.into(), value.into())).collect()
    }

    /// Removes the sample from a snapshot's rows. Fails if `M` cannot decode it, unless `M` is a later version or has
    /// the writer's `NAME`. It may then have dropped a command that is no longer in the log.
    pub(crate) fn take<M: TypedMachine>(rows: &mut Rows) -> Result<Sample, String> {
        let (Some(mut writer), Some(command)) = (rows.remove(WRITER), rows.remove(SAMPLE)) else {
            return Ok(Sample::default());
        };
        match Encoding::Lossless.decode::<M::Command>(&command) {
            Ok(_) => Ok(Sample(command.into())),
            Err(_) if writer.try_get_u32().is_ok_and(|version| version < M::VERSION) => Ok(Sample::default()),
            Err(_) if !M::NAME.is_empty() && writer == M::NAME => Ok(Sample::default()),
            Err(why) => Err(format!("{} wrote it after a command that does not decode: {why}", writer.escape_ascii())),
        }
    }
}

/// Fails if `loaded` is a struct, and `state` has fields but none that the struct reads or writes.
pub(crate) fn check_fields<T: Serialize + DeserializeOwned>(state: &[u8], loaded: &T) -> Result<(), String> {
    let mut fields = None;
    let _ = T::deserialize(FieldProbe(&mut fields));
    let Some(fields) = fields else { return Ok(()) };
    if field_names(state).next().is_none() || field_names(state).any(|name| fields.contains(&name)) {
        return Ok(());
    }
    let mut own = Vec::new();
    Encoding::Lossless.encode(loaded, &mut own)?;
    if field_names(&own).any(|written| field_names(state).any(|name| name == written)) {
        return Ok(());
    }
    Err(format!("it has the fields {:?}, and none of {fields:?}", field_names(state).take(8).collect::<Vec<_>>()))
}

/// Returns a map's keys, up to the first that is not a string.
fn field_names(mut map: &[u8]) -> impl Iterator<Item = &str> {
    let len = if let Some(Token::Map(len)) = Token::take(&mut map) { len } else { 0 };
    (0..len).map_while(move |at| {
        if at > 0 {
            take_value(&mut map)?;
        }
        rmp_serde::from_slice(take_value(&mut map)?).ok()
    })
}

/// Records the field names and aliases that a struct asks for.
struct FieldProbe<'a>(&'a mut Option<&'static [&'static str]>);

impl<'de> Deserializer<'de> for FieldProbe<'_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        Err(Error::custom("only a probe"))
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &'static str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_struct<V>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error>
    where
        V: Visitor<'de>,
    {
        *self.0 = Some(fields);
        self.deserialize_any(visitor)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit unit_struct seq tuple
        tuple_struct map enum identifier ignored_any
    }
}
