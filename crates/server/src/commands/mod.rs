//! Commands for keys, coordination and migration. Each module holds the options and the code for one command, or a few
//! related commands.

pub(crate) mod bench;
pub(crate) mod demo;
mod encoding;
pub(crate) mod history;
pub(crate) mod keeper;
pub(crate) mod keys;
mod latency;
pub(crate) mod lease;
pub(crate) mod lock;
pub(crate) mod migrate;
mod options;
pub(crate) mod presence;
mod process_tree;
mod program;
pub(crate) mod records;
pub(crate) mod recovery;
pub(crate) mod scan;
pub(crate) mod txn;
mod user_keys;
pub(crate) mod verify;
pub(crate) mod watch;

use coracle_app::internal::{output, progress};
