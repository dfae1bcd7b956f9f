//! `coracle dump` and `coracle load`: whole data sets in files. Both use little memory, however large the data is.

mod collections;
mod csv;
mod dump;
mod escapes;
mod load;
mod reader;
mod resume;
mod spool;
#[cfg(test)]
mod tests;
mod view;

use std::time::Duration;

use bytes::Bytes;
use clap::ValueEnum;
use coracle::level::store::Limits;

pub(crate) use self::{
    collections::{CollectionWriter, Written, log_time, require_none_skipped, warn_of_forged_head},
    dump::{DumpArgs, dump},
    load::{LoadArgs, load},
    spool::Spool,
    view::View,
};

/// Maximum size of an NDJSON line or a CSV row. The largest key and value fit, even if each byte becomes `\u0000`.
const LINE_BYTES_MAX: usize =
    (6 * (Limits::CEILING.key_bytes_max + Limits::CEILING.value_bytes_max)).next_power_of_two();

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// One JSON object per line
    Ndjson,
    /// Comma-separated values, for spreadsheets
    Csv,
}

/// A key and its value, as they appear in a file.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Record {
    pub(crate) key: Bytes,
    pub(crate) value: Bytes,
    /// Remaining TTL, or `None` for a key that does not expire.
    pub(crate) ttl: Option<Duration>,
}
