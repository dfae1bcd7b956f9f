//! Reads an RDB file: a header, then keys and opcodes, then a checksum.

use std::io::Read;

use bytes::Bytes;

use crate::{
    Error, Item, Kind, Limits,
    input::{Input, Result},
    value::{self, ARRAY, REDIS_8_6, REDIS_8_8, REDIS_8_10, is_redis_since},
};

const MODULE_VALUE: u8 = 7;
/// An access statistic that only Redis Enterprise writes.
const RAM_RECENCY: u8 = 107;
const HASH_TEMPLATE: u8 = 0xf2;
pub(crate) const KEY_METADATA: u8 = 0xf3;
const SLOT_SIZES: u8 = 0xf4;
pub(crate) const FUNCTION: u8 = 0xf5;
const MODULE_DATA: u8 = 0xf7;
const IDLE_TIME: u8 = 0xf8;
const FREQUENCY: u8 = 0xf9;
const AUX: u8 = 0xfa;
const DATABASE_SIZES: u8 = 0xfb;
const DEADLINE_MILLIS: u8 = 0xfc;
const DEADLINE_SECONDS: u8 = 0xfd;
const DATABASE: u8 = 0xfe;
const END: u8 = 0xff;

/// A key in a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Key {
    /// The database number.
    pub database: u64,
    /// The key's name.
    pub name: Bytes,
    /// The key's deadline, in Unix milliseconds.
    pub expires_at: Option<i64>,
}

/// A part of a file.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Part {
    /// A key, whose value [`Reader::value`] can read next.
    Key(Key, Kind),
    /// A function library's source code.
    Function(Bytes),
    /// Data that only the named module can interpret: a key's value, or the module's own state.
    Module(String, Option<Key>),
    /// A key to which modules have attached metadata. That is skipped, and [`Reader::value`] can read the value next.
    AnnotatedKey(Key, Kind),
    /// A key that holds an array. Its value is skipped.
    Array(Key),
}

/// A streaming reader for an RDB file. It never reads beyond the file's end, and makes many small reads, so pass it a
/// buffered reader.
pub struct Reader<R> {
    input: Input<R>,
    database: u64,
    stream_database: Option<u64>,
    is_aof_base: bool,
    is_shard: bool,
    /// The type of the value that comes next.
    unread: Option<u8>,
}

impl<R: Read> Reader<R> {
    /// Reads the header.
    ///
    /// # Errors
    /// If the input is not an RDB file, or its version is not supported.
    pub fn open(reader: R, limits: Limits) -> Result<Reader<R>> {
        let mut input = Input::new(reader, 0, limits);
        let header: [u8; 9] =
            input.array().map_err(|error| if matches!(error, Error::Truncated) { Error::NotRdb } else { error })?;
        let digits = header.strip_prefix(b"REDIS").or_else(|| header.strip_prefix(b"VALKEY"));
        let version = digits.and_then(|digits| str::from_utf8(digits).ok()?.parse().ok());
        input.version = value::check_version(version.ok_or(Error::NotRdb)?)?;
        Ok(Reader { input, database: 0, stream_database: None, is_aof_base: false, is_shard: false, unread: None })
    }

    /// Returns the database that is selected in the replication stream after this snapshot, once that has been read.
    ///
    /// A replica forwards its master's stream as it is, so that stream need not start with `SELECT`.
    pub fn stream_database(&self) -> Option<u64> {
        self.stream_database
    }

    /// Returns whether the file starts an append-only log, and so lacks the later writes. That is known after the first
    /// part.
    pub fn is_aof_base(&self) -> bool {
        self.is_aof_base
    }

    /// Returns whether the parts so far show that a shard of a Redis Cluster has written the file. Before Redis 7.4,
    /// nothing does.
    pub fn is_shard(&self) -> bool {
        self.is_shard
    }

    /// Returns how many of the IDs with which `XADD IDMP` recognizes retries have been skipped so far.
    pub fn skipped_idempotency_ids(&self) -> u64 {
        self.input.idempotency_ids
    }

