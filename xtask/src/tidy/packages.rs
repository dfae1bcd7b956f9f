//! Checks that each published package has a README and both licences. Cargo packages only files below the crate's
//! folder.

use std::path::Path;

use anyhow::Result;
use serde_json::Value;

use super::Findings;
use crate::process::{metadata_of, root};

const FILES: [&str; 3] = ["README.md", "LICENSE-APACHE", "LICENSE-MIT"];

pub(super) fn check(findings: &mut Findings) -> Result<()> {
    let metadata = metadata_of(&root())?;
    let packages = metadata["packages"].as_array().into_iter().flatten();
    findings.faults.extend(packages.flat_map(|package| faults(package, Path::is_file)));
    Ok(())
}

fn faults(package: &Value, is_file: impl Fn(&Path) -> bool) -> Vec<String> {
    // Only `publish = false` gives a list, an empty one.
    if package["publish"].is_array() {
        return Vec::new();
    }
    let manifest = Path::new(package["manifest_path"].as_str().unwrap_or_default());
    let missing = FILES.iter().map(|name| manifest.with_file_name(name)).filter(|path| !is_file(path));
    let mut faults: Vec<String> =
        missing.map(|path| format!("{}: missing from a published package", path.display())).collect();
    if package["readme"] != "README.md" {
        faults.push(format!("{}: expected readme = \"README.md\"", manifest.display()));
    }
    faults
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn published_package_without_readme_or_licence_is_reported() {
        let package = |publish: Value, readme: Value| json!({"manifest_path": "a/Cargo.toml", "publish": publish, "readme": readme});
        let complete = package(Value::Null, json!("README.md"));
        assert_eq!(faults(&complete, |_| true), Vec::<String>::new());
        assert_eq!(faults(&complete, |path| !path.ends_with("a/LICENSE-MIT")).len(), 1);
        assert_eq!(faults(&package(Value::Null, Value::Null), |_| true).len(), 1);
        assert_eq!(faults(&package(json!([]), Value::Null), |_| false), Vec::<String>::new());
    }
}
