//! `cargo xtask tools`: provides programs that tests use.

use std::{env::consts::EXE_SUFFIX, path::PathBuf};

use anyhow::Result;

use crate::{
    debian,
    process::{builder, cargo, root, stdout_of, step},
};

/// Programs with their Debian packages.
const TOOLS: [(&str, &str); 6] = [
    ("strace", "strace"),
    ("mkfs.xfs", "xfsprogs"),
    ("mkfs.ext4", "e2fsprogs"),
    ("mkfs.btrfs", "btrfs-progs"),
    ("prometheus", "prometheus"),
    ("promtool", "prometheus"),
];

pub(crate) fn run() -> Result<()> {
    for (name, package) in TOOLS {
        let command = debian::program(name, package)?;
        println!("{name}: {}", command.get_program().to_string_lossy());
    }
    Ok(())
}

/// Returns the path of a cargo subcommand, building it in `target/tools` unless it is installed.
pub(crate) fn cargo_tool(name: &str) -> Result<PathBuf> {
    let tools = root().join("target/tools");
    let ours = tools.join(format!("bin/{name}{EXE_SUFFIX}"));
    let is_usable = |path: &PathBuf| stdout_of(builder(path).arg("--version")).is_ok();
    if let Some(found) = [ours.clone()].into_iter().chain(debian::installed(name)).find(is_usable) {
        return Ok(found);
    }
    let mut install = cargo();
    install.args(["install", "--locked", "--force", "--root"]).arg(&tools).arg(name);
    step(&format!("building {name} in target/tools"), &mut install)?;
    Ok(ours)
}
