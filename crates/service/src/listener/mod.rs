//! Extends [`coracle_listener`] for the client ports with TLS, activity tracking, and a metered store.

mod activity;
mod catch_up;
mod metered;
pub mod open_files;
mod security;
mod task;

pub(crate) use self::{
    activity::{Activity, InFlight},
    catch_up::SharedHistory,
    metered::MeteredKv,
    security::{ClientSocket, Peer, PortSecurity},
    task::ServingTask,
};
