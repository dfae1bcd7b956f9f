//! `SCAN` and its relatives.

use super::Spec;

pub(super) const COMMANDS: &[Spec] = &[];
