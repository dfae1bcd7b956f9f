//! The payload of `FUNCTION DUMP`, in Redis's format, so that libraries can move in both directions.

use bytes::Bytes;
use coracle_rdb::{Error, Limits};

use crate::{
    data::{Db, Failure, Result},
    resp::Reply,
    script::SOURCE_BYTES_MAX,
};

pub(super) fn encode(sources: &[Bytes]) -> Bytes {
    coracle_rdb::dump_functions(sources).into()
}

/// A failure with the error texts of `FUNCTION RESTORE`.
struct Rejection(Failure);

impl From<Error> for Rejection {
    fn from(error: Error) -> Rejection {
        Rejection(match error {
            Error::Type(_) => Reply::error("ERR given type is not a function").into(),
            Error::Invalid(_) | Error::Truncated => Reply::error("ERR can not read data").into(),
            error => error.into(),
        })
    }
}

/// Returns the source code of each library.
pub(super) fn decode(db: &mut Db<'_>, payload: &[u8]) -> Result<Vec<Bytes>> {
    let mut sources = Vec::new();
    let limits = Limits { string_bytes_max: SOURCE_BYTES_MAX, groups_bytes_max: 0 };
    let read = coracle_rdb::read_functions(payload, limits, |source| {
        db.keep(size_of_val(&source) + source.len()).map_err(Rejection)?;
        sources.push(source);
        Ok(())
    });
    read.map(|()| sources).map_err(|Rejection(failure)| failure)
}
