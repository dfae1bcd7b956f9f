//! Reads the payloads of `DUMP` and `FUNCTION DUMP`. Both end with an RDB version (u16) and a checksum.

use bytes::Bytes;

use crate::{
    Error, Item, Kind, Limits,
    file::FUNCTION,
    input::{CHECKSUM, Input, Result},
    value,
};

/// The payload of `DUMP`, with a valid checksum and a supported version and type.
pub struct Payload<'a> {
    input: Input<&'a [u8]>,
    tag: u8,
    kind: Kind,
}

impl<'a> Payload<'a> {
    /// Checks a payload.
    ///
    /// # Errors
    /// If the checksum is wrong, or the version or the type is not supported.
    pub fn open(payload: &'a [u8], limits: Limits) -> Result<Payload<'a>> {
        let mut input = open(payload, limits)?;
        // Deleted entries reach no sink, so a caller cannot limit the time that they take.
        input.stream_bytes_max = (limits.string_bytes_max.max(payload.len()) as u64).saturating_mul(8);
        let version = value::check_version(input.version)?;
        let tag = input.byte()?;
        Ok(Payload { kind: value::kind(tag, version)?, input, tag })
    }

    /// Returns the value's type.
    pub fn kind(&self) -> Kind {
        self.kind
    }

    /// Passes each of the value's items to `sink`.
    ///
    /// # Errors
    /// If `sink` fails, or the value is malformed or exceeds a limit. `sink` may have received some items by then.
    pub fn read<E: From<Error>>(mut self, mut sink: impl FnMut(Item) -> Result<(), E>) -> Result<(), E> {
        self.input.value(self.tag, &mut sink)?;
        self.input.check_skipped()?;
        if self.input.reader.is_empty() { Ok(()) } else { Err(Error::Invalid("data after the value").into()) }
    }
}

/// Passes each library's source code in a `FUNCTION DUMP` payload to `sink`. All versions store it in the same way.
///
/// # Errors
/// If `sink` fails, or the payload is malformed or exceeds a limit.
pub fn read_functions<E: From<Error>>(
    payload: &[u8],
    limits: Limits,
    mut sink: impl FnMut(Bytes) -> Result<(), E>,
) -> Result<(), E> {
    let mut input = open(payload, limits)?;
    while !input.reader.is_empty() {
        let source = match input.byte()? {
            FUNCTION => input.string()?,
            tag => return Err(Error::Type(tag).into()),
        };
        input.check_skipped()?;
        sink(source)?;
    }
    Ok(())
}

fn open(payload: &[u8], limits: Limits) -> Result<Input<&[u8]>> {
    let (rest, sum) = payload.split_last_chunk().ok_or(Error::Checksum)?;
    let (body, version) = rest.split_last_chunk().ok_or(Error::Checksum)?;
    let version = u16::from_le_bytes(*version);
    // Redis 8.10 replicates `HIMPORT` as `RESTORE`, with zero for the checksum.
    let is_omitted = *sum == [0; 8] && value::is_redis_since(value::REDIS_8_10, version);
    if !is_omitted && CHECKSUM.checksum(rest).to_le_bytes() != *sum {
        return Err(Error::Checksum);
    }
    Ok(Input::new(body, version, limits))
}
