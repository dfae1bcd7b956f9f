//! `cargo xtask check-nostd`: checks that the core needs no standard library.
//!
//! It builds a static library with a panic handler and an allocator of its own. This fails if any dependency links
//! `std` (error E0152, a duplicate lang item). The check works on any host, without the `core` of another target. One
//! variant links `std` on purpose and has to fail, which shows that the check works.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Output,
};

use anyhow::{Context, Result, bail};

use crate::{
    browser,
    process::{cargo, root, stdout_of},
};

/// Packages that the core may depend on, directly or indirectly, with all features.
const ALLOWED: &[&str] = &[
    "bytes",
    "cfg-if",
    "coracle-core",
    "crc32fast",
    "proc-macro2",
    "quote",
    "serde",
    "serde_core",
    "serde_derive",
    "syn",
    "thiserror",
    "thiserror-impl",
    "unicode-ident",
];

/// Names that the core's sources must not contain outside of tests, with the reasons.
const FORBIDDEN: &[(&str, &str)] = &[
    ("std::", "the core is no_std"),
    ("extern crate std", "the core is no_std"),
    ("Instant::", "the time is an argument"),
    ("SystemTime", "the time is an argument"),
    ("thread::", "the core has no threads"),
    ("TcpStream", "the core has no I/O"),
    ("UdpSocket", "the core has no I/O"),
    ("getrandom", "the seed is an argument"),
    ("rand::", "the seed is an argument"),
    ("thread_rng", "the seed is an argument"),
    ("RandomState", "iteration order must be deterministic"),
    ("HashMap", "iteration order must be deterministic"),
    ("HashSet", "iteration order must be deterministic"),
    ("async fn", "the core has no async"),
    (".await", "the core has no async"),
    ("println!", "the core has no logger"),
    ("tracing::", "the core has no logger"),
    ("log::info", "the core has no logger"),
    ("unsafe ", "unsafe code is forbidden"),
];

const LIBRARY: &str = r#"#![no_std]
use coracle_core as _;
EXTRA
struct Nothing;

// SAFETY: it never hands out memory.
unsafe impl core::alloc::GlobalAlloc for Nothing {
    unsafe fn alloc(&self, _: core::alloc::Layout) -> *mut u8 {
        core::ptr::null_mut()
    }
    unsafe fn dealloc(&self, _: *mut u8, _: core::alloc::Layout) {}
}

#[global_allocator]
static NOTHING: Nothing = Nothing;

#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    loop {}
}
"#;

pub(crate) fn run() -> Result<()> {
    check_dependencies()?;
    check_sources(&root().join("crates/core/src"))?;
    for (name, features) in [("plain", ""), ("serde", "\"serde\"")] {
        let output = build(name, features, "")?;
        if !output.status.success() {
            bail!("the core ({name}) does not build without std:\n{}", String::from_utf8_lossy(&output.stderr).trim());
        }
        println!("no_std: the core ({name}) builds with its own panic handler and allocator");
    }
    let output = build("control", "", "extern crate std;")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    if output.status.success() || !stderr.contains("E0152") {
        bail!(
            "the check does not work: the variant that links std should fail with E0152, but exited with {}:\n{stderr}",
            output.status
        );
    }
    println!("no_std: the variant that links std fails as expected (E0152)");
    browser::check()
}

/// Builds a crate outside of the workspace that depends on the core.
fn build(name: &str, features: &str, extra: &str) -> Result<Output> {
    let folder = root().join("target/nostd").join(name);
    fs::create_dir_all(folder.join("src")).with_context(|| format!("could not create {}", folder.display()))?;
    let core = root().join("crates/core");
    let manifest = format!(
        "[package]\nname = \"nostd-{name}\"\nversion = \"0.0.0\"\nedition = \"2024\"\npublish = false\n\n\
         [lib]\ncrate-type = [\"staticlib\"]\n\n\
         [dependencies]\ncoracle-core = {{ path = {core:?}, default-features = false, features = [{features}] }}\n\n\
         [profile.dev]\npanic = \"abort\"\n\n[workspace]\n"
    );
    fs::write(folder.join("Cargo.toml"), manifest)?;
    fs::write(folder.join("src/lib.rs"), LIBRARY.replace("EXTRA", extra))?;
    // With the workspace's lock file, cargo does not have to download other versions.
    fs::copy(root().join("Cargo.lock"), folder.join("Cargo.lock")).context("could not copy Cargo.lock")?;
    let mut command = cargo();
    command.args(["build", "--color", "never", "--manifest-path"]).arg(folder.join("Cargo.toml"));
    command.arg("--target-dir").arg(root().join("target/nostd/target"));
    command.output().context("could not run `cargo build`")
}

