//! Operator commands. Each module holds the options and the code for one command, or a few related commands.

pub(crate) mod call;
#[cfg(feature = "tls")]
pub(crate) mod certs;
pub(crate) mod dump;
pub(crate) mod health;
pub(crate) mod members;
pub mod output;
mod problems;
pub mod progress;
pub mod recovery;
mod scope;
pub(crate) mod space;
pub(crate) mod status;
pub(crate) mod top;
mod upgrade;
pub(crate) mod user;
pub mod verify;
