//! Serves gRPC, Redis, and HTTP metrics with a dashboard from an embedded node.

mod admin;
mod auth;
mod dashboard;
mod error;
mod grpc;
mod listener;
mod redis;
mod server;
mod text;

pub use self::{
    error::{Error, Port},
    server::{Builder, Listeners, Server},
};

/// Code shared with the `coracle` binary. Not part of the public API: it can change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::{
        admin::{node_state, rates},
        auth::{recovery::RecoveryToken, secret::new_token},
        listener::open_files,
    };

    /// Text notation for bytes.
    pub mod text {
        pub use crate::text::{bytes, json, line, printable, printable_field, put_escapes};
    }
}
