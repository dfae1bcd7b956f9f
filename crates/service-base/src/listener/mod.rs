//! Extends [`coracle_listener`] for the client ports with TLS, activity tracking, and fair scheduling.

mod activity;
pub mod open_files;
mod scheduling;
mod security;
mod task;

pub(crate) use self::{
    activity::{Activity, InFlight},
    scheduling::Scheduler,
    security::{ClientSocket, Peer, PortSecurity},
    task::ServingTask,
};
