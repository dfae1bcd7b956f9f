//! Turns a release's documented programs into the modules of one test crate, which is far quicker to build than a
//! binary for each.

use std::{
    fmt::Write,
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};

/// Examples that are built but not run: they need arguments, peers or fixed ports, or run for long.
const BUILD_ONLY: [&str; 6] = ["axum_app", "axum_peers", "encoding", "in_memory", "puts", "udp"];
/// Pages whose Rust blocks are doctests. The other pages show fragments, or quote the programs that are listed here.
const PAGES: [&str; 8] = [
    "crates/typed/README.md",
    "docs/guides/adapters.md",
    "docs/guides/archive.md",
    "docs/guides/backups.md",
    "docs/guides/embedding.md",
    "docs/guides/groups.md",
    "docs/guides/key-value.md",
    "docs/guides/state-machines.md",
];
/// Page whose Rust blocks together form one file of tests.
const TESTING_PAGE: &str = "docs/guides/testing.md";
/// The packages in `examples/`: the folder, the library's name, and the other documented crate roots.
const PACKAGES: [(&str, &str, &[&str]); 4] = [
    ("browser", "coracle_browser", &[]),
    ("orders", "orders", &["src/main.rs"]),
    ("sqlite", "coracle_sqlite", &["src/main.rs"]),
    ("tutorial", "seats", &["src/main.rs", "tests/cluster.rs", "tests/release_1.rs", "tests/release_2/main.rs"]),
];

/// A source file that becomes a module.
struct Program {
    name: String,
    path: PathBuf,
    /// Whether its `main` should run as a test.
    is_runnable: bool,
}

/// Rewrites the programs in a copy of a release's tree, and returns the crate root that includes them all.
pub(super) fn crate_root(source: &Path, runs_main: bool) -> Result<String> {
    let mut root = "#![allow(warnings, clippy::all)]\n".to_owned();
    let programs = [examples(source)?, doctests(source)?, packages(source)?];
    for Program { name, path, is_runnable } in programs.into_iter().flatten() {
        if is_runnable && runs_main {
            fs::write(&path, read(&path)? + "#[test]\nfn runs() -> impl std::process::Termination { main() }\n")?;
        }
        writeln!(root, "#[path = {:?}]\nmod {name};", path.display().to_string())?;
    }
    Ok(root)
}

fn read(path: &Path) -> Result<String> {
    fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
}

/// Returns a folder's entries in order, or none if it does not exist.
pub(super) fn entries(folder: &Path) -> Vec<PathBuf> {
    let mut paths: Vec<_> = fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
    paths.sort();
    paths
}

/// Returns a module name for a relative path.
fn identifier(path: &Path) -> String {
    path.with_extension("").to_string_lossy().to_lowercase().replace(['/', '-'], "_")
}

/// Finds `crates/*/examples/*.rs`.
fn examples(source: &Path) -> Result<Vec<Program>> {
    let files = entries(&source.join("crates")).into_iter().flat_map(|package| entries(&package.join("examples")));
    let program = |path: PathBuf| {
        let name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        Program { is_runnable: !BUILD_ONLY.contains(&name.as_str()), name: format!("example_{name}"), path }
    };
    let programs: Vec<Program> = files.map(program).collect();
    ensure!(!programs.is_empty(), "found no examples in {}", source.display());
    Ok(programs)
}

