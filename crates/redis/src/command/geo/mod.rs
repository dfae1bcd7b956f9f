//! Geospatial commands.

use super::Spec;

pub(super) const COMMANDS: &[Spec] = &[];