fn check_dependencies() -> Result<()> {
    let tree = stdout_of(cargo().args([
        "tree",
        "--package",
        "coracle-core",
        "--edges",
        "normal,build",
        "--all-features",
        "--prefix",
        "none",
        "--format",
        "{p}",
    ]))?;
    let mut names: Vec<&str> = tree.lines().filter_map(|line| line.split_whitespace().next()).collect();
    names.sort_unstable();
    names.dedup();
    let unexpected: Vec<&str> = names.iter().copied().filter(|name| !ALLOWED.contains(name)).collect();
    if !unexpected.is_empty() {
        bail!("the core depends on {}, which is not in check-nostd's ALLOWED list", unexpected.join(", "));
    }
    println!("no_std: the core has {} packages in its dependency tree, and all of them are allowed", names.len());
    Ok(())
}

fn check_sources(folder: &Path) -> Result<()> {
    let mut files = Vec::new();
    sources_in(folder, &mut files)?;
    let mut errors = Vec::new();
    for path in &files {
        let text = fs::read_to_string(path).with_context(|| format!("could not read {}", path.display()))?;
        for (line, name, reason) in forbidden_names(&text) {
            errors.push(format!("{}:{line}: {name}: {reason}", path.display()));
        }
    }
    let library = fs::read_to_string(folder.join("lib.rs"))?;
    if !library.contains("#![no_std]") {
        errors.push(format!("{}: expected #![no_std]", folder.join("lib.rs").display()));
    }
    if !errors.is_empty() {
        bail!("the core's sources contain forbidden names:\n{}", errors.join("\n"));
    }
    println!("no_std: the core's {} source files use no clock, thread, socket, randomness or logger", files.len());
    Ok(())
}

fn sources_in(folder: &Path, files: &mut Vec<PathBuf>) -> Result<()> {
    for entry in fs::read_dir(folder).with_context(|| format!("could not read {}", folder.display()))? {
        let path = entry?.path();
        let is_test = path.file_stem().is_some_and(|stem| stem == "tests" || stem == "testing");
        if is_test {
            continue;
        }
        if path.is_dir() {
            sources_in(&path, files)?;
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            files.push(path);
        }
    }
    files.sort();
    Ok(())
}

/// Returns the forbidden names in a source with their lines and reasons. Comments and tests do not count.
fn forbidden_names(text: &str) -> Vec<(usize, &'static str, &'static str)> {
    let mut names = Vec::new();
    let mut is_for_tests = false;
    for (number, line) in text.lines().enumerate() {
        let code = line.split("//").next().unwrap_or_default();
        if is_for_tests && code.trim_start().starts_with("mod ") && code.trim_end().ends_with('{') {
            // Tests are at the end of a file.
            break;
        }
        let skipped = is_for_tests && !code.trim().is_empty();
        if !skipped {
            let found = FORBIDDEN.iter().filter(|(name, _)| contains_name(code, name));
            names.extend(found.map(|(name, reason)| (number + 1, *name, *reason)));
        }
        is_for_tests = code.trim() == "#[cfg(test)]" || (is_for_tests && code.trim_start().starts_with("#["));
    }
    names
}

/// Returns whether the code contains the name, and not only a longer one: `self.awaited` is no `.await`.
fn contains_name(code: &str, name: &str) -> bool {
    let is_part = |c: char| c.is_alphanumeric() || c == '_';
    let may_continue = !name.ends_with(is_part);
    code.match_indices(name).any(|(at, _)| may_continue || !code[at + name.len()..].starts_with(is_part))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forbidden_names_are_found_with_their_lines() {
        let names = forbidden_names("fn now() {\n    std::time::Instant::now();\n}\n");
        assert_eq!(names.len(), 2);
        assert_eq!(names[0], (2, "std::", "the core is no_std"));
    }

    #[test]
    fn forbidden_names_are_allowed_in_comments_and_tests() {
        let text = "//! no std::time here\n#[cfg(test)]\nextern crate std;\nfn f() {}\n#[cfg(test)]\nmod tests {\n use std::vec;\n}\n";
        assert_eq!(forbidden_names(text), []);
    }

    #[test]
    fn longer_names_are_allowed() {
        assert_eq!(forbidden_names("self.awaited_since = now;\n"), []);
        assert_eq!(forbidden_names("call().await?;\n").len(), 1);
    }
}
