//! `cargo xtask dist`: packages the server for this machine's architecture.
//!
//! The archives are built by tar, dpkg-deb and dpkg-shlibdeps. The binary generates its own man pages and completions.

use std::{
    env::consts,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};
use clap::Args;

use crate::{
    bench, debian,
    process::{remove_dir, root, stdout_of},
};

const UNIT: &str = "packaging/systemd/coracle.service";
/// Files that go into `share/doc/coracle`.
const DOCUMENTS: [&str; 5] =
    ["LICENSE-APACHE", "LICENSE-MIT", "monitoring/alerts.yml", "monitoring/grafana.json", "monitoring/prometheus.yml"];

/// Options of `cargo xtask dist`.
#[derive(Args)]
pub(crate) struct Options {
    /// Package this `coracle` binary instead of building one
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
}

/// Directories that differ between the tarball and the Debian package.
struct Layout {
    /// The installation prefix for `bin` and `share`.
    prefix: &'static str,
    /// Zsh's completion directory, relative to the prefix.
    zsh: &'static str,
}

const TARBALL: Layout = Layout { prefix: "/usr/local", zsh: "share/zsh/site-functions" };
const DEBIAN: Layout = Layout { prefix: "/usr", zsh: "share/zsh/vendor-completions" };

pub(crate) fn run(options: &Options) -> Result<()> {
    let binary = match &options.binary {
        Some(path) => path.canonicalize().with_context(|| format!("cannot find the binary {}", path.display()))?,
        None => bench::dist_binary()?,
    };
    let printed = stdout_of(Command::new(&binary).arg("--version"))?;
    let version = printed.trim().strip_prefix("coracle ");
    let version = version.with_context(|| format!("{} is not a coracle binary", binary.display()))?;

    let output = root().join("target/artifacts");
    let staging = root().join("target/artifacts-staging");
    for folder in [&output, &staging] {
        remove_dir(folder)?;
        fs::create_dir_all(folder)?;
    }
    let mut files = vec![tarball(&binary, version, &staging, &output)?];
    if debian::installed("dpkg-deb").is_some() {
        files.push(deb(&binary, version, &staging, &output)?);
    } else {
        eprintln!("skipping the Debian package: dpkg-deb is not installed");
    }
    let sums = stdout_of(Command::new("sha256sum").args(&files).current_dir(&output))?;
    write(&output.join("SHA256SUMS"), &sums)?;
    for file in files.iter().map(String::as_str).chain(["SHA256SUMS"]) {
        println!("{}", output.join(file).display());
    }
    remove_dir(&staging)
}

/// Builds the tarball, and returns its file name.
fn tarball(binary: &Path, version: &str, staging: &Path, output: &Path) -> Result<String> {
    let name = format!("coracle-{version}-{}-{}", consts::ARCH, consts::OS);
    let tree = staging.join(&name);
    stage(binary, &TARBALL, &tree, &tree)?;
    normalize_modes(&tree)?;
    let file = format!("{name}.tar.gz");
    let mut tar = Command::new("tar");
    tar.args(["--create", "--gzip", "--sort=name", "--owner=root:0", "--group=root:0", "--file"]);
    stdout_of(tar.arg(output.join(&file)).arg(name).current_dir(staging))?;
    Ok(file)
}

