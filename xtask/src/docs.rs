//! `cargo xtask docs`: builds the manual with mdBook.
//!
//! The pages are written to be read in the repository, so they link to files outside `docs`. The book is therefore
//! built from a copy in which those files are pages too. Its table of contents comes from `docs/README.md`.

use std::{collections::BTreeMap, fs, path::Path};

use anyhow::{Context, Result, ensure};
use clap::Args;

use crate::{
    process::{builder, remove_dir, root, step},
    tidy::{
        links::{links, resolve},
        tracked,
    },
    tools::cargo_tool,
};

const INDEX: &str = "docs/README.md";

/// The book's settings. Samples cannot run in the playground, and source files would crowd the search results.
const SETTINGS: &str = r#"
[book]
title = "Coracle"

[build]
create-missing = false
use-default-preprocessors = false

[output.html]
no-section-label = true
fold.enable = true
playground.runnable = false
search.use-boolean-and = true

[output.html.search.chapter]
"repository" = { enable = false }
"repository/CHANGELOG.md" = { enable = true }
"#;

/// File contents by relative path.
type Files = BTreeMap<String, Vec<u8>>;

/// Options of `cargo xtask docs`.
#[derive(Args)]
pub(crate) struct Options {
    /// Open the book in a browser
    #[arg(long)]
    open: bool,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    let mut repository = Files::new();
    for path in tracked(&[])? {
        let bytes = fs::read(root().join(&path)).with_context(|| format!("cannot read {path}"))?;
        repository.insert(path, bytes);
    }
    let sources = book_sources(&repository)?;
    let folder = root().join("target/manual");
    remove_dir(&folder)?;
    write(&folder.join("book.toml"), SETTINGS.as_bytes())?;
    for (path, bytes) in sources {
        write(&folder.join("src").join(path), &bytes)?;
    }
    let mut mdbook = builder(cargo_tool("mdbook")?);
    step("build the manual", mdbook.arg("build").arg(&folder).args(options.open.then_some("--open")))?;
    println!("{}", folder.join("book/index.html").display());
    Ok(())
}

fn write(path: &Path, bytes: &[u8]) -> Result<()> {
    let created = path.parent().map_or(Ok(()), fs::create_dir_all);
    created.and_then(|()| fs::write(path, bytes)).with_context(|| format!("cannot write {}", path.display()))
}

/// Returns mdBook's input: everything that links lead to from the index, and `SUMMARY.md`.
fn book_sources(repository: &Files) -> Result<Files> {
    let mut found = Files::new();
    let mut pending = vec![INDEX.to_owned()];
    while let Some(path) = pending.pop() {
        if found.contains_key(&path) {
            continue;
        }
        let bytes = match repository.get(&path) {
            Some(bytes) if is_image(&path) => bytes.clone(),
            Some(bytes) if path.ends_with(".md") => {
                relink(repository, &path, &String::from_utf8_lossy(bytes), &mut pending)?.into_bytes()
            }
            Some(bytes) => source_page(&path, bytes).into_bytes(),
            None => relink(repository, &path, &folder_page(repository, &path), &mut pending)?.into_bytes(),
        };
        found.insert(path, bytes);
    }
    let mut summary = format!("[Introduction](index.md)\n{}", chapters(repository, INDEX)?);
    summary += "\n# Appendix\n\n- [Linked files]()\n";
    for path in found.keys().filter(|path| !is_image(path)) {
        let target = format!("({})", book_path(path));
        if !summary.contains(&target) {
            ensure!(
                !path.starts_with("docs/"),
                "{path} is not in the table of contents; list it in the nearest README.md"
            );
            summary += &format!("  - [{path}]{target}\n");
        }
    }
    let sources = found.into_iter().map(|(path, bytes)| (book_path(&path), bytes));
    Ok(sources.chain([("SUMMARY.md".to_owned(), summary.into_bytes())]).collect())
}

/// Turns an index's list items into chapters. The main index's headings become parts, and other indexes nest in it.
fn chapters(repository: &Files, index: &str) -> Result<String> {
    let is_main = index == INDEX;
    let indent = if is_main { "" } else { "  " };
    let text = repository.get(index).with_context(|| format!("{index} is missing"))?;
    let mut summary = String::new();
    for line in String::from_utf8_lossy(text).lines() {
        if is_main && let Some(part) = line.strip_prefix("## ") {
            summary += &format!("\n# {part}\n\n");
        } else if let Some((title, rest)) = line.strip_prefix("- [").and_then(|item| item.split_once("]("))
            && let Some((target, _)) = rest.split_once(')')
        {
            let path = resolve(index, target);
            summary += &format!("{indent}- [{title}]({})\n", book_path(&path));
            if is_main && path.starts_with("docs/") && path.ends_with("/README.md") {
                summary += &chapters(repository, &path)?;
            }
        }
    }
    Ok(summary)
}

