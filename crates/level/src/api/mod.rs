//! Types and traits shared by callers and stores. This folder depends on neither `machine` nor `db`.

pub(crate) mod backend;
mod backoff;
mod call;
mod compat;
mod error;
mod kv;
pub(crate) mod limits;
mod list;
mod pipeline;
mod range;
mod ranking;
mod steps;
mod transaction;
mod user;
mod watch;

pub(crate) use self::steps::copy;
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
