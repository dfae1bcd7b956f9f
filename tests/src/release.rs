//! Released versions, for mixed-version tests.
//!
//! A test that uses one has the version in its name, as in `_0_1_4`. `cargo xtask soak` selects the tests by that.

use std::{env, path::PathBuf};

use crate::{binary::binary, scope::skip};

/// A released version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Release {
    /// Version number.
    pub version: &'static str,
    /// Highest cluster format that it supports.
    pub format: u32,
}

/// Version 0.1.0.
pub const V0_1_0: Release = Release { version: "0.1.0", format: 1 };
/// Version 0.1.1.
pub const V0_1_1: Release = Release { version: "0.1.1", format: 3 };
/// Version 0.1.2.
pub const V0_1_2: Release = Release { version: "0.1.2", format: 9 };
/// Version 0.1.3.
pub const V0_1_3: Release = Release { version: "0.1.3", format: 15 };
/// Version 0.1.4.
pub const V0_1_4: Release = Release { version: "0.1.4", format: 19 };
/// Version 0.2.0.
pub const V0_2_0: Release = Release { version: "0.2.0", format: 26 };

impl Release {
    /// Returns the path in this version's variable, such as `CORACLE_BIN_0_1_4`, or reports the test as skipped. For
    /// the workspace's own version, it is the binary under test.
    pub fn binary(self) -> Option<PathBuf> {
        let version = self.version;
        if version == env!("CARGO_PKG_VERSION") {
            return Some(binary().to_owned());
        }
        let variable = format!("CORACLE_BIN_{}", version.replace('.', "_"));
        let path = env::var_os(&variable).map(PathBuf::from);
        if path.is_none() {
            skip(version, &format!("{variable} is not set; `cargo xtask released {version}` builds the binary"));
        }
        path
    }
}
