//! Connects the shared session table to the state machine (C22).

use bytes::Bytes;
use coracle_core::ClusterFormat;
use coracle_kv::Error;
use coracle_storage::{KvStore, Result};
use coracle_tables::session::Rejection;
pub(super) use coracle_tables::session::{Admission, Sessions};

use super::{
    batch::Batch,
    layout::{self, RowScan},
    tables::{Row, SnapshotInfo, Table},
};

impl Table for Sessions {
    const MIRRORED_KINDS: &[u8] = &[layout::SESSION, layout::REPLY];

    fn load(&mut self, kv: &dyn KvStore) -> Result<()> {
        *self = Sessions::load(|kind| RowScan::new(kv, layout::all(kind)))?;
        Ok(())
    }

    fn write(&mut self, batch: &mut Batch) {
        Sessions::write(self, batch);
    }

    fn set_format(&mut self, format: ClusterFormat, _: &mut Batch) {
        Sessions::set_format(self, format);
    }

    fn rows(&self, _: ClusterFormat) -> impl Iterator<Item = Row> + Send + use<> {
        Sessions::rows(self).into_iter()
    }

    fn check(row: &[u8], value: &Bytes, snapshot: SnapshotInfo) -> Result<Option<bool>> {
        Ok(Some(match row {
            [layout::SESSION, ..] => {
                let id = layout::parse_session(row)?;
                let last_used = layout::SessionRow::decode(row, value)?.last_used;
                id <= last_used && last_used <= snapshot.revision
            }
            [layout::REPLY, ..] => {
                layout::parse_reply(row)?;
                layout::ReplyRow::decode(row, value.clone())?.index <= snapshot.revision
            }
            _ => return Ok(None),
        }))
    }
}

/// Converts a rejection. A `From` impl would break type inference in programs that use `?` with this error.
pub(super) fn error(rejection: Rejection) -> Error {
    match rejection {
        Rejection::Expired(session) => Error::SessionExpired(session),
        Rejection::InvalidFloor(once) => Error::Protocol(format!(
            "the floor of a write must be below its sequence number: got floor {} and sequence number {}",
            once.floor, once.sequence
        )),
        Rejection::PreviousMissing => Error::Unavailable("the previous write has not been applied".to_owned()),
        Rejection::Full { limit, max, got } => {
            Error::LimitExceeded { limit: limit.to_owned(), max: max as u64, got: got as u64 }
        }
    }
}
