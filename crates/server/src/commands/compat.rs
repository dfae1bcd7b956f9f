//! Message fragments that are part of the protocol, because released nodes send no code for these cases.

use coracle::client::Refusal;

/// The phrases with which a node reports that something other than a peer port answered its connection attempt.
const WRONG_PORT: [&str; 2] = ["does not speak", "speaks another protocol"];

/// Returns whether a join was refused because the address is not a peer port, so that retrying is pointless.
pub(super) fn is_wrong_port(refusal: &Refusal) -> bool {
    WRONG_PORT.iter().any(|fragment| refusal.reason.contains(fragment))
}
