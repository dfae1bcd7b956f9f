//! Lists a state's tables.

use std::fmt;

use bytes::Bytes;
use coracle_core::LogTime;
use coracle_level::codec::Codec;
use serde::{Serialize, de::DeserializeOwned};

use super::{
    Single, Table, TableKey,
    slot::{Slot, decode_key, decode_row},
};
use crate::Timers;

/// A stored table's types.
#[derive(Clone, Copy)]
pub(super) struct Schema {
    pub(super) layout: fn() -> String,
    /// Checks that a stored key and row can be read.
    pub(super) check: fn(Bytes, &[u8]) -> Result<(), String>,
}

impl Schema {
    fn of<K: TableKey, V: Serialize + DeserializeOwned>() -> Schema {
        Schema { layout: K::layout, check: check::<K, V> }
    }

    fn of_single<V: Serialize + DeserializeOwned>() -> Schema {
        Schema { layout: String::new, check: check::<(), V> }
    }
}

fn check<K: Codec, V: Serialize + DeserializeOwned>(key: Bytes, row: &[u8]) -> Result<(), String> {
    decode_key::<K>(key).and(decode_row::<V>(row)).map(drop)
}

/// One stored table of a field.
pub(super) struct Part<'a> {
    pub(super) field: &'static str,
    /// Follows the field's name in the table's name.
    pub(super) suffix: &'static str,
    pub(super) schema: Schema,
    pub(super) slot: &'a mut Slot,
}

/// Receives a state's fields, for [`StateLayout::tables`](crate::StateLayout::tables).
pub struct Fields<'a>(pub(super) &'a mut dyn FnMut(Part<'_>));

impl Fields<'_> {
    /// Adds a field under the name with which it is stored.
    pub fn add(&mut self, name: &'static str, field: &mut impl Field) {
        field.add_to(name, self);
    }

    fn part(&mut self, field: &'static str, suffix: &'static str, schema: Schema, slot: &mut Slot) {
        (self.0)(Part { field, suffix, schema, slot });
    }
}

impl fmt::Debug for Fields<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Fields").finish_non_exhaustive()
    }
}

/// A field of a state that derives `Tables`: a [`Table`], a [`Single`] or [`Timers`].
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be a field of a state with tables",
    label = "use a `Table<K, V>`, a `Single<T>` or `Timers<K>`",
    note = "a plain field would be neither stored nor rolled back"
)]
pub trait Field {
    /// Passes the field's tables to `fields`.
    fn add_to(&mut self, name: &'static str, fields: &mut Fields<'_>);
}

impl<K: TableKey, V: Serialize + DeserializeOwned> Field for Table<K, V> {
    fn add_to(&mut self, name: &'static str, fields: &mut Fields<'_>) {
        fields.part(name, "", Schema::of::<K, V>(), &mut self.slot);
    }
}

impl<T: Serialize + DeserializeOwned> Field for Single<T> {
    fn add_to(&mut self, name: &'static str, fields: &mut Fields<'_>) {
        fields.part(name, "", Schema::of_single::<T>(), &mut self.slot);
    }
}

impl<K: TableKey + Ord + Clone> Field for Timers<K> {
    fn add_to(&mut self, name: &'static str, fields: &mut Fields<'_>) {
        let rows = self.in_tables();
        fields.part(name, "", Schema::of::<K, LogTime>(), &mut rows.deadlines);
        fields.part(name, ".queue", Schema::of::<(u64, K), ()>(), &mut rows.queue);
        fields.part(name, ".wake", Schema::of_single::<LogTime>(), &mut rows.wake_at);
    }
}
