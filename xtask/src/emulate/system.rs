//! Builds and starts programs for Wine and QEMU.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;

use crate::{
    debian::installed,
    platforms::{Target, Toolchain},
    process::{builder, root, stdout_of},
};

/// An emulated system.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum System {
    /// Windows on x86-64, under Wine
    Windows,
    /// Linux on 64-bit Arm, under QEMU
    Arm,
}

impl System {
    fn target(self) -> Target {
        match self {
            Self::Windows => Target::WINDOWS_GNU,
            Self::Arm => Target::LINUX_ARM,
        }
    }

    fn gcc(self) -> Result<&'static str> {
        self.target().gcc.context("the target has no linker")
    }

    fn emulator(self) -> &'static str {
        match self {
            Self::Windows => "wine",
            Self::Arm => "qemu-aarch64",
        }
    }

    /// Returns the folder for logs, data directories and the emulator's files.
    pub(super) fn folder(self) -> PathBuf {
        root().join("target/emulate").join(self.emulator())
    }

    /// Checks that the emulator and the linker are installed, and prepares the emulator.
    pub(super) fn prepare(self) -> Result<()> {
        ensure!(cfg!(target_os = "linux"), "emulation requires Linux");
        let packages = match self {
            Self::Windows => "wine wine64 gcc-mingw-w64-x86-64-win32",
            Self::Arm => "qemu-user gcc-aarch64-linux-gnu libc6-dev-arm64-cross",
        };
        let gcc = self.gcc()?;
        for program in [self.emulator(), gcc] {
            ensure!(installed(program).is_some(), "{program} is not installed (as root: apt-get install {packages})");
        }
        fs::create_dir_all(self.folder())?;
        let library = self.folder().join("prefix/drive_c/windows/system32/bcryptprimitives.dll");
        if self == Self::Windows && !library.exists() {
            stdout_of(self.command(Path::new("wineboot")).arg("--init"))?;
            stdout_of(builder(gcc).args(["-shared", "xtask/src/emulate/bcryptprimitives.c", "-o"]).arg(library))?;
        }
        Ok(())
    }

    /// Returns the cargo command that builds tests for this system.
    pub(super) fn build_tests(self) -> Result<Command> {
        let targets = [self.target()];
        let mut command = Toolchain::for_targets(&targets)?.cargo("build", &targets);
        self.target().set_c_compiler(&mut command)?;
        // Each test runs once, so optimizing does not pay off.
        let mut flags = vec!["-Dwarnings", "-Copt-level=0"];
        if self == Self::Windows {
            // Microsoft's linker gives the main thread 1 MiB of stack, half as much as MinGW's.
            flags.push("-Clink-arg=-Wl,--stack,1048576");
        }
        command.env("CARGO_ENCODED_RUSTFLAGS", flags.join("\x1f")).args(["--tests", "--keep-going"]);
        if command.get_args().any(|argument| argument == "-Zbuild-std") {
            self.add_startup_objects(&mut command)?;
        }
        Ok(command)
    }

    /// Provides two objects that rustc links into MinGW programs, but `-Zbuild-std` omits. They are empty on x86-64.
    fn add_startup_objects(self, cargo: &mut Command) -> Result<()> {
        for name in ["rsbegin.o", "rsend.o"] {
            stdout_of(builder(self.gcc()?).args(["-c", "-xc", "/dev/null", "-o"]).arg(self.folder().join(name)))?;
        }
        // Only workspace members link programs.
        let search = serde_json::json!(["-L", self.folder()]);
        cargo.args(["-Zprofile-rustflags", "--config", &format!("profile.dev.rustflags={search}")]);
        cargo.args(["--config", "profile.dev.package.'*'.rustflags=[]"]);
        Ok(())
    }

    /// Returns a command that runs `program` under the emulator.
    pub(super) fn command(self, program: &Path) -> Command {
        let mut command = Command::new(self.emulator());
        match self {
            Self::Windows => {
                command.env("WINEPREFIX", self.folder().join("prefix")).env("WINEDEBUG", "-all");
                // Keep Wine from downloading Mono and Gecko, adding desktop menu entries, and waiting in its debugger.
                command.env("WINEDLLOVERRIDES", "mscoree,mshtml,winemenubuilder.exe,winedbg.exe=")
            }
            Self::Arm => command.env("QEMU_LD_PREFIX", "/usr/aarch64-linux-gnu"),
        };
        command.arg(program).stdin(Stdio::null());
        command
    }

    /// Converts an absolute path for an emulated program.
    pub(super) fn path(self, path: &Path) -> String {
        match self {
            Self::Windows => format!("Z:{}", path.display()).replace('/', "\\"),
            Self::Arm => path.display().to_string(),
        }
    }
}
