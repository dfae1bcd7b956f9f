//! Decodes Redis 8.10's compact hashes, which share a template with their field names.
//!
//! A file defines its templates before its keys, which refer to them by ID. A `DUMP` payload includes its template.
//! The values are either separate strings, or a listpack that starts with the template's ID.

use std::{collections::HashMap, io::Read, sync::Arc};

use bytes::Bytes;

use crate::{
    Error, Field, Item,
    input::{Input, Result},
    packed::{Format, Packed},
    value::Sink,
};

pub(crate) const PACKED_WITH_NAMES: u8 = 29;
pub(crate) const PACKED_WITH_ID: u8 = 30;
pub(crate) const PLAIN_WITH_NAMES: u8 = 31;
pub(crate) const PLAIN_WITH_ID: u8 = 32;

/// Approximate memory overhead per template.
const TEMPLATE_BYTES: usize = 64;
const INVALID: Error = Error::Invalid("hash template");

/// A file's templates.
#[derive(Default)]
pub(crate) struct Templates {
    by_id: HashMap<u64, Arc<[Bytes]>>,
    bytes: usize,
}

impl<R: Read> Input<R> {
    /// Reads a template's definition.
    pub(crate) fn define_template(&mut self) -> Result<()> {
        let id = self.length()?;
        let (names, bytes) = self.names(false)?;
        self.check_skipped()?;
        self.templates.bytes = bytes;
        self.templates.by_id.insert(id, names).map_or(Ok(()), |_| Err(INVALID))
    }

    pub(crate) fn compact_hash<E: From<Error>>(&mut self, tag: u8, sink: Sink<'_, E>) -> Result<(), E> {
        let names = match tag {
            PACKED_WITH_ID => None,
            PLAIN_WITH_ID => Some(self.length().and_then(|id| self.template(id))?),
            _ => match self.length()? {
                format @ (0 | 1) => Some(self.names(format == 0)?.0),
                _ => return Err(INVALID.into()),
            },
        };
        let field = |name: &Bytes, value| Item::Field(Field { name: name.clone(), value, expires_at: None });
        if matches!(tag, PLAIN_WITH_NAMES | PLAIN_WITH_ID) {
            return names.unwrap_or_default().iter().try_for_each(|name| {
                let value = self.string()?;
                if self.skipped.is_some() { Ok(()) } else { sink(field(name, value)) }
            });
        }
        let values = self.string()?;
        if self.skipped.is_some() {
            return Ok(());
        }
        let mut values = Packed::open(Format::Listpack, values)?;
        let id = values.integer()?.cast_unsigned();
        for name in names.map_or_else(|| self.template(id), Ok)?.iter() {
            sink(field(name, values.string()?))?;
        }
        if values.is_empty() { Ok(()) } else { Err(INVALID.into()) }
    }

    fn template(&self, id: u64) -> Result<Arc<[Bytes]>> {
        self.templates.by_id.get(&id).cloned().ok_or(INVALID)
    }

    /// Reads a template's field names. Also returns the memory that they take together with the file's templates.
    fn names(&mut self, is_packed: bool) -> Result<(Arc<[Bytes]>, usize)> {
        let max = self.limits.groups_bytes_max;
        let mut bytes = self.templates.bytes.saturating_add(TEMPLATE_BYTES);
        let mut names = Vec::new();
        let mut keep = |name: Bytes| {
            bytes = bytes.saturating_add(size_of::<Bytes>() + name.len());
            names.push(name);
            let error = || Error::TooLarge(format!("hash templates too large: maximum {max} bytes"));
            if bytes <= max { Ok(()) } else { Err(error()) }
        };
        if is_packed {
            let packed = self.string()?;
            // Without the names, the number of values is unknown.
            self.check_skipped()?;
            let mut packed = Packed::open(Format::Listpack, packed)?;
            while !packed.is_empty() {
                keep(packed.string()?)?;
            }
        } else {
            (0..self.length()?).try_for_each(|_| keep(self.string()?))?;
        }
        if names.is_empty() { Err(INVALID) } else { Ok((names.into(), bytes)) }
    }
}
