//! The node identity, stored as a human-readable text file.
//!
//! It is kept separate from the engine's files so that a damaged database is not mistaken for a new node.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use crate::{Identity, Result, StorageError, store::StoredIdentity};
use coracle_core::{ClusterId, GroupId, Incarnation, NodeId};

use super as files;

#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;

/// First line of the file. The number is the version of this file and of the directory's layout.
const TITLE: &str = "coracle identity 1";

/// Group whose line has no group number. A process with one group has only this one.
const FIRST_GROUP: GroupId = GroupId(1);
const CLUSTER: &str = "cluster";
/// Prefix of the lines of other groups. The group's number follows in decimal.
const CLUSTER_OF_GROUP: &str = "cluster-of-group-";

/// Returns the path of the identity file.
pub(crate) fn path(dir: &Path) -> PathBuf {
    dir.join("identity")
}

/// Reads the identity. Returns `None` if there is no file yet.
///
/// # Errors
/// Fails if the file cannot be read or is damaged.
pub fn read(dir: &Path) -> Result<Option<Identity>> {
    let path = path(dir);
    let Some(content) = files::read(&path)? else { return Ok(None) };
    let identity = parse(&content).map_err(|what| StorageError::damaged(path.display().to_string(), what))?;
    Ok(Some(identity))
}

/// Checks that the engine `expected` created the identity.
///
/// # Errors
/// Fails with [`StorageError::Engine`] if another engine created it.
pub fn check_engine(dir: &Path, identity: &Identity, expected: &str) -> Result<()> {
    if identity.engine == expected {
        return Ok(());
    }
    let place = dir.display().to_string();
    Err(StorageError::Engine { place, found: identity.engine.clone(), expected: expected.into() })
}

/// Writes the identity. It is durable when this function returns.
///
/// # Errors
/// Fails if the file cannot be written, or if a name contains a line break.
pub fn write(dir: &Path, identity: &Identity) -> Result<()> {
    if [&identity.cluster_name, &identity.engine].iter().any(|text| text.contains(['\n', '\r'])) {
        return Err(StorageError::Invalid("cluster and engine names must not contain line breaks".into()));
    }
    files::replace(&path(dir), encode(identity).as_bytes())
}

fn encode(identity: &Identity) -> String {
    let StoredIdentity { node, incarnation, engine, cluster_name, clusters } = identity.clone().into();
    let mut lines = format!(
        "{TITLE}\nengine = {engine}\nnode = {node}\nincarnation = {incarnation}\ncluster-name = {cluster_name}\n"
    );
    let first = clusters.get(&FIRST_GROUP).map_or(String::new(), |id| id.to_string());
    lines.push_str(&format!("{CLUSTER} = {first}\n"));
    for (group, cluster) in clusters.iter().filter(|(group, _)| **group != FIRST_GROUP) {
        lines.push_str(&format!("{CLUSTER_OF_GROUP}{group} = {cluster}\n"));
    }
    let checksum = crc32fast::hash(lines.as_bytes());
    format!("{lines}checksum = {checksum:08x}\n")
}

fn parse(content: &[u8]) -> std::result::Result<Identity, String> {
    let text = std::str::from_utf8(content).map_err(|_| "not a text file".to_owned())?;
    let title = text.lines().next().unwrap_or_default();
    if title != TITLE {
        return Err(format!("the file begins with {title:?}, expected {TITLE:?}"));
    }
    let (lines, checksum) = text.rsplit_once("checksum = ").ok_or("missing checksum")?;
    if checksum != format!("{:08x}\n", crc32fast::hash(lines.as_bytes())) {
        return Err("checksum mismatch; delete the file only if you want this directory to become a new node".into());
    }
    let field = |name: &str| {
        let mut values = lines.lines().filter_map(|line| line.split_once(" = "));
        values.find(|(key, _)| *key == name).map(|(_, value)| value).ok_or(format!("missing {name}"))
    };
    let number = |name: &str| {
        u64::from_str_radix(field(name)?, 16).map_err(|_| format!("{name} is not a 64-bit hexadecimal number"))
    };
    let mut clusters = clusters_of_other_groups(lines)?;
    if !field(CLUSTER)?.is_empty() {
        clusters.insert(FIRST_GROUP, ClusterId(number(CLUSTER)?));
    }
    let stored = StoredIdentity {
        node: NodeId(number("node")?),
        incarnation: Incarnation(number("incarnation")?),
        engine: field("engine")?.to_owned(),
        cluster_name: field("cluster-name")?.to_owned(),
        clusters,
    };
    Ok(stored.into())
}

