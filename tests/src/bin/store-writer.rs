//! Writes a history to the store at a storage URL, and prints a line for each acknowledged write:
//! `store-writer URL BYTES_MIN COUNT`.
#![allow(clippy::print_stdout, reason = "the output is the purpose of this program")]

use std::{env, error::Error};

use coracle::{StorageUrl, open_store};
use coracle_tests::history;

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let [url, bytes_min, count] = &arguments[..] else {
        return Err("expected a storage URL, a minimum size of entries and a count".into());
    };
    let store = open_store(&url.parse::<StorageUrl>()?)?;
    // Standard output writes each line to the system at once.
    history::write(&*store, bytes_min.parse()?, count.parse()?, |kind, index| println!("{kind} {index}"))?;
    Ok(())
}