/// Points a page's links into the book, and adds their targets to `pending`. A folder's README stands for the folder.
fn relink(repository: &Files, page: &str, text: &str, pending: &mut Vec<String>) -> Result<String> {
    let to_root = "../".repeat(book_path(page).matches('/').count());
    let mut lines: Vec<String> = text.lines().map(|line| format!("{line}\n")).collect();
    for (number, target) in links(text) {
        let (path, anchor) = target.split_at(target.find('#').unwrap_or(target.len()));
        let path = resolve(page, path);
        let readme = format!("{path}/README.md");
        let path = if repository.contains_key(&readme) { readme } else { path };
        ensure!(
            repository.contains_key(&path) || files_in(repository, &path).next().is_some(),
            "{page}:{number}: broken link {target}; if the file is new, add it to git"
        );
        let line = &mut lines[number - 1];
        *line = line.replace(&format!("]({target})"), &format!("]({to_root}{}{anchor})", book_path(&path)));
        pending.push(path);
    }
    Ok(lines.concat())
}

/// Maps a path in the repository to its path in the book.
fn book_path(path: &str) -> String {
    let moved = path.strip_prefix("docs/").map_or_else(|| format!("repository/{path}"), str::to_owned);
    match moved.strip_suffix("README.md") {
        Some(folder) => format!("{folder}index.md"),
        None if is_image(path) || path.ends_with(".md") => moved,
        None => format!("{moved}.md"),
    }
}

fn is_image(path: &str) -> bool {
    path.ends_with(".png") || path.ends_with(".svg")
}

fn source_page(path: &str, bytes: &[u8]) -> String {
    let language = Path::new(path).extension().unwrap_or_default().display();
    // The fence is longer than those in doc comments.
    format!("# {path}\n\n``````{language}\n{}\n``````\n", String::from_utf8_lossy(bytes).trim_end())
}

fn folder_page(repository: &Files, folder: &str) -> String {
    let name = folder.rsplit('/').next().unwrap_or(folder);
    let items: String = files_in(repository, folder).map(|file| format!("- [{file}]({name}/{file})\n")).collect();
    format!("# {folder}\n\n{items}")
}

/// Returns the files below a folder, relative to it.
fn files_in<'a>(repository: &'a Files, folder: &str) -> impl Iterator<Item = &'a str> {
    repository.keys().filter_map(move |path| path.strip_prefix(folder)?.strip_prefix('/'))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the sources of a small book whose only guide has this text.
    fn book(guide: &str) -> Result<BTreeMap<String, String>> {
        let files = [
            (INDEX, "# Manual\n## Guides\n- [All](guides/README.md): text\n"),
            ("docs/guides/README.md", "## Topic\n- [Guide](guide.md)\n"),
            ("docs/guides/guide.md", guide),
            ("docs/unlisted.md", ""),
            ("docs/plot.svg", "<svg/>"),
            ("app/README.md", "[back](../docs/README.md#guides)"),
            ("app/src/main.rs", "// [a](b)\n"),
        ];
        let sources = book_sources(&Files::from(files.map(|(path, text)| (path.to_owned(), text.into()))))?;
        Ok(sources.into_iter().map(|(path, bytes)| (path, String::from_utf8(bytes).unwrap())).collect())
    }

    #[test]
    fn indexes_become_the_table_of_contents() {
        let expected = "[Introduction](index.md)\n\n# Guides\n\n- [All](guides/index.md)\n  - [Guide](guides/guide.md)\n\n\
                        # Appendix\n\n- [Linked files]()\n  - [app/README.md](repository/app/index.md)\n";
        assert_eq!(book("[app](../../app) ![plot](../plot.svg)").unwrap()["SUMMARY.md"], expected);
    }

    #[test]
    fn links_that_leave_the_manual_lead_to_pages() {
        let book = book("[a](../../app#use) [b](../../app/src) ![c](../plot.svg) `[d](e)`").unwrap();
        let guide = "[a](../repository/app/index.md#use) [b](../repository/app/src.md) ![c](../plot.svg) `[d](e)`\n";
        assert_eq!(book["guides/guide.md"], guide);
        assert_eq!(book["repository/app/index.md"], "[back](../../index.md#guides)\n");
        assert!(book["repository/app/src.md"].contains("[main.rs](../../repository/app/src/main.rs.md)"));
        assert!(book["repository/app/src/main.rs.md"].contains("`rs\n// [a](b)\n`"));
        assert_eq!(book["plot.svg"], "<svg/>");
    }

    #[test]
    fn broken_links_and_unlisted_pages_are_refused() {
        let error = |guide| book(guide).unwrap_err().to_string();
        assert!(error("\n[a](none.md)").starts_with("docs/guides/guide.md:2: broken link none.md"));
        assert!(error("[a](../unlisted.md)").starts_with("docs/unlisted.md is not in the table of contents"));
    }
}
