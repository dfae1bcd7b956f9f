//! The cluster formats that a process supports and accepts (C26).

use coracle_core::ClusterFormat;

/// A process's highest supported cluster format, and its hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FormatSupport {
    /// Highest format that the process supports.
    pub(crate) max: u32,
    /// Format beyond which the process asks its groups not to switch.
    pub(crate) hold: Option<u32>,
}

impl FormatSupport {
    /// Returns the lowest format that the process runs at.
    pub(crate) fn floor(self) -> u32 {
        ClusterFormat::floor(self.max)
    }

    /// Returns the highest format that a group with this process may switch to.
    pub(crate) fn target(self) -> u32 {
        self.hold.map_or(self.max, |hold| hold.min(self.max))
    }
}
