//! Lists the rows in a snapshot without the application's types.

use std::collections::BTreeMap;

use bytes::Bytes;
use coracle_level::codec::KeyCodec;
use coracle_storage::Result;
use serde::Serialize;

use super::layout::{CATALOG, Extent, ROW, row_key};
use crate::codec::{Encoding, transcode::PathStep};

/// Finds the table and the key for each of a snapshot's rows.
#[derive(Debug, Default)]
pub struct RowPaths {
    /// Each table's name and key layout, by its key prefix.
    tables: BTreeMap<Bytes, (String, String)>,
}

impl RowPaths {
    /// Takes a snapshot's next row, in order. Returns its path, unless it belongs to no table.
    ///
    /// # Errors
    /// Fails if the catalog is corrupt.
    pub fn next(&mut self, key: &Bytes, value: &[u8]) -> Result<Option<Vec<PathStep>>> {
        if let [CATALOG, name @ ..] = &key[..] {
            let (extent, layout) = Extent::decode(value)?;
            self.tables.insert(row_key(extent.number, &[]), (String::from_utf8_lossy(name).into(), layout.to_owned()));
        }
        let table = self.tables.range::<Bytes, _>(..=key).next_back();
        let Some((prefix, (name, layout))) = table.filter(|(prefix, _)| key[0] == ROW && key.starts_with(prefix))
        else {
            return Ok(None);
        };
        let key = key.slice(prefix.len()..);
        let key = (!layout.is_empty()).then(|| decode_key(layout, key.clone()).unwrap_or_else(|| encoded(&key[..])));
        Ok(Some([encoded(name)].into_iter().chain(key).map(PathStep::Key).collect()))
    }
}

fn encoded(value: &(impl Serialize + ?Sized)) -> Vec<u8> {
    let mut out = Vec::new();
    // Strings, bytes and integers always serialize.
    let _ = Encoding::Lossless.encode(value, &mut out);
    out
}

/// Encodes a key as a value. Returns `None` if its layout is the application's own.
fn decode_key(layout: &str, mut key: Bytes) -> Option<Vec<u8>> {
    let kinds: Vec<&str> = layout.split(',').collect();
    let is_tuple = kinds.len() > 1;
    let mut out = Vec::new();
    if is_tuple {
        rmp::encode::write_array_len(&mut out, kinds.len() as u32).ok()?;
    }
    for kind in kinds {
        macro_rules! decode {
            ($($integer:ident)+) => {
                match kind {
                    "string" => encoded(&element::<String>(&mut key, is_tuple)?),
                    "bytes" => encoded(&element::<Bytes>(&mut key, is_tuple)?[..]),
                    $(stringify!($integer) => encoded(&element::<$integer>(&mut key, is_tuple)?),)+
                    _ => return None,
                }
            };
        }
        out.extend(decode!(u8 u16 u32 u64 u128 i8 i16 i32 i64 i128));
    }
    key.is_empty().then_some(out)
}

fn element<K: KeyCodec>(key: &mut Bytes, is_in_tuple: bool) -> Option<K::Item> {
    if is_in_tuple { K::decode_element(key) } else { K::decode(std::mem::take(key)) }.ok()
}
