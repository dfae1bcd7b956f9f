//! Downloads Debian packages and unpacks them below `target`. This installs nothing, and starts no service.

use std::{
    env,
    ffi::{OsStr, OsString},
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, bail};

use crate::process::{remove_dir, root, stdout_of};

/// Folders of a package that contain programs.
const PROGRAM_FOLDERS: [&str; 4] = ["usr/bin", "usr/sbin", "bin", "sbin"];
const MIRROR: &str = "http://deb.debian.org/debian";
const KEYRING: &str = "/usr/share/keyrings/debian-archive-keyring.gpg";

/// Unpacks a package and its missing dependencies, unless this was done before. Returns the folder.
///
/// # Errors
/// Returns an error if this system does not use Debian packages, or if the package cannot be downloaded. It says how to
/// install the package instead.
pub(crate) fn fetch(package: &str) -> Result<PathBuf> {
    cached(package, |folder| unpack(&[package], folder)).with_context(|| {
        format!("could not download the package {package}; install it instead (as root: apt-get install {package})")
    })
}

/// Unpacks a package from a given Debian release, without its dependencies. Returns the folder.
///
/// # Errors
/// Returns an error if this system has no apt or no Debian keyring, or if the package cannot be downloaded.
pub(crate) fn fetch_from(release: &str, package: &str) -> Result<PathBuf> {
    cached(&format!("{package}-{release}"), |folder| {
        let state = folder.join("apt");
        let archives = folder.join("archives");
        let mut options = separate_lists(&state)?;
        let sources = state.join("sources.list");
        fs::write(&sources, format!("deb [signed-by={KEYRING}] {MIRROR} {release} main\n"))?;
        let source_list = format!("Dir::Etc::SourceList={}", sources.display());
        options.extend(["-o", &source_list, "-o", "Dir::Etc::SourceParts=-"].map(OsString::from));
        eprintln!("== downloading {package} from Debian {release}");
        fs::create_dir_all(&archives)?;
        stdout_of(apt(&options).arg("update"))?;
        stdout_of(apt(&options).current_dir(&archives).arg("download").arg(format!("{package}/{release}")))?;
        remove_dir(&state)?;
        extract(&archives, folder)
    })
}

/// Returns the folder `name` in `target/tools`, creating it atomically with `fill` if it does not exist.
fn cached(name: &str, fill: impl FnOnce(&Path) -> Result<()>) -> Result<PathBuf> {
    let folder = tools().join(name);
    if folder.is_dir() {
        return Ok(folder);
    }
    let temporary = tools().join(format!("{name}.{}.tmp", std::process::id()));
    let result = fill(&temporary).and_then(|()| publish(&temporary, &folder));
    if result.is_err() {
        // A failed cleanup must not hide the original error.
        let _ = fs::remove_dir_all(&temporary);
    }
    result.map(|()| folder)
}

/// Returns a command for an installed program, or for one of a package, which is downloaded if necessary.
///
/// # Errors
/// Returns an error if the package cannot be downloaded, or does not have the program.
pub(crate) fn program(name: &str, package: &str) -> Result<Command> {
    if let Some(found) = installed(name) {
        return Ok(Command::new(found));
    }
    unpacked(&fetch(package)?, name)
}

/// Returns the path of an installed program. The search includes the folders for administrators, which are not in
/// everybody's PATH.
pub(crate) fn installed(name: &str) -> Option<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    let folders = env::split_paths(&path).chain(PROGRAM_FOLDERS.map(|folder| Path::new("/").join(folder)));
    folders.map(|folder| folder.join(name)).find(|file| file.is_file())
}

/// Returns a command for a program in the folder of a package, which uses the libraries in that folder.
///
/// # Errors
/// Returns an error if the package does not have the program.
pub(crate) fn unpacked(folder: &Path, name: &str) -> Result<Command> {
    let found = PROGRAM_FOLDERS.iter().map(|programs| folder.join(programs).join(name)).find(|file| file.is_file());
    let found = found.with_context(|| {
        format!("{} has no program {name}; delete the folder to download it again", folder.display())
    })?;
    let mut command = Command::new(found);
    command.env("LD_LIBRARY_PATH", libraries(folder));
    Ok(command)
}

