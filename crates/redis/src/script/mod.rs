//! Lua scripts and functions.

/// A node's compiled scripts.
#[derive(Debug)]
pub(crate) struct Scripts {
    pub(crate) is_enabled: bool,
}

impl Scripts {
    pub(crate) fn new(is_enabled: bool) -> Scripts {
        Scripts { is_enabled }
    }
}
