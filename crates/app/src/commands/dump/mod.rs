//! `state` and `log`: print an application's data as JSON lines, without its types.

mod log;
mod remote;
mod state;

use std::{
    io::{self, BufWriter, Stdout, Write},
    path::Path,
};

use clap::Args;
use coracle::{StorageUrl, internal::StoredData};

pub(crate) use self::{
    log::{LogArgs, log},
    state::{StateArgs, state},
};
use super::recovery::{
    read_only::{Openable, openable},
    source::directory,
};
use crate::common::{
    exit::{Code, Failure, Outcome},
    out, text,
};

#[derive(Debug, Args)]
struct SourceArgs {
    /// Read a stopped node's data directory or storage URL instead of a running cluster
    #[arg(long, value_name = "DIRECTORY")]
    storage: Option<String>,
}

/// Opens a stopped node's data, which is readable as long as both results exist. This blocks.
fn open_stopped(place: &str, machine: &str) -> Outcome<(StoredData, Openable)> {
    let url = match place.parse::<StorageUrl>() {
        Ok(url) if !Path::new(place).exists() => url,
        // The text may contain a password, which this error omits.
        Err(error) if place.contains("://") => return Err(Failure::new(Code::Usage, error.to_string())),
        _ => directory(Path::new(place))?,
    };
    let openable = openable(&url)?;
    Ok((StoredData::open(&openable.url, machine)?, openable))
}

/// Buffered standard output. It escapes control characters, and leaves the application's text as it is otherwise.
struct Lines(BufWriter<Stdout>);

impl Lines {
    fn new() -> Lines {
        Lines(BufWriter::new(io::stdout()))
    }

    fn print(&mut self, json: &str) -> Outcome {
        writeln!(self.0, "{}", text::printable(json)).map_err(out::failure)
    }

    fn flush(&mut self) -> Outcome {
        self.0.flush().map_err(out::failure)
    }
}