/// Returns the folder of all unpacked packages.
fn tools() -> PathBuf {
    root().join("target/tools")
}

/// Returns the folders with libraries: `usr/lib`, `lib`, and their subfolders for the machine's architecture.
fn libraries(folder: &Path) -> OsString {
    let mut found = Vec::new();
    for lib in ["usr/lib", "lib"] {
        let lib = folder.join(lib);
        let inner = fs::read_dir(&lib).into_iter().flatten().flatten().map(|entry| entry.path());
        found.extend(inner.filter(|path| path.is_dir() && path.to_string_lossy().contains("-linux-")));
        found.push(lib);
    }
    // This only fails for a path that contains a colon.
    env::join_paths(found).unwrap_or_default()
}

/// Renames the complete folder. If another process has created the same folder in the meantime, that one is used.
fn publish(temporary: &Path, folder: &Path) -> Result<()> {
    match fs::rename(temporary, folder) {
        Err(_) if folder.is_dir() => fs::remove_dir_all(temporary).context("could not delete a second copy"),
        other => other.with_context(|| format!("could not rename {}", temporary.display())),
    }
}

/// Unpacks packages and their missing dependencies into a folder.
///
/// # Errors
/// Returns an error if this system does not use Debian packages, or if a package cannot be downloaded.
pub(crate) fn unpack(packages: &[&str], folder: &Path) -> Result<()> {
    if installed("apt-get").is_none() || installed("dpkg-deb").is_none() {
        bail!("this system has no apt-get and dpkg-deb");
    }
    let archives = folder.join("archives");
    fs::create_dir_all(&archives).with_context(|| format!("could not create {}", archives.display()))?;
    eprintln!("== downloading {} to {}", packages.join(", "), folder.display());
    if let Err(first) = download(packages, &archives, &[]) {
        // The system's package lists may be missing or outdated. These options use separate lists.
        let lists = separate_lists(&tools().join("apt"))?;
        let updated = stdout_of(apt(&lists).arg("update"));
        updated.and_then(|_| download(packages, &archives, &lists)).with_context(|| format!("{first:#}"))?;
    }
    extract(&archives, folder)?;
    link_to_installed(folder, Path::new("/"))
}

/// Extracts all packages in `archives` into `folder`, and deletes the archives.
fn extract(archives: &Path, folder: &Path) -> Result<()> {
    for archive in fs::read_dir(archives)? {
        stdout_of(Command::new("dpkg-deb").arg("-x").arg(archive?.path()).arg(folder))?;
    }
    remove_dir(archives)
}

/// Redirects links to programs that were not unpacked, because their package is installed below `system`.
///
/// For example, `redis-server` is only a link to a program of the package `redis-tools`.
#[cfg(unix)]
fn link_to_installed(folder: &Path, system: &Path) -> Result<()> {
    for programs in PROGRAM_FOLDERS {
        for entry in fs::read_dir(folder.join(programs)).into_iter().flatten() {
            let link = entry?.path();
            let Ok(target) = fs::read_link(&link) else { continue };
            let installed = system.join(programs).join(target);
            if !link.exists() && installed.exists() {
                fs::remove_file(&link)
                    .and_then(|()| std::os::unix::fs::symlink(&installed, &link))
                    .with_context(|| format!("could not link {} to {}", link.display(), installed.display()))?;
            }
        }
    }
    Ok(())
}

#[cfg(not(unix))]
fn link_to_installed(_: &Path, _: &Path) -> Result<()> {
    bail!("the packages are only for Unix")
}