/// Writes the guides' blocks to files, and likewise each library's first doctest if its README quotes that.
fn doctests(source: &Path) -> Result<Vec<Program>> {
    let mut programs = Vec::new();
    let mut add = |name: String, code: String, is_runnable: bool| {
        let path = source.join(format!("{name}.rs"));
        programs.push(Program { name, path: path.clone(), is_runnable });
        fs::write(path, code)
    };
    for page in PAGES {
        let blocks = blocks(&read(&source.join(page))?);
        ensure!(!blocks.is_empty(), "found no Rust code in {page}");
        for block in blocks {
            add(format!("{}_{}", identifier(Path::new(page)), block.line), with_main(&block.code), block.is_runnable)?;
        }
    }
    for package in entries(&source.join("crates")) {
        let library = package.strip_prefix(source)?.join("src/lib.rs");
        if read(&package.join("README.md")).is_ok_and(|it| it.contains(&format!("<!-- {} -->", library.display()))) {
            let text = read(&source.join(&library))?;
            let docs = text.lines().filter_map(|line| line.strip_prefix("//!"));
            let docs: Vec<&str> = docs.map(|line| line.strip_prefix(' ').unwrap_or(line)).collect();
            let block = fenced(&docs).into_iter().next();
            let block = block.with_context(|| format!("found no doctest in {}", library.display()))?;
            add(identifier(&library), with_main(&block.code), block.is_runnable)?;
        }
    }
    let tests = blocks(&read(&source.join(TESTING_PAGE))?).into_iter().map(|block| block.code).collect();
    add(identifier(Path::new(TESTING_PAGE)), tests, false)?;
    Ok(programs)
}

/// Finds the crates in `examples/`, and lets their paths start at their library's module.
fn packages(source: &Path) -> Result<Vec<Program>> {
    let mut programs = Vec::new();
    for (folder, library, roots) in PACKAGES {
        let package = source.join("examples").join(folder);
        let mut pending = vec![package.clone()];
        while let Some(path) = pending.pop() {
            pending.extend(entries(&path));
            if path.extension().is_some_and(|extension| extension == "rs") {
                let text = read(&path)?.replace("crate::", &format!("crate::{library}::"));
                fs::write(&path, text.replace(&format!(" {library}::"), &format!(" crate::{library}::")))?;
            }
        }
        programs.push(Program { name: library.to_owned(), path: package.join("src/lib.rs"), is_runnable: false });
        for root in roots {
            let name = identifier(&Path::new(folder).join(root));
            programs.push(Program { name, path: package.join(root), is_runnable: false });
        }
    }
    Ok(programs)
}

/// A code block, including the lines that rustdoc hides.
#[derive(Debug, PartialEq, Eq)]
struct Block {
    /// Line number of the opening fence.
    line: usize,
    code: String,
    is_runnable: bool,
}

fn fenced(lines: &[&str]) -> Vec<Block> {
    let mut blocks = Vec::new();
    let mut numbered = (1..).zip(lines.iter().copied());
    while let Some((line, fence)) = numbered.find(|(_, text)| text.starts_with("```")) {
        let body = numbered.by_ref().map(|(_, text)| text).take_while(|text| *text != "```");
        let shown =
            body.map(|text| if text == "#" { "" } else { text.trim_start().strip_prefix("# ").unwrap_or(text) });
        let code = shown.flat_map(|text| [text, "\n"]).collect();
        blocks.push(Block { line, code, is_runnable: !fence.contains("no_run") });
    }
    blocks
}

/// Returns a page's Rust blocks, except those that quote an example.
fn blocks(page: &str) -> Vec<Block> {
    let lines: Vec<&str> = page.lines().collect();
    let is_quote = |block: &Block| {
        lines[..block.line - 1].last().is_some_and(|above| above.starts_with("<!--") && above.contains("examples/"))
    };
    fenced(&lines).into_iter().filter(|it| lines[it.line - 1].starts_with("```rust") && !is_quote(it)).collect()
}

/// Wraps a doctest in a `main` function unless it has one, as rustdoc does.
fn with_main(code: &str) -> String {
    if code.contains("fn main(") {
        return code.to_owned();
    }
    format!("fn main() -> impl std::process::Termination {{\n{code}}}\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_have_their_hidden_lines_and_omit_quotes_and_other_languages() {
        let page = "```rust,no_run\n# use a;\n#\n#[b]\n```\n```text\nc\n```\n<!-- examples/d.rs -->\n```rust\nd\n```\n\
            ```rust\ne\n```\n";
        let block = |line, code: &str, is_runnable| Block { line, code: code.to_owned(), is_runnable };
        assert_eq!(blocks(page), [block(1, "use a;\n\n#[b]\n", false), block(13, "e\n", true)]);
    }
}
