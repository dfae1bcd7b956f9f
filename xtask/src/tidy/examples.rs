//! Checks the examples in README files and guides: each is the text of a file that is compiled and run.
//!
//! A comment that holds nothing but the file's path stands before the code block.
//! From an example, the block has the whole file; from a library, the first code block of its documentation.
//! `path#name` selects one function.

use std::fs;

use anyhow::{Context, Result};

use super::{Findings, tracked};
use crate::process::root;

const MARKS: [&str; 2] = ["<!-- crates/", "<!-- examples/"];

/// Compares the blocks with their files, or writes them again.
pub(super) fn check(findings: &mut Findings, writes: bool) -> Result<()> {
    for page in tracked(&["README.md", "crates/*/README.md", "docs/guides/*.md"])? {
        let path = root().join(&page);
        let readme = fs::read_to_string(&path).with_context(|| format!("cannot read {page}"))?;
        let expected = filled(&page, &readme, |name| fs::read_to_string(root().join(name)).ok(), findings);
        if expected == readme {
            continue;
        }
        if writes {
            fs::write(&path, expected).with_context(|| format!("cannot write {page}"))?;
            println!("tidy: wrote the examples into {page}");
        } else {
            findings.faults.push(format!("{page}: an example differs from its file: run `cargo xtask tidy --write`"));
        }
    }
    Ok(())
}

/// Returns the page with each marked block replaced by the code of its file.
fn filled(page: &str, readme: &str, read: impl Fn(&str) -> Option<String>, findings: &mut Findings) -> String {
    let mut lines = readme.lines();
    let mut out = String::new();
    while let Some(line) = lines.next() {
        out.push_str(line);
        out.push('\n');
        let Some(name) = line.strip_prefix("<!-- ").and_then(|rest| rest.strip_suffix(" -->")) else { continue };
        if !MARKS.iter().any(|mark| line.starts_with(mark)) {
            continue;
        }
        let block: Vec<&str> = lines.by_ref().take_while(|line| *line != "```").collect();
        let code = match name.split_once('#') {
            Some((path, name)) => read(path).and_then(|text| function(&text, name)),
            None if name.starts_with("crates/") && name.ends_with("/lib.rs") => {
                read(name).map(|text| doc_example(&text))
            }
            None => read(name).map(|text| code(&text)),
        };
        match code.filter(|code| !code.is_empty()) {
            Some(code) => out.push_str(&format!("```rust\n{code}```\n")),
            None => {
                findings.faults.push(format!("{page}: no example found in {name}"));
                out.push_str(&format!("{}\n```\n", block.join("\n")));
            }
        }
    }
    out
}

/// Returns the code of an example without the comment on the file itself, which the page's own words replace.
fn code(text: &str) -> String {
    let is_header = |line: &&str| line.starts_with("//!") || line.trim().is_empty();
    text.lines().skip_while(is_header).flat_map(|line| [line, "\n"]).collect()
}

/// Returns a top-level function with its attributes and comments.
fn function(text: &str, name: &str) -> Option<String> {
    let signature = text.find(&format!("fn {name}(")).or_else(|| text.find(&format!("fn {name}<")))?;
    let start = text[..signature].rfind("\n\n").map_or(0, |blank| blank + 2);
    let len = text[start..].find("\n}\n")? + 3;
    Some(text[start..start + len].to_owned())
}

/// Returns the first code block in the documentation of a library, without the lines that rustdoc hides.
fn doc_example(text: &str) -> String {
    let docs =
        text.lines().filter_map(|line| line.strip_prefix("//!")).map(|line| line.strip_prefix(' ').unwrap_or(line));
    let block = docs.skip_while(|line| !line.starts_with("```")).skip(1).take_while(|line| *line != "```");
    block.filter(|line| *line != "#" && !line.starts_with("# ")).flat_map(|line| [line, "\n"]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const README: &str = "# A\n<!-- crates/a.rs -->\n```rust\nold\n```\nmore\n";

    fn fill(readme: &str, file: Option<&str>) -> (String, Vec<String>) {
        let mut findings = Findings::default();
        let text = filled("README.md", readme, |_| file.map(str::to_owned), &mut findings);
        (text, findings.faults)
    }

    #[test]
    fn block_has_the_code_of_its_file() {
        let file = Some("//! An example.\n\nfn main() {}\n");
        let (text, faults) = fill(README, file);
        assert_eq!(text, "# A\n<!-- crates/a.rs -->\n```rust\nfn main() {}\n```\nmore\n");
        assert_eq!(faults, Vec::<String>::new());
        assert_eq!(fill(&text, file).0, text, "a second time changes nothing");
    }

    #[test]
    fn block_has_the_documented_example_of_a_library() {
        let readme = README.replace("a.rs", "a/src/lib.rs");
        let library = "//! A library.\n//!\n//! ```no_run\n//! # fn main() {\n//! f();\n//!\n//! #[a]\n//! # }\n//! ```\n//! ```\n//! g();\n//! ```\n";
        let (text, faults) = fill(&readme, Some(library));
        assert!(text.contains("```rust\nf();\n\n#[a]\n```\nmore\n"), "{text}");
        assert_eq!(faults, Vec::<String>::new());
    }

    #[test]
    fn block_has_the_named_function() {
        let file = "fn a() {\n}\n\n#[test]\nfn b() {\n    {\n    }\n\n}\n\nfn c() {\n}\n";
        let (text, _) = fill(&README.replace("a.rs", "a.rs#b"), Some(file));
        assert!(text.contains("```rust\n#[test]\nfn b() {\n    {\n    }\n\n}\n```\nmore\n"), "{text}");
        assert_eq!(fill(&README.replace("a.rs", "a.rs#d"), Some(file)).1.len(), 1);
    }

    #[test]
    fn all_code_in_the_tutorial_comes_from_its_crate() {
        let read = |name: &str| fs::read_to_string(root().join(name)).ok();
        let page = read("docs/guides/tutorial.md").unwrap();
        let mut findings = Findings::default();
        assert_eq!(page.matches("```rust").count(), page.matches("<!-- examples/tutorial/").count());
        assert!(filled("the tutorial", &page, read, &mut findings) == page, "run `cargo xtask tidy --write`");
        assert_eq!(findings.faults, Vec::<String>::new());
    }

    #[test]
    fn block_without_an_example_stays_and_is_reported() {
        for file in [None, Some("//! No code.\n")] {
            let (text, faults) = fill(README, file);
            assert_eq!(
                (text.as_str(), faults.as_slice()),
                (README, &["README.md: no example found in crates/a.rs".to_owned()][..])
            );
        }
    }
}
