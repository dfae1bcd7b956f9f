//! Pub/sub commands.

use super::{
    Arguments, Group, Spec,
    direct::{Context, Write},
};

pub(super) const COMMANDS: &[Spec] = &[
    Spec::connection("psubscribe", -2, Group::Subscription),
    Spec::connection("punsubscribe", -1, Group::Subscription),
    Spec::connection("subscribe", -2, Group::Subscription),
    Spec::connection("unsubscribe", -1, Group::Subscription),
];

/// Returns the direct form of `PUBLISH` or `SPUBLISH`, if counting the receivers is cheap.
pub(super) fn publish_directly(_args: Arguments<'_>, _context: &Context<'_>) -> Option<Write> {
    None
}
