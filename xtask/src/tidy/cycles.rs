//! Checks that a crate's top-level folders do not import each other in a cycle.
//!
//! Only paths that name the folder, like `crate::machine::Row`, count. Re-exports in the crate root are not followed.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;

use super::{Findings, read, tracked};

/// The top-level modules that each folder imports.
type Imports = BTreeMap<String, BTreeSet<String>>;

pub(super) fn check(findings: &mut Findings) -> Result<()> {
    for manifest in tracked(&["crates/*/Cargo.toml"])? {
        let source = manifest.replace("Cargo.toml", "src/");
        let files = tracked(&[&format!("{source}*.rs")])?;
        let paths = || files.iter().map(|file| &file[source.len()..]).filter(|path| !path.contains("tests"));
        let mut imports: Imports =
            paths().filter_map(|path| Some((path.split_once('/')?.0.to_owned(), BTreeSet::new()))).collect();
        for path in paths() {
            let module = path.split(['/', '.']).next().unwrap_or_default();
            if let Some(imported) = imports.get_mut(module) {
                imported
                    .extend(modules_in(&read(&format!("{source}{path}"))?).into_iter().filter(|name| name != module));
            }
        }
        let cycle = imports.keys().find_map(|start| find_cycle(&imports, &[start]));
        findings.faults.extend(cycle.map(|cycle| format!("{source}: import cycle between folders: {cycle}")));
    }
    Ok(())
}

/// Returns the first segment of every `crate::` path, outside of comments and test code.
fn modules_in(source: &str) -> Vec<String> {
    let source = source.replace("#[cfg(test)]\nuse ", "// ");
    let lines = source.lines().take_while(|line| !line.ends_with("mod tests {"));
    let code: String = lines.filter(|line| !line.trim_start().starts_with("//")).collect();
    let name = |path: &str| path.trim_start().chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect();
    let mut modules = Vec::new();
    for path in code.split("crate::").skip(1) {
        modules.push(name(path));
        let mut depth = 0;
        for (at, c) in path.char_indices() {
            depth += i32::from(c == '{') - i32::from(c == '}');
            match (depth, c) {
                (..=0, _) => break,
                (1, '{' | ',') => modules.push(name(&path[at + 1..])),
                _ => {}
            }
        }
    }
    modules.retain(|name: &String| !name.is_empty());
    modules
}

/// Extends `path` until it returns to its first folder.
fn find_cycle(imports: &Imports, path: &[&str]) -> Option<String> {
    imports.get(*path.last()?)?.iter().find_map(|next| {
        let longer = [path, &[next]].concat();
        match path.iter().position(|folder| folder == next) {
            Some(0) => Some(longer.join(" -> ")),
            Some(_) => None,
            None => find_cycle(imports, &longer),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn imports_are_read_from_paths_and_groups() {
        let source = "#[cfg(test)]\nuse crate::z;\nuse crate::{\n    a::{x, y},\n    b,\n};\n/// [`crate::c`]\nfn f() { crate::d::g(1, e) }\npub(super) mod tests {\nuse crate::e;";
        assert_eq!(modules_in(source), ["a", "b", "d"]);
    }

    #[test]
    fn indirect_cycle_is_found() {
        let graph =
            |edges: &[(&str, &str)]| edges.iter().map(|&(from, to)| (from.into(), [to.into()].into())).collect();
        let cyclic = graph(&[("a", "b"), ("b", "c"), ("c", "a")]);
        assert_eq!(find_cycle(&cyclic, &["a"]).as_deref(), Some("a -> b -> c -> a"));
        assert_eq!(find_cycle(&graph(&[("a", "b"), ("b", "c"), ("c", "b")]), &["a"]), None);
    }
}
