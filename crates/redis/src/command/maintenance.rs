//! Internal commands of the sweeper.

use super::Spec;

pub(super) const COMMANDS: &[Spec] = &[];
