//! The stored function libraries.
//!
//! | Key after `!redis!f` | Value |
//! |---|---|
//! | `v` | The [`Totals`], which change along with any other row |
//! | `l`, library name | The [`Library`] |
//! | `c`, library name | Its source code |
//! | `n`, function name in lower case | The [`Function`], which is all that a repeated call reads |

use bytes::Bytes;
use coracle_level::KeyRange;
use serde::{Deserialize, Serialize};

use super::{decode, encode, read, rows};
use crate::{
    data::{Db, Failure, Result},
    error,
    resp::Reply,
    script::{Digest, FunctionInfo, SOURCE_BYTES_MAX, ScriptFlags},
};

const TOTALS: u8 = b'v';
const LIBRARIES: u8 = b'l';
const SOURCES: u8 = b'c';
const FUNCTIONS: u8 = b'n';

/// Maximum number of functions in all libraries.
const FUNCTIONS_MAX: u64 = 3000;
/// Maximum size of all libraries, whose dump must fit into a request.
const BYTES_MAX: u64 = 16 << 20;
/// Maximum length of a library or function name, which is embedded in a key.
const NAME_BYTES_MAX: usize = 1024;

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Totals {
    version: u64,
    pub(super) libraries: u64,
    pub(super) functions: u64,
    bytes: u64,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Library {
    pub(super) name: Bytes,
    pub(super) digest: Digest,
    /// Combined size of the source code and function descriptions.
    pub(super) bytes: u64,
    pub(super) functions: Vec<FunctionInfo>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Function {
    pub(super) library: Bytes,
    pub(super) digest: Digest,
    pub(super) flags: ScriptFlags,
}

/// Returns whether a row can exist. Names come from clients, and the store rejects very long keys.
fn can_exist(name: &[u8]) -> bool {
    name.len() <= NAME_BYTES_MAX
}

pub(super) fn function(db: &mut Db<'_>, name: &[u8]) -> Result<Option<Function>> {
    if can_exist(name) { read(db, FUNCTIONS, &name.to_ascii_lowercase()) } else { Ok(None) }
}

pub(super) fn library(db: &mut Db<'_>, name: &[u8]) -> Result<Option<Library>> {
    if can_exist(name) { read(db, LIBRARIES, name) } else { Ok(None) }
}

/// Returns a library's source code. The procedure must have read the row for the library or one of its functions.
pub(super) fn source(db: &mut Db<'_>, library: &[u8]) -> Result<Bytes> {
    rows(SOURCES).get(db, library)?.ok_or_else(Failure::inconsistent)
}

/// Returns all libraries, sorted by name.
pub(super) fn all(db: &mut Db<'_>) -> Result<Vec<Library>> {
    if Totals::read(db)?.libraries == 0 {
        return Ok(Vec::new());
    }
    rows(LIBRARIES).scan(KeyRange::all(), false).take(db, usize::MAX)?.iter().map(|(_, row)| decode(row)).collect()
}

impl Totals {
    pub(super) fn read(db: &mut Db<'_>) -> Result<Totals> {
        Ok(if can_exist(b"") { read(db, TOTALS, b"")?.unwrap_or_default() } else { Totals::default() })
    }

    /// Changes the totals, and with them the version.
    fn update(db: &mut Db<'_>, library: &Library, apply: fn(u64, u64) -> u64) -> Result<Totals> {
        let Totals { version, libraries, functions, bytes } = Totals::read(db)?;
        let totals = Totals {
            version: version.wrapping_add(1),
            libraries: apply(libraries, 1),
            functions: apply(functions, library.functions.len() as u64),
            bytes: apply(bytes, library.bytes),
        };
        rows(TOTALS).put(db, b"", encode(&totals)?).map(|()| totals)
    }
}

impl Library {
    /// Stores a library whose name is free.
    pub(super) fn insert(&self, db: &mut Db<'_>, source: &[u8]) -> Result<()> {
        error::check_size("library name", self.name.len(), NAME_BYTES_MAX)?;
        let Totals { functions, bytes, .. } = Totals::update(db, self, u64::saturating_add)?;
        if functions > FUNCTIONS_MAX {
            return Err(Reply::refusal(format!("ERR too many functions: {functions}, maximum {FUNCTIONS_MAX}")).into());
        }
        error::check_size("function libraries", bytes as usize, BYTES_MAX as usize)?;
        for FunctionInfo { name, flags, .. } in &self.functions {
            error::check_size("function name", name.len(), NAME_BYTES_MAX)?;
            if function(db, name.as_bytes())?.is_some() {
                return Err(Reply::error(format!("ERR Function {name} already exists")).into());
            }
            let row = encode(&Function { library: self.name.clone(), digest: self.digest, flags: *flags })?;
            rows(FUNCTIONS).put(db, name.to_ascii_lowercase().as_bytes(), row)?;
        }
        let row = encode(self)?;
        error::check_size("function descriptions", row.len(), SOURCE_BYTES_MAX)?;
        rows(LIBRARIES).put(db, &self.name, row)?;
        rows(SOURCES).put(db, &self.name, source.to_vec())
    }

    pub(super) fn remove(&self, db: &mut Db<'_>) -> Result<()> {
        Totals::update(db, self, u64::saturating_sub)?;
        for function in &self.functions {
            rows(FUNCTIONS).delete(db, function.name.to_ascii_lowercase().as_bytes())?;
        }
        rows(LIBRARIES).delete(db, &self.name)?;
        rows(SOURCES).delete(db, &self.name)
    }
}
