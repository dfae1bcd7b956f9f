//! Types and traits shared by callers and stores. This folder depends on neither `machine` nor `db`.

mod backoff;
mod call;
pub mod collection;
mod error;
pub mod history;
mod kv;
pub mod limits;
mod list;
pub mod packed;
mod pipeline;
mod plain;
pub mod procedure;
mod range;
mod ranking;
pub mod reach;
pub mod resume;
mod steps;
mod transaction;
mod user;
mod watch;

pub use coracle_tables::{
    Revision, UserId,
    session::{IdempotencyKey, SessionId, SessionLimits},
};

pub use self::{
    backoff::*, call::*, error::*, kv::*, limits::Limits, list::*, pipeline::*, plain::*, range::*, ranking::*,
    transaction::*, user::*, watch::*,
};
pub use self::{
    procedure::{Effect, Effects, LocalReplica},
    steps::copy,
};
