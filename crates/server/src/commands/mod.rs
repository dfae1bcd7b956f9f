//! Client and maintenance commands. Each module holds the options and the code for one command, or a few related
//! commands.

pub(crate) mod bench;
#[cfg(feature = "tls")]
pub(crate) mod certs;
pub(crate) mod demo;
mod encoding;
pub(crate) mod health;
pub(crate) mod history;
pub(crate) mod keeper;
pub(crate) mod keys;
mod latency;
pub(crate) mod lease;
pub(crate) mod lock;
pub(crate) mod members;
pub(crate) mod migrate;
mod options;
pub(crate) mod output;
pub(crate) mod presence;
mod problems;
mod process_tree;
mod program;
mod progress;
pub(crate) mod records;
pub(crate) mod recovery;
pub(crate) mod scan;
mod scope;
pub(crate) mod space;
pub(crate) mod status;
pub(crate) mod top;
pub(crate) mod txn;
mod upgrade;
pub(crate) mod user;
mod user_keys;
pub(crate) mod verify;
pub(crate) mod watch;
