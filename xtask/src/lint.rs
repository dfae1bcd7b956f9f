//! `cargo xtask lint`: lints and type-checks Python, JavaScript and shell files, except vendored libraries and those
//! listed in [`EXEMPT`].
//!
//! A tool is installed, into `target/tools`, only when there is a file for it to check.

use std::{
    ffi::OsStr,
    fs::{self, File},
    io::{BufRead, BufReader, Read},
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};

use crate::{
    debian,
    process::{builder, root, stdout_of},
};

/// Lists the files that predate this check, one per line.
const EXEMPT: &str = ".ci/lint-exempt.txt";

const RUFF: &str = "ruff==0.17.8";
const MYPY: &str = "mypy==2.5.0";
const BIOME: &str = "@biomejs/biome@2.6.11";
const TYPESCRIPT: [&str; 2] = ["typescript@7.1.2", "@types/node@20.9.5"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Language {
    Python,
    JavaScript,
    Shell,
}

/// Runs a tool on some files, and returns whether they passed.
type Check = fn(&[&str]) -> Result<bool>;

/// Each tool's name, its language, whether it also checks tests, and how to run it.
const TOOLS: [(&str, Language, bool, Check); 5] = [
    ("ruff", Language::Python, true, ruff),
    ("mypy", Language::Python, false, mypy),
    ("biome", Language::JavaScript, true, biome),
    ("tsc", Language::JavaScript, false, tsc),
    ("shellcheck", Language::Shell, true, shellcheck),
];

pub(crate) fn run() -> Result<()> {
    let listed = stdout_of(builder("git").args(["ls-files", "-z", "--cached", "--others", "--exclude-standard"]))?;
    let files: Vec<(&str, String)> = listed.split('\0').filter_map(|name| Some((name, first_line(name)?))).collect();
    let exempt = fs::read_to_string(root().join(EXEMPT)).with_context(|| format!("cannot read {EXEMPT}"))?;
    let scripts = select(&files, &exempt)?;
    let mut failed = Vec::new();
    for (tool, language, checks_tests, check) in TOOLS {
        let selected = scripts.iter().filter(|script| script.1 == language && (checks_tests || !is_test(script.0)));
        let names: Vec<&str> = selected.map(|script| script.0).collect();
        if !names.is_empty() {
            println!("== {tool}: {}", names.join(" "));
            if !check(&names).with_context(|| format!("could not run {tool}"))? {
                failed.push(tool);
            }
        }
    }
    ensure!(failed.is_empty(), "lint errors from {}", failed.join(", "));
    println!("lint: no problems in {} files", scripts.len());
    Ok(())
}

/// Returns the start of a file's first line, or `None` if the file cannot be read.
fn first_line(name: &str) -> Option<String> {
    let mut line = Vec::new();
    BufReader::new(File::open(root().join(name)).ok()?.take(256)).read_until(b'\n', &mut line).ok()?;
    Some(String::from_utf8_lossy(&line).into_owned())
}

/// Returns the scripts to check, given each file's name and first line, and the contents of [`EXEMPT`].
fn select<'a>(files: &[(&'a str, String)], exempt: &str) -> Result<Vec<(&'a str, Language)>> {
    let exempt: Vec<&str> = exempt.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).collect();
    for listed in &exempt {
        ensure!(files.iter().any(|(name, _)| name == listed), "{EXEMPT}: {listed} does not exist; update or remove it");
    }
    let checked = files.iter().filter(|(name, _)| !exempt.contains(name) && !name.contains("/vendor/"));
    Ok(checked.filter_map(|(name, first_line)| Some((*name, language(name, first_line)?))).collect())
}

/// Detects a file's language from its extension or, if it has none, from its shebang.
fn language(name: &str, first_line: &str) -> Option<Language> {
    if let Some(extension) = Path::new(name).extension().and_then(OsStr::to_str) {
        return match extension {
            "py" => Some(Language::Python),
            "js" | "mjs" | "cjs" => Some(Language::JavaScript),
            "sh" | "bash" => Some(Language::Shell),
            _ => None,
        };
    }
    first_line.strip_prefix("#!")?.split(['/', ' ']).find_map(|word| match word.trim() {
        "python" | "python3" => Some(Language::Python),
        "sh" | "bash" | "dash" => Some(Language::Shell),
        _ => None,
    })
}

fn is_test(name: &str) -> bool {
    name.split('/').any(|part| part == "tests" || part.starts_with("test_") || part.contains(".test."))
}

fn ruff(files: &[&str]) -> Result<bool> {
    Ok(python(RUFF, "ruff")?.args(["check", "--no-cache", "--"]).args(files).status()?.success())
}

