//! A node's view of its cluster, and the requests that members exchange outside the Raft log.

pub(crate) mod addresses;
pub(crate) mod applied;
pub(crate) mod archive_link;
pub(crate) mod background;
pub(crate) mod bootstrap_control;
pub(crate) mod bootstrap_state;
pub(crate) mod disk_watch;
pub(crate) mod file_watch;
pub(crate) mod format_support;
pub(crate) mod known_peers;
pub(crate) mod lone;
pub(crate) mod member_report;
pub(crate) mod member_requests;
pub(crate) mod metadata;
pub(crate) mod moves;
pub(crate) mod neighbors;
pub(crate) mod own_problems;
pub(crate) mod removal;
pub(crate) mod replacements;
pub(crate) mod request_header;
pub(crate) mod shared_state;
pub(crate) mod state_questions;
pub(crate) mod store_watch;
pub(crate) mod users;
