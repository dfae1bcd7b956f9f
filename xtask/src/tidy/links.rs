//! Checks the links between Markdown pages: each leads to a file and its heading, and each page below `docs` can be
//! found.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
};

use anyhow::{Context, Result};

use super::{Findings, tracked};
use crate::process::root;

/// Texts of the pages, by their paths from the root of the repository.
type Pages = BTreeMap<String, String>;

pub(super) fn check(findings: &mut Findings) -> Result<()> {
    let mut pages = Pages::new();
    for name in tracked(&["*.md"])? {
        let text = fs::read_to_string(root().join(&name)).with_context(|| format!("cannot read {name}"))?;
        pages.insert(name, text);
    }
    findings.faults.extend(faults(&pages, |path| root().join(path).exists()));
    Ok(())
}

fn faults(pages: &Pages, exists: impl Fn(&str) -> bool) -> Vec<String> {
    let mut faults = Vec::new();
    let mut found = BTreeSet::new();
    for (name, text) in pages {
        for (number, target) in links(text) {
            let (path, heading) = target.split_once('#').unwrap_or((target.as_str(), ""));
            let path = resolve(name, path);
            let is_valid = match pages.get(&path) {
                Some(page) => heading.is_empty() || anchors(page).any(|anchor| anchor == heading),
                None => exists(&path),
            };
            if !is_valid {
                faults.push(format!("{name}:{number}: broken link {target}"));
            }
            if path != *name {
                found.insert(path);
            }
        }
    }
    let hidden = pages.keys().filter(|name| name.starts_with("docs/") && !found.contains(*name));
    faults.extend(hidden.map(|name| format!("{name}:1: no other page links to this page")));
    faults
}

/// Returns the lines outside of code blocks, with their numbers.
fn prose(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut is_code = false;
    (1..).zip(text.lines()).filter(move |(_, line)| {
        let is_fence = line.trim_start().starts_with("```");
        is_code ^= is_fence;
        !is_code && !is_fence
    })
}

/// Returns the targets of links within the repository, with the numbers of their lines.
pub(crate) fn links(text: &str) -> Vec<(usize, String)> {
    let mut links = Vec::new();
    for (number, line) in prose(text) {
        // The parts between backquotes are code.
        let line: String = line.split('`').step_by(2).collect();
        let targets = line.split("](").skip(1).filter_map(|rest| rest.split(')').next());
        links.extend(targets.filter(|target| !target.contains(':')).map(|target| (number, target.to_owned())));
    }
    links
}

/// Returns the names of the headings in links, as GitHub forms them.
fn anchors(page: &str) -> impl Iterator<Item = String> {
    let headings = prose(page).filter(|(_, line)| line.starts_with('#')).map(|(_, line)| line.trim_start_matches('#'));
    headings.map(|heading| {
        let kept = |c: &char| c.is_alphanumeric() || "-_ ".contains(*c);
        heading.trim().to_lowercase().chars().filter(kept).map(|c| if c == ' ' { '-' } else { c }).collect()
    })
}

/// Returns the path of a link's target from the root of the repository.
pub(crate) fn resolve(page: &str, target: &str) -> String {
    if target.is_empty() {
        return page.to_owned();
    }
    let mut parts: Vec<&str> = page.split('/').collect();
    parts.pop();
    for part in target.split('/') {
        match part {
            "" | "." => {}
            ".." => {
                parts.pop();
            }
            name => parts.push(name),
        }
    }
    parts.join("/")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(readme: &str) -> Vec<String> {
        let page = "# Page\n## It's a `part`, 2\nSee [the other](../README.md#start) and [`code`](../src).\n";
        let pages = [("README.md", readme), ("docs/page.md", page)];
        let pages = Pages::from(pages.map(|(name, text)| (name.to_owned(), text.to_owned())));
        faults(&pages, |path| path == "src")
    }

    #[test]
    fn links_to_files_and_headings_are_valid() {
        let readme = "# Start\n[a](docs/page.md#its-a-part-2) [b](#start) [c](https://example.org/x)\n";
        assert_eq!(found(readme), Vec::<String>::new());
        assert_eq!(found(&format!("{readme}```text\n[d](nowhere)\n```\n`[e](nowhere)`\n")), Vec::<String>::new());
    }

    #[test]
    fn broken_links_and_hidden_pages_are_reported() {
        let broken = found("# Start\n[a](docs/page.md#other) [b](docs/none.md)\n");
        let expected = ["README.md:2: broken link docs/page.md#other", "README.md:2: broken link docs/none.md"];
        assert_eq!(broken, expected);
        assert_eq!(found("# Start\n"), ["docs/page.md:1: no other page links to this page"]);
    }
}
