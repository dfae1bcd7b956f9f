//! The state behind the administrative commands: settings, statistics and the list of clients.

mod clients;
mod config;
mod feed;
mod line;
mod slow_log;
mod stats;
mod usage;

pub(crate) use self::{
    clients::{BufferSizes, Client, Clients, Details, Unblock},
    config::{Config, EVENTS_OPTION},
    feed::{Feed, Receiver},
    slow_log::{LOGGED_WORDS_MAX, SlowLog},
    stats::{CommandStats, Stats},
    usage::Usage,
};
