//! The state behind the administrative commands: settings, statistics and the list of clients.

mod config;

pub(crate) use self::config::{Config, EVENTS_OPTION};
