//! Names from earlier releases.

use std::io::Read;

use bytes::Bytes;

use crate::{Error, Key, Kind, Part, Reader, file::KEY_METADATA, input::Result, value::ARRAY};

/// The kinds of [`Part`] that exist up to RDB version 12.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Record {
    /// A key, whose value [`Reader::value`] can read next.
    Key(Key, Kind),
    /// A function library's source code.
    Function(Bytes),
    /// Data that only the named module can interpret: a key's value, or the module's own state.
    Module(String, Option<Key>),
}

impl<R: Read> Reader<R> {
    /// Superseded by [`Reader::part`].
    ///
    /// # Errors
    /// As for [`Reader::part`], and if the part is not a [`Record`].
    pub fn record(&mut self) -> Result<Option<Record>> {
        let convert = |part| match part {
            Part::Key(key, kind) => Ok(Record::Key(key, kind)),
            Part::Function(source) => Ok(Record::Function(source)),
            Part::Module(name, key) => Ok(Record::Module(name, key)),
            Part::AnnotatedKey(..) => Err(Error::Type(KEY_METADATA)),
            Part::Array(_) => Err(Error::Type(ARRAY)),
        };
        self.part()?.map(convert).transpose()
    }
}