/// Parses the lines of all groups except the first.
fn clusters_of_other_groups(lines: &str) -> std::result::Result<BTreeMap<GroupId, ClusterId>, String> {
    let named = lines.lines().filter_map(|line| line.strip_prefix(CLUSTER_OF_GROUP));
    let parsed = named.map(|line| {
        let (group, cluster) = line.split_once(" = ")?;
        Some((GroupId(group.parse().ok()?), ClusterId(u64::from_str_radix(cluster, 16).ok()?)))
    });
    parsed.collect::<Option<_>>().ok_or_else(|| format!("invalid group or cluster ID in a \"{CLUSTER_OF_GROUP}\" line"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity() -> Identity {
        Identity {
            node: NodeId(0x7f),
            incarnation: Incarnation(0x0123_4567_89ab_cdef),
            engine: "sled".into(),
            cluster_name: "kitchen".into(),
            clusters: BTreeMap::from([(GroupId(1), ClusterId(1))]),
        }
    }

    #[test]
    fn identity_file_format_is_stable() {
        let expected = "coracle identity 1\nengine = sled\nnode = 000000000000007f\nincarnation = 0123456789abcdef\ncluster-name = kitchen\ncluster = 0000000000000001\nchecksum = 320b27c3\n";
        assert_eq!(encode(&identity()), expected);
        assert_eq!(parse(expected.as_bytes()), Ok(identity()));
        let unfounded = Identity { clusters: BTreeMap::new(), cluster_name: String::new(), ..identity() };
        assert_eq!(parse(encode(&unfounded).as_bytes()), Ok(unfounded));
    }

    #[test]
    fn other_groups_have_separate_lines() {
        let clusters = BTreeMap::from([(GroupId(1), ClusterId(1)), (GroupId(12), ClusterId(0xab))]);
        let several = Identity { clusters, ..identity() };
        let text = encode(&several);
        assert!(text.contains("\ncluster = 0000000000000001\ncluster-of-group-12 = 00000000000000ab\n"), "{text}");
        assert_eq!(parse(text.as_bytes()), Ok(several.clone()));
        let without_first = Identity { clusters: BTreeMap::from([(GroupId(2), ClusterId(5))]), ..several };
        assert_eq!(parse(encode(&without_first).as_bytes()), Ok(without_first));
    }

    /// Version 0.1.0 compares the whole engine line with its own name.
    #[test]
    fn c26_engine_line_has_raised_cluster_format() {
        let mut raised = identity();
        raised.raise_format(2);
        raised.raise_format(1);
        let text = encode(&raised);
        assert!(text.contains("\nengine = sled with cluster format 2\n"), "{text}");
        let read = parse(text.as_bytes()).unwrap();
        assert_eq!((&read, read.format(), read.engine.as_str()), (&raised, 2, "sled"));
        assert_eq!(identity().format(), 1);
    }

    #[test]
    fn damaged_identity_is_rejected() {
        let valid = encode(&identity()).into_bytes();
        for at in 0..valid.len() {
            let mut damaged = valid.clone();
            damaged[at] ^= 1;
            assert!(parse(&damaged).is_err(), "byte {at} was flipped");
            assert!(parse(&valid[..at]).is_err(), "cut after {at} bytes");
        }
    }

    #[test]
    fn cluster_name_with_line_break_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let injected = Identity { cluster_name: "a\nnode = 1".into(), ..identity() };
        assert!(matches!(write(dir.path(), &injected), Err(StorageError::Invalid(_))));
        assert_eq!(read(dir.path()).unwrap(), None);
    }
}
