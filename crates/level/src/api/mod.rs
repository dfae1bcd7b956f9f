//! Types and traits shared by callers and stores. This folder depends on neither `machine` nor `db`.

pub(crate) mod backend;
mod backoff;
mod call;
pub(crate) mod collection;
mod compat;
mod error;
pub(crate) mod history;
mod kv;
pub(crate) mod limits;
mod list;
pub(crate) mod packed;
mod pipeline;
pub(crate) mod procedure;
mod range;
mod ranking;
pub(crate) mod resume;
mod steps;
mod transaction;
mod user;
mod watch;

pub use self::{
    backoff::*,
    call::*,
    compat::*,
    error::*,
    kv::*,
    limits::{Limits, SessionLimits},
    list::*,
    pipeline::*,
    range::*,
    ranking::*,
    transaction::*,
    user::*,
    watch::*,
};
pub(crate) use self::{
    procedure::{Effect, Effects, LocalReplica},
    steps::copy,
};