    /// Returns the next part, skipping an unread value. At the end, it verifies the checksum and returns `None`.
    ///
    /// # Errors
    /// If the input is malformed or exceeds a limit. The reader cannot continue after an error.
    pub fn part(&mut self) -> Result<Option<Part>> {
        self.value(|_| Ok::<(), Error>(()))?;
        let input = &mut self.input;
        let mut expires_at = None;
        let mut is_annotated = false;
        let part = loop {
            match input.byte()? {
                END => return self.finish().map(|()| None),
                DATABASE => self.database = input.length()?,
                DEADLINE_MILLIS => expires_at = Some(input.time()?),
                DEADLINE_SECONDS => expires_at = Some(1000 * i64::from(u32::from_le_bytes(input.array()?))),
                FREQUENCY => _ = input.byte()?,
                IDLE_TIME | RAM_RECENCY => _ = input.length()?,
                DATABASE_SIZES => _ = (input.length()?, input.length()?),
                SLOT_SIZES => {
                    _ = (input.length()?, input.length()?, input.length()?);
                    self.is_shard = true;
                }
                AUX => {
                    let (name, value, _) = (input.string()?, input.string()?, input.skipped.take());
                    if name == "repl-stream-db" {
                        self.stream_database = str::from_utf8(&value).ok().and_then(|text| text.parse().ok());
                    }
                    self.is_aof_base |= name == "aof-base" && value != "0";
                    // Valkey's form of `SLOT_SIZES`.
                    self.is_shard |= name == "slot-info";
                }
                HASH_TEMPLATE if is_redis_since(REDIS_8_10, input.version) => input.define_template()?,
                FUNCTION => break Part::Function(input.string()?),
                MODULE_DATA => break Part::Module(skip_module(input)?, None),
                MODULE_VALUE => {
                    let key = Key { database: self.database, name: input.string()?, expires_at };
                    input.check_skipped()?;
                    break Part::Module(skip_module(input)?, Some(key));
                }
                KEY_METADATA if is_redis_since(REDIS_8_6, input.version) => {
                    for _ in 0..input.length()? {
                        let _class = input.array::<4>()?;
                        skip_module_values(input)?;
                    }
                    is_annotated = true;
                }
                ARRAY if is_redis_since(REDIS_8_8, input.version) => {
                    let key = Key { database: self.database, name: input.string()?, expires_at };
                    skip_array(input)?;
                    break Part::Array(key);
                }
                tag => {
                    let kind = value::kind(tag, input.version)?;
                    self.unread = Some(tag);
                    let key = Key { database: self.database, name: input.string()?, expires_at };
                    break if is_annotated { Part::AnnotatedKey(key, kind) } else { Part::Key(key, kind) };
                }
            }
        };
        input.check_skipped().map(|()| Some(part))
    }

    /// Passes each item in the last part's value to `sink`.
    ///
    /// If a string exceeds the limit, this skips the rest of the value and returns the string's size. The reader can
    /// then continue.
    ///
    /// # Errors
    /// If `sink` fails, or the value is malformed.
    pub fn value<E: From<Error>>(&mut self, mut sink: impl FnMut(Item) -> Result<(), E>) -> Result<Option<u64>, E> {
        self.unread.take().map_or(Ok(()), |tag| self.input.value(tag, &mut sink))?;
        Ok(self.input.skipped.take())
    }

    fn finish(&mut self) -> Result<()> {
        let expected = self.input.digest.clone().finalize();
        let stored = u64::from_le_bytes(self.input.array()?);
        // With `rdbchecksum no`, Redis writes zero.
        if stored == expected || stored == 0 { Ok(()) } else { Err(Error::Checksum) }
    }
}

/// Skips a module's ID and its tagged values. Returns the name in the ID.
fn skip_module(input: &mut Input<impl Read>) -> Result<String> {
    let alphabet: Vec<char> = ('A'..='Z').chain('a'..='z').chain('0'..='9').chain(['-', '_']).collect();
    let id = input.length()?;
    skip_module_values(input)?;
    Ok((1..=9).map(|at| alphabet[(id >> (64 - 6 * at)) as usize & 0x3f]).collect())
}

fn skip_module_values(input: &mut Input<impl Read>) -> Result<()> {
    loop {
        match input.length()? {
            0 => return Ok(()),
            1 | 2 => _ = input.length()?,
            3 => _ = input.array::<4>()?,
            4 => _ = input.array::<8>()?,
            5 => input.skip_string()?,
            _ => return Err(Error::Invalid("module data")),
        }
    }
}

/// Skips an array's length, its optional insert position, and its elements, which are strings or 64-bit numbers.
fn skip_array(input: &mut Input<impl Read>) -> Result<()> {
    let len = input.length()?;
    match input.length()? {
        0 => {}
        1 => _ = input.length()?,
        _ => return Err(Error::Invalid("array")),
    }
    for _ in 0..len {
        let _index = input.length()?;
        match input.length()? {
            0 | 3 => input.skip_string()?,
            1 | 2 => _ = input.array::<8>()?,
            _ => return Err(Error::Invalid("array element")),
        }
    }
    Ok(())
}
