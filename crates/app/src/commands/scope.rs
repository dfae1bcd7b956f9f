//! Tells the operator when a command has not covered every group in an application's process.

use coracle::client::Client;
use futures_util::future::select_ok;

use crate::common::{out, text::count};

/// Prints a warning if the first node that responds runs other groups.
pub(super) async fn warn_of_other_groups(client: &Client) {
    let endpoints = client.endpoints();
    let answers = endpoints.iter().map(|endpoint| Box::pin(client.other_groups(endpoint)));
    if let Ok((groups @ 1.., _)) = select_ok(answers).await {
        let groups = count(groups, "other Raft group", "other Raft groups");
        out::message(format_args!("warning: the application also runs {groups}, which this command does not cover"));
    }
}
