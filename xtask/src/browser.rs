//! The browser example as WebAssembly, as a part of `cargo xtask check-nostd`.
//!
//! The example's logic has tests for any machine. Its build needs the standard library for WebAssembly, which often is
//! not installed.

use std::path::Path;

use anyhow::Result;

use crate::process::{builder, cargo, root, stdout_of, step};

const FOLDER: &str = "examples/browser";
const TARGET: &str = "wasm32-unknown-unknown";

/// Builds and runs the example. Without the target, it only checks that the exported functions compile.
pub(crate) fn check() -> Result<()> {
    let output = root().join("target/nostd/target");
    let mut command = cargo();
    let manifest = root().join(FOLDER).join("wasm/Cargo.toml");
    if !is_target_installed()? {
        stdout_of(command.args(["check", "--quiet", "--manifest-path"]).arg(manifest).arg("--target-dir").arg(output))?;
        println!(
            "browser: the example compiles natively; to build it for WebAssembly, run `rustup target add {TARGET}`"
        );
        return Ok(());
    }
    command.args(["build", "--release", "--target", TARGET, "--manifest-path"]).arg(manifest);
    step("build the browser example", command.arg("--target-dir").arg(&output))?;
    if builder("node").arg("--version").output().is_err() {
        println!("browser: built the example for WebAssembly; install Node.js to run it");
        return Ok(());
    }
    let module = output.join(TARGET).join("release/cluster.wasm");
    step("run the browser example", builder("node").arg(root().join(FOLDER).join("run.mjs")).arg(module))
}

fn is_target_installed() -> Result<bool> {
    // rustc prints the folder even if it does not exist.
    let libraries = stdout_of(builder("rustc").args(["--print", "target-libdir", "--target", TARGET]))?;
    Ok(Path::new(libraries.trim()).is_dir())
}
