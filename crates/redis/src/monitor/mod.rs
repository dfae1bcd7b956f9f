//! The state behind the administrative commands: settings, statistics and the list of clients.

mod clients;
mod config;
mod slow_log;
mod stats;
mod usage;

pub(crate) use self::{
    clients::{Client, Clients, Details, Unblock},
    config::{Config, EVENTS_OPTION},
    slow_log::{LOGGED_WORDS_MAX, SlowLog},
    stats::Stats,
    usage::Usage,
};
