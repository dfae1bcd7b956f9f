//! `cargo xtask clients`: installs the libraries for the clients in tests/clients, without changing the system.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result};
use clap::Args;

use crate::{
    debian,
    process::{root, stdout_of},
};

/// Selects the languages.
#[derive(Args)]
pub(crate) struct Options {
    /// Also install Go (600 MB)
    #[arg(long)]
    all: bool,
}

/// Libraries of a language.
pub(crate) struct Libraries {
    language: &'static str,
    /// File that lists them, in the language's folder.
    list: &'static str,
    source: Source,
    /// Whether they are installed only on request, because they are large.
    is_optional: bool,
}

enum Source {
    /// Program and arguments that install the libraries into the current folder. Without a network, they soon give up.
    Command(&'static [&'static str]),
    /// Debian packages with the libraries and with programs.
    Debian,
}

pub(crate) const PYTHON: Libraries = Libraries {
    language: "python",
    list: "requirements.txt",
    source: Source::Command(&[
        "python3",
        "-m",
        "pip",
        "install",
        "--quiet",
        "--disable-pip-version-check",
        "--no-input",
        "--no-compile",
        "--retries",
        "1",
        "--timeout",
        "15",
        "--target",
        ".",
        "--requirement",
        "requirements.txt",
    ]),
    is_optional: false,
};

pub(crate) const NODE: Libraries = Libraries {
    language: "node",
    list: "package.json",
    source: Source::Command(&[
        "npm",
        "install",
        "--ignore-scripts",
        "--no-package-lock",
        "--no-audit",
        "--no-fund",
        "--fetch-retries=1",
        "--fetch-timeout=15000",
    ]),
    is_optional: false,
};

static LIBRARIES: [Libraries; 4] = [
    PYTHON,
    NODE,
    Libraries { language: "java", list: "packages.txt", source: Source::Debian, is_optional: false },
    Libraries { language: "go", list: "packages.txt", source: Source::Debian, is_optional: true },
];

/// Installs the libraries of the languages. After an error, those of the other languages are installed all the same.
pub(crate) fn run(options: &Options) -> Result<()> {
    let chosen = LIBRARIES.iter().filter(|libraries| options.all || !libraries.is_optional);
    let install = |libraries: &Libraries| libraries.install("clients").map(|folder| println!("{}", folder.display()));
    let installed: Vec<Result<()>> = chosen.map(install).collect();
    installed.into_iter().collect()
}

impl Libraries {
    /// Installs the libraries for the programs in `tests/GROUP` into `target/GROUP`, unless it has those of the same
    /// list. Returns their folder.
    pub(crate) fn install(&self, group: &str) -> Result<PathBuf> {
        let list = fs::read_to_string(root().join("tests").join(group).join(self.language).join(self.list))?;
        let folder = root().join("target").join(group).join(self.language);
        if fs::read_to_string(folder.join(self.list)).is_ok_and(|installed| installed == list) {
            return Ok(folder);
        }
        // The folder gets its name when it is complete, since a test may look for it at the same time.
        let temporary = folder.with_extension(format!("{}.tmp", std::process::id()));
        fs::create_dir_all(&temporary)?;
        fs::write(temporary.join(self.list), &list)?;
        let installed = self.source.install(&list, &temporary).and_then(|()| {
            if folder.is_dir() {
                fs::remove_dir_all(&folder)?;
            }
            Ok(fs::rename(&temporary, &folder)?)
        });
        if installed.is_err() {
            // The incomplete files are useless. An error of their removal must not hide the first one.
            let _ = fs::remove_dir_all(&temporary);
        }
        installed.with_context(|| format!("could not install the libraries for {}", self.language))?;
        Ok(folder)
    }
}

impl Source {
    /// Installs the libraries of a list into a folder, which has the list.
    fn install(&self, list: &str, folder: &Path) -> Result<()> {
        match self {
            Source::Command(words) => stdout_of(Command::new(words[0]).args(&words[1..]).current_dir(folder)).map(drop),
            Source::Debian => debian::unpack(&list.lines().collect::<Vec<_>>(), folder),
        }
    }
}
