//! Cross-compilation targets and their C compilers.

use std::{env, process::Command};

use anyhow::{Context, Result};

use crate::{conda, debian::installed};

const ZIG_VERSION: &str = "0.15";

/// A system to compile for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Target {
    /// Rust's name for the target.
    pub(crate) triple: &'static str,
    /// GCC cross compiler, which is needed to link programs.
    pub(crate) gcc: Option<&'static str>,
    /// Arguments for `zig cc`, which ships every target's C headers and is enough for `cargo check`.
    zig: &'static str,
}

impl Target {
    pub(crate) const MACOS: Self = Self {
        triple: "aarch64-apple-darwin",
        gcc: None,
        // From macOS 10.15 on, mimalloc includes headers that only Apple's SDK contains.
        zig: "-target aarch64-macos -DMAC_OS_X_VERSION_MIN_REQUIRED=101400",
    };
    /// Microsoft's headers cannot be redistributed, so C code is checked against MinGW's.
    pub(crate) const WINDOWS: Self = Self { triple: "x86_64-pc-windows-msvc", gcc: None, ..Self::WINDOWS_GNU };
    pub(crate) const WINDOWS_GNU: Self = Self {
        triple: "x86_64-pc-windows-gnu",
        gcc: Some("x86_64-w64-mingw32-gcc"),
        zig: "-target x86_64-windows-gnu",
    };
    pub(crate) const LINUX_ARM: Self = Self {
        triple: "aarch64-unknown-linux-gnu",
        gcc: Some("aarch64-linux-gnu-gcc"),
        zig: "-target aarch64-linux-gnu",
    };

    /// Configures a cargo command to compile C and link with [`Self::gcc`] if it is installed, or else to compile C
    /// with zig, which is downloaded if necessary.
    pub(crate) fn set_c_compiler(self, cargo: &mut Command) -> Result<()> {
        let name = self.triple.replace('-', "_");
        if let Some(gcc) = self.gcc.and_then(installed) {
            cargo.env(format!("CC_{name}"), &gcc).env(format!("CARGO_TARGET_{}_LINKER", name.to_uppercase()), gcc);
            return Ok(());
        }
        if installed("zig").is_none() {
            let prefix = conda::provide(&["zig".to_owned()], ZIG_VERSION, &[])
                .with_context(|| format!("no C compiler for {}; install zig {ZIG_VERSION}", self.triple))?;
            let path = env::var_os("PATH").unwrap_or_default();
            cargo.env("PATH", env::join_paths(env::split_paths(&path).chain([prefix.join("bin")]))?);
        }
        // The cc crate's default flags name targets in a form that zig rejects.
        cargo.env("CRATE_CC_NO_DEFAULTS", "1");
        cargo.env(format!("CC_{name}"), format!("zig cc {} -g0 -fno-sanitize=undefined", self.zig));
        // This comes last, and replaces a build script's `-march`, whose names for Arm zig rejects too.
        cargo.env(format!("CFLAGS_{name}"), "-mcpu=baseline");
        cargo.env(format!("AR_{name}"), if self == Self::WINDOWS { "zig lib" } else { "zig ar" });
        Ok(())
    }
}
