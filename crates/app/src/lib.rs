#![doc = include_str!("../README.md")]

// Imports only point down, in the order `app`, `cli`, `serve`, `commands`, `common`, `machine`.
mod app;
#[cfg(unix)]
mod cli;
#[cfg(unix)]
mod commands;
#[cfg(unix)]
mod common;
#[cfg_attr(not(unix), allow(dead_code, reason = "only Unix runs a node"))]
mod machine;
#[cfg(unix)]
mod serve;

pub use coracle_service::TypedAccess;

pub use self::{
    app::{App, AppMachine},
    machine::BoxError,
};

/// Code shared with the `coracle` binary. Not part of the public API: it can change in any release.
#[cfg(unix)]
#[doc(hidden)]
pub mod internal {
    pub use crate::{
        cli::{Cli, Commands, Operator, positional},
        commands::{output, progress, recovery, verify},
        serve::{Extension, args::ServeArgs, check::plaintext, next_steps::with_option},
    };

    /// Building blocks for commands.
    pub mod common {
        pub use crate::common::{connect, exit, input, out, parse, runtime, secrets, shutdown, stderr, text};
        pub use coracle_service::internal::node_state;
    }
}

#[cfg(doctest)]
#[doc = include_str!("../../../docs/guides/app.md")]
struct AppGuide;