/// Builds the Debian package, and returns its file name.
fn deb(binary: &Path, version: &str, staging: &Path, output: &Path) -> Result<String> {
    ensure!(debian::installed("dpkg-shlibdeps").is_some(), "dpkg-shlibdeps is missing; install dpkg-dev");
    let tree = staging.join("debian/coracle");
    // Debian 12 still ships units in /lib rather than /usr/lib.
    stage(binary, &DEBIAN, &tree.join("usr"), &tree)?;
    stdout_of(Command::new("gzip").args(["--best", "--no-name", "--recursive"]).arg(tree.join("usr/share/man")))?;
    for script in ["postinst", "prerm", "postrm"] {
        copy(&root().join("packaging/debian").join(script), &tree.join("DEBIAN").join(script))?;
    }

    // The dpkg tools read debian/control and debian/changelog from the working directory.
    let dpkg = |program: &str, args: &[&str]| stdout_of(Command::new(program).args(args).current_dir(staging));
    let version = debian_version(version);
    copy(&root().join("packaging/debian/control"), &staging.join("debian/control"))?;
    let date = stdout_of(Command::new("date").arg("--rfc-email"))?;
    let changelog = format!("coracle ({version}) stable; urgency=medium\n\n  * Release.\n\n -- Coracle <>  {date}");
    write(&staging.join("debian/changelog"), &changelog)?;
    dpkg("dpkg-shlibdeps", &["debian/coracle/usr/bin/coracle"])?;
    dpkg("dpkg-gencontrol", &["-Pdebian/coracle"])?;

    normalize_modes(&tree)?;
    let file = format!("coracle_{version}_{}.deb", dpkg("dpkg", &["--print-architecture"])?.trim());
    let mut build = Command::new("dpkg-deb");
    stdout_of(build.args(["--root-owner-group", "-Zxz", "--build"]).arg(tree).arg(output.join(&file)))?;
    Ok(file)
}

/// Converts a version so that dpkg sorts a pre-release before its release.
fn debian_version(version: &str) -> String {
    version.replace('-', "~")
}

/// Puts `bin` and `share` into `prefix`, and the systemd unit below `unit_base`.
fn stage(binary: &Path, layout: &Layout, prefix: &Path, unit_base: &Path) -> Result<()> {
    let staged = prefix.join("bin/coracle");
    copy(binary, &staged)?;
    // Symbols stay, so that backtraces name their functions.
    stdout_of(Command::new("strip").arg("--strip-debug").arg(&staged))?;

    let man = prefix.join("share/man/man1");
    fs::create_dir_all(&man)?;
    stdout_of(Command::new(&staged).arg("man").arg(man))?;
    for (shell, file) in [
        ("bash", "share/bash-completion/completions/coracle"),
        ("fish", "share/fish/vendor_completions.d/coracle.fish"),
        ("zsh", &format!("{}/_coracle", layout.zsh)),
    ] {
        write(&prefix.join(file), &stdout_of(Command::new(&staged).args(["completions", shell]))?)?;
    }
    for document in DOCUMENTS {
        copy(&root().join(document), &prefix.join("share/doc/coracle").join(document))?;
    }
    write(&unit_base.join("lib/systemd/system/coracle.service"), &unit(layout)?)
}

fn unit(layout: &Layout) -> Result<String> {
    let unit = fs::read_to_string(root().join(UNIT)).with_context(|| format!("cannot read {UNIT}"))?;
    Ok(unit.replace("/usr/local/bin/", &format!("{}/bin/", layout.prefix)))
}

/// Makes the permissions independent of the umask.
fn normalize_modes(tree: &Path) -> Result<()> {
    stdout_of(Command::new("chmod").args(["-R", "u=rwX,go=rX,a-s"]).arg(tree)).map(drop)
}

fn write(path: &Path, text: &str) -> Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    to.parent().map_or(Ok(()), fs::create_dir_all)?;
    fs::copy(from, to).map(drop).with_context(|| format!("cannot copy {}", from.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unit_starts_the_packaged_binary() {
        assert!(unit(&DEBIAN).unwrap().contains("\nExecStart=/usr/bin/coracle serve "));
        assert!(unit(&TARBALL).unwrap().contains("\nExecStart=/usr/local/bin/coracle serve "));
    }

    #[test]
    fn unit_restarts_a_node_that_found_corruption() {
        assert!(unit(&DEBIAN).unwrap().contains("\nRestartPreventExitStatus=2 77 78\n"));
    }

    #[test]
    fn packaged_documents_exist() {
        assert!(DOCUMENTS.iter().all(|document| root().join(document).is_file()));
    }

    #[test]
    fn pre_release_sorts_before_its_release() {
        assert_eq!(debian_version("0.2.0-rc.1"), "0.2.0~rc.1");
    }

    #[test]
    fn chart_has_the_workspace_version() {
        let chart = fs::read_to_string(root().join("packaging/helm/coracle/Chart.yaml")).unwrap();
        let version = env!("CARGO_PKG_VERSION");
        assert!(chart.contains(&format!("\nversion: {version}\nappVersion: {version}\n")), "{chart}");
    }
}
