//! Scripts and functions.

use super::Spec;

pub(super) const COMMANDS: &[Spec] = &[];
