//! Writes to standard output and standard error. Lines and messages are escaped for terminals, and their hints
//! name the running program.

use std::{
    fmt::Display,
    io::{self, Write},
};

use serde_json::Value as Json;

use super::{
    connect::ClusterArgs,
    exit::{Code, Failure, Outcome},
    program::rename,
    stderr::{self, Priority},
    text::printable,
};

/// Prints a line and flushes it.
pub fn line(text: impl Display) -> Outcome {
    bytes((printable(rename(&text.to_string())) + "\n").as_bytes())
}

/// Prints a command's result as text, or as JSON if requested.
pub fn result(cluster: &ClusterArgs, json: Json, text: impl Display) -> Outcome {
    if cluster.json { line(json) } else { line(text) }
}

/// Prints a message to standard error, and drops it if the reader, such as `head`, has exited. `eprintln` would panic
/// instead, and the command would not finish its work.
pub fn message(text: impl Display) {
    stderr::write(printable(rename(&text.to_string())) + "\n", Priority::Essential);
}

/// Writes exactly these bytes and flushes them.
pub fn bytes(bytes: &[u8]) -> Outcome {
    let mut out = io::stdout().lock();
    out.write_all(bytes).and_then(|()| out.flush()).map_err(failure)
}

/// Converts an error from writing to standard output.
pub(crate) fn failure(error: io::Error) -> Failure {
    match error.kind() {
        // The reader, such as `head`, has closed the pipe and needs no message.
        io::ErrorKind::BrokenPipe => Failure::silent(Code::Io),
        _ => Failure::io("could not write to standard output", &error),
    }
}
