//! The part of `coracle status` that describes an unfinished upgrade.

use std::collections::BTreeSet;

use coracle::client::pb::UpgradeStatus;
use serde_json::{Value as Json, json};

use crate::common::node_state::id;

/// Describes the upgrade, given each node's endpoint and report. `format` is the latest format that any node uses.
pub(super) fn lines(format: u32, nodes: &[(&str, &UpgradeStatus)]) -> Vec<String> {
    let mut lines = Vec::new();
    let newest = nodes.iter().map(|(_, upgrade)| upgrade).max_by_key(|upgrade| (upgrade.format_max, upgrade.format));
    if let Some(newest) = newest.filter(|newest| newest.format_max > format) {
        lines.push(format!(
            "The upgrade is not final: the cluster switches to format {} once all members run the new version without --hold-format.",
            newest.format_max
        ));
        let blocking: BTreeSet<u64> =
            nodes.iter().flat_map(|(_, upgrade)| &upgrade.blocking_members).copied().collect();
        if !blocking.is_empty() {
            lines.push(format!("  Held back by: {}", blocking.into_iter().map(id).collect::<Vec<_>>().join(", ")));
        }
        lines.push(format!("  Disabled until then: {}", newest.pending_features.join(", ")));
    }
    for (endpoint, upgrade) in nodes {
        if let Some(hold) = upgrade.format_hold.filter(|hold| *hold < format) {
            lines.push(format!("{endpoint}: --hold-format {hold} cannot undo the switch to format {format}"));
        }
        if let Some(required) = upgrade.store_format.filter(|required| *required > format) {
            lines.push(format!(
                "{endpoint}: cannot be rolled back, because its data already requires format {required}"
            ));
        }
    }
    lines
}

pub(super) fn as_json(upgrade: &UpgradeStatus) -> Json {
    json!({
        "final": upgrade.format >= upgrade.format_max,
        "format_max": upgrade.format_max,
        "format_hold": upgrade.format_hold,
        "store_format": upgrade.store_format,
        "blocking_members": upgrade.blocking_members.iter().copied().map(id).collect::<Vec<_>>(),
        "pending_features": upgrade.pending_features,
    })
}