/// Downloads packages and their missing dependencies.
fn download(packages: &[&str], archives: &Path, options: &[OsString]) -> Result<()> {
    let simulation = ["--simulate", "--no-install-recommends", "install"];
    let simulated = stdout_of(apt(options).args(simulation).args(packages))?;
    let mut names = packages_in(&simulated);
    names.extend(packages);
    names.sort_unstable();
    names.dedup();
    stdout_of(apt(options).current_dir(archives).arg("download").args(names)).map(drop)
}

fn apt(options: &[impl AsRef<OsStr>]) -> Command {
    let mut command = Command::new("apt-get");
    command.arg("--quiet").args(options).env("LC_ALL", "C");
    command
}

/// Returns options for apt that keep the package lists in a folder of their own.
fn separate_lists(folder: &Path) -> Result<Vec<OsString>> {
    let mut options = Vec::new();
    for (name, part) in [("Dir::State::lists", "lists"), ("Dir::Cache", "cache")] {
        let path = folder.join(part);
        fs::create_dir_all(path.join("partial")).with_context(|| format!("could not create {}", path.display()))?;
        let mut option = OsString::from(format!("{name}="));
        option.push(path);
        options.extend(["-o".into(), option]);
    }
    Ok(options)
}

/// Returns the packages in the output of a simulated installation.
fn packages_in(simulated: &str) -> Vec<&str> {
    simulated.lines().filter_map(|line| line.strip_prefix("Inst ")?.split(' ').next()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packages_are_read_from_a_simulated_installation() {
        let simulated = "The following NEW packages will be installed:\n  liba b\nInst liba (1 Debian:12 [amd64])\nInst b (2 Debian:12 [amd64])\nConf liba (1 Debian:12 [amd64])\n";
        assert_eq!(packages_in(simulated), ["liba", "b"]);
    }

    #[test]
    fn only_installed_programs_are_found() {
        assert!(installed("sh").is_some());
        assert_eq!(installed("no-such-program"), None);
    }

    #[test]
    fn unpacked_program_uses_its_own_libraries() {
        let folder = env::temp_dir().join(format!("coracle-unpacked-{}", std::process::id()));
        let libraries = folder.join("usr/lib/some-linux-gnu");
        fs::create_dir_all(&libraries).unwrap();
        fs::create_dir_all(folder.join("usr/sbin")).unwrap();
        fs::write(folder.join("usr/sbin/tool"), "").unwrap();
        let command = unpacked(&folder, "tool").unwrap();
        assert_eq!(command.get_program(), folder.join("usr/sbin/tool"));
        let path = command.get_envs().find(|(name, _)| *name == "LD_LIBRARY_PATH").unwrap().1.unwrap();
        assert_eq!(env::split_paths(path).next(), Some(libraries));
        assert!(unpacked(&folder, "other").unwrap_err().to_string().contains("no program other"));
        fs::remove_dir_all(&folder).unwrap();
    }

    #[cfg(unix)]
    #[test]
    fn link_to_a_program_of_an_installed_package_is_found() {
        let base = env::temp_dir().join(format!("coracle-linked-{}", std::process::id()));
        let folder = base.join("package");
        let system = base.join("system");
        for (root, files) in [(&folder, &["both"][..]), (&system, &["both", "installed"])] {
            fs::create_dir_all(root.join("usr/bin")).unwrap();
            for file in files {
                fs::write(root.join("usr/bin").join(file), root.as_os_str().as_encoded_bytes()).unwrap();
            }
        }
        for target in ["both", "installed", "absent"] {
            std::os::unix::fs::symlink(target, folder.join(format!("usr/bin/to-{target}"))).unwrap();
        }
        link_to_installed(&folder, &system).unwrap();
        let origin = |name| PathBuf::from(fs::read_to_string(unpacked(&folder, name).unwrap().get_program()).unwrap());
        assert_eq!(origin("to-installed"), system);
        assert_eq!(origin("to-both"), folder);
        assert!(unpacked(&folder, "to-absent").is_err());
        fs::remove_dir_all(&base).unwrap();
    }
}