fn mypy(files: &[&str]) -> Result<bool> {
    let mut mypy = python(MYPY, "mypy")?;
    // Imported modules are analyzed but not reported, because they may be exempt.
    mypy.args(["--check-untyped-defs", "--ignore-missing-imports", "--follow-imports=silent", "--scripts-are-modules"]);
    Ok(mypy.args(["--cache-dir=target/tools/mypy-cache", "--"]).args(files).status()?.success())
}

fn biome(files: &[&str]) -> Result<bool> {
    let mut biome = builder(npm(&[BIOME])?.join(".bin/biome"));
    Ok(biome.args(["lint", "--error-on-warnings"]).args(files).status()?.success())
}

fn tsc(files: &[&str]) -> Result<bool> {
    let modules = npm(&TYPESCRIPT)?;
    let mut tsc = builder(modules.join(".bin/tsc"));
    tsc.args("--allowJs --checkJs --noEmit --skipLibCheck --pretty false --target es2023 --module preserve".split(' '));
    let output = tsc.args(["--types", "node", "--typeRoots"]).arg(modules.join("@types")).args(files).output()?;
    let report = String::from_utf8_lossy(&output.stdout);
    let errors = tsc_errors(&report, files);
    errors.iter().for_each(|error| println!("{error}"));
    ensure!(output.status.success() || !report.is_empty(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(errors.is_empty())
}

/// Returns the errors in tsc's report, except those in files that `files` merely import, which may be exempt.
fn tsc_errors<'a>(report: &'a str, files: &[&str]) -> Vec<&'a str> {
    let is_relevant = |line: &&str| match line.split_once("): error TS").and_then(|(place, _)| place.rsplit_once('(')) {
        Some((file, _)) => files.contains(&file),
        None => !line.starts_with(' '),
    };
    report.lines().filter(is_relevant).collect()
}

fn shellcheck(files: &[&str]) -> Result<bool> {
    Ok(debian::program("shellcheck", "shellcheck")?.current_dir(root()).arg("--").args(files).status()?.success())
}

/// Returns a command that runs a Python module from a pinned package.
fn python(package: &str, module: &str) -> Result<Command> {
    let pip = ["python3", "-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--no-input", "--target"];
    let mut command = builder("python3");
    command.env("PYTHONPATH", install(&pip, &[package])?).args(["-m", module]);
    Ok(command)
}

/// Returns a `node_modules` directory with these pinned packages.
fn npm(packages: &[&str]) -> Result<PathBuf> {
    let npm = ["npm", "install", "--ignore-scripts", "--no-audit", "--no-fund", "--prefix"];
    Ok(install(&npm, packages)?.join("node_modules"))
}

/// Installs packages into a directory of their own, unless they are already there. `installer` takes the directory as
/// its next argument.
fn install(installer: &[&str], packages: &[&str]) -> Result<PathBuf> {
    let folder = root().join("target/tools/lint").join(packages.join("+").replace('/', "-"));
    let marker = folder.join(".installed");
    if !marker.is_file() {
        fs::create_dir_all(&folder)?;
        stdout_of(builder(installer[0]).args(&installer[1..]).arg(&folder).args(packages))?;
        File::create(marker)?;
    }
    Ok(folder)
}

#[cfg(test)]
mod tests {
    use super::{Language::*, *};

    #[test]
    fn scripts_are_selected_by_extension_or_shebang_unless_exempt() {
        let files = [
            ("old.py", ""),
            ("new/old.py", ""),
            ("page.mjs", ""),
            ("page/vendor/library.js", ""),
            ("run.sh", ""),
            (".ci/new", "#!/usr/bin/env bash\n"),
            ("tool", "#!/usr/bin/python3\n"),
            ("lib.rs", "#![no_std]\n"),
            ("LICENSE", "sh\n"),
        ];
        let files = files.map(|(name, line)| (name, line.to_owned()));
        let expected =
            [("new/old.py", Python), ("page.mjs", JavaScript), ("run.sh", Shell), (".ci/new", Shell), ("tool", Python)];
        assert_eq!(select(&files, "# Comment\n\nold.py\n").unwrap(), expected);
        assert!(select(&files, "gone.py\n").unwrap_err().to_string().contains("gone.py does not exist"));
    }

    #[test]
    fn tests_are_not_type_checked() {
        assert!(["tests/clients/a.py", "a/test_b.py", "a.test.js"].into_iter().all(is_test));
        assert!(!["contests/a.py", "latest.js"].into_iter().any(is_test));
    }

    #[test]
    fn type_errors_in_imported_files_are_ignored() {
        let new = "new.js(1,2): error TS2322: wrong";
        let general = "error TS5023: Unknown compiler option";
        let report = format!("old.js(3,4): error TS2339: missing\n  details\n{new}\n{general}\n");
        assert_eq!(tsc_errors(&report, &["new.js"]), [new, general]);
    }
}
