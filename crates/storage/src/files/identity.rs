//! The node identity, stored as a human-readable text file.
//!
//! It is kept separate from the engine's files so that a damaged database is not mistaken for a new node.
//! A node with many groups appends new cluster IDs to a second file, instead of rewriting the first one each time.

use std::{
    collections::BTreeMap,
    mem,
    path::{Path, PathBuf},
};

use crate::{Identity, Result, StorageError, store::StoredIdentity};
use coracle_core::{ClusterId, GroupId, Incarnation, NodeId};

use parking_lot::Mutex;

use self::clusters::Appender;
use crate::files::Directory;

mod clusters;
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

/// Number of groups from which new cluster IDs are appended. Older versions read only the identity file itself.
const APPENDED_GROUPS_MIN: usize = 64;

/// The identity of an open store. It serializes changes, and records a cluster ID in amortized constant time.
#[derive(Debug)]
pub struct IdentityFile {
    dir: Directory,
    /// Held while the files are read or written. `None` if the next append must look at the files first.
    appender: Mutex<Option<Appender>>,
    waiting: Mutex<Waiting>,
}

/// Cluster IDs that are not durable yet, by ticket. They share the next sync.
#[derive(Debug, Default)]
struct Waiting {
    entries: BTreeMap<u64, (GroupId, ClusterId)>,
    last_ticket: u64,
}

impl IdentityFile {
    /// Uses the identity in `dir`, which the caller has [locked](Directory::lock).
    pub fn new(dir: Directory) -> IdentityFile {
        IdentityFile { dir, appender: Mutex::default(), waiting: Mutex::default() }
    }

    /// Reads the identity, and syncs any entries that a killed process left in the cache.
    ///
    /// # Errors
    /// Fails like [`read`], or if the sync fails.
    pub fn read(&self) -> Result<Option<Identity>> {
        let _unchanged = self.appender.lock();
        clusters::sync(&self.dir)?;
        read_in(&self.dir)
    }

    /// Durably replaces the identity with the one that `change` computes from the stored one, unless that is `None`.
    ///
    /// # Errors
    /// Fails like [`read`] and [`write()`].
    pub fn update(&self, change: impl FnOnce(Option<Identity>) -> Option<Identity>) -> Result<()> {
        let mut appender = self.appender.lock();
        *appender = None;
        change(read_in(&self.dir)?).map_or(Ok(()), |identity| write_in(&self.dir, &identity))
    }

    /// Implements [`Store::set_cluster`](crate::Store::set_cluster). Concurrent calls share a sync.
    ///
    /// # Errors
    /// Fails if there is no identity yet, or if the files cannot be read or written.
    pub fn set_cluster(&self, group: GroupId, cluster: ClusterId) -> Result<()> {
        let ticket = {
            let Waiting { entries, last_ticket } = &mut *self.waiting.lock();
            *last_ticket += 1;
            entries.insert(*last_ticket, (group, cluster));
            *last_ticket
        };
        let mut appender = self.appender.lock();
        let mut batch = {
            let entries = &mut self.waiting.lock().entries;
            if !entries.contains_key(&ticket) {
                return Ok(());
            }
            mem::take(entries)
        };
        let entries: Vec<_> = batch.values().copied().collect();
        self.add(&mut appender, &entries).inspect_err(|_| {
            // The other callers make their own attempt, and so get their own error.
            batch.remove(&ticket);
            self.waiting.lock().entries.append(&mut batch);
        })
    }

    /// Appends the entries, or rewrites the identity if it is small or has been outgrown by the appended entries.
    ///
    /// The first call also rewrites it, as does the one after an error. Nothing is therefore ever appended to a file
    /// that a crash has torn, or whose sync has failed.
    fn add(&self, appender: &mut Option<Appender>, entries: &[(GroupId, ClusterId)]) -> Result<()> {
        if let Some(mut open) = appender.take()
            && open.append(&self.dir, entries)?
        {
            *appender = Some(open);
            return Ok(());
        }
        let mut identity = read_in(&self.dir)?.ok_or_else(StorageError::no_identity)?;
        identity.clusters.extend(entries.iter().copied());
        write_in(&self.dir, &identity)?;
        let groups = identity.clusters.len();
        if groups >= APPENDED_GROUPS_MIN {
            *appender = Some(Appender::create(&self.dir, stamp(encode(&identity).as_bytes()), groups)?);
        }
        Ok(())
    }
}

/// Returns the number that ties appended entries to the identity file with this content.
fn stamp(content: &[u8]) -> u32 {
    crc32fast::hash(content)
}

/// Returns the path of the identity file.
pub(crate) fn path(dir: &Path) -> PathBuf {
    dir.join("identity")
}

/// Reads the identity. Returns `None` if there is no file yet.
///
/// # Errors
/// Fails if the file cannot be read or is damaged.
pub fn read(dir: &Path) -> Result<Option<Identity>> {
    read_in(&Directory::by_name(dir))
}

/// Like [`read`], in an open directory.
///
/// # Errors
/// Fails like [`read`].
pub fn read_in(dir: &Directory) -> Result<Option<Identity>> {
    let path = path(dir.path());
    let Some(content) = dir.read(&path)? else { return Ok(None) };
    let mut identity = parse(&content).map_err(|what| StorageError::damaged(path.display().to_string(), what))?;
    identity.clusters.extend(clusters::read(dir, stamp(&content))?);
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
    write_in(&Directory::by_name(dir), identity)
}

/// Like [`write()`], in an open directory.
///
/// # Errors
/// Fails like [`write()`].
pub fn write_in(dir: &Directory, identity: &Identity) -> Result<()> {
    if [&identity.cluster_name, &identity.engine].iter().any(|text| text.contains(['\n', '\r'])) {
        return Err(StorageError::Invalid("cluster and engine names must not contain line breaks".into()));
    }
    dir.replace(&path(dir.path()), encode(identity).as_bytes())?;
    clusters::remove(dir)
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
    use std::fs;

    use super::*;

    fn identity() -> Identity {
        Identity {
            node: NodeId(0x7f),
            incarnation: Incarnation(0x0123_4567_89ab_cdef),
            engine: "sled".into(),
            cluster_name: "kitchen".into(),
            clusters: BTreeMap::from([(GroupId(1), ClusterId(1))]),
            format: 1,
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

    /// Builds without cluster formats compare the whole engine line with their own name, and so refuse the store.
    #[test]
    fn c26_engine_line_has_raised_cluster_format() {
        let mut raised = identity();
        raised.raise_format(2);
        raised.raise_format(1);
        let text = encode(&raised);
        assert!(text.contains("\nengine = sled with cluster format 2\n"), "{text}");
        let read = parse(text.as_bytes()).unwrap();
        assert_eq!((&read, read.format, read.engine.as_str()), (&raised, 2, "sled"));
        assert_eq!(identity().format, 1);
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

    /// Creates an identity with cluster `g` for each group `g` up to `groups`.
    fn with_groups(groups: u64) -> (tempfile::TempDir, IdentityFile, Identity) {
        let dir = tempfile::tempdir_in(crate::conformance::temp_dir()).unwrap();
        let file = IdentityFile::new(Directory::open(dir.path()).unwrap());
        let mut expected = identity();
        write(dir.path(), &expected).unwrap();
        for group in 2..=groups {
            file.set_cluster(GroupId(group), ClusterId(group)).unwrap();
            expected.clusters.insert(GroupId(group), ClusterId(group));
        }
        (dir, file, expected)
    }

    #[test]
    fn few_groups_need_only_the_identity_file() {
        let (dir, _, expected) = with_groups(63);
        assert_eq!(fs::read_to_string(path(dir.path())).unwrap(), encode(&expected));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn identity_file_is_rewritten_only_when_the_groups_have_doubled() {
        let (dir, file, _) = with_groups(64);
        let mut sizes = Vec::new();
        for group in 65..=600 {
            file.set_cluster(GroupId(group), ClusterId(group)).unwrap();
            sizes.push(fs::metadata(path(dir.path())).unwrap().len());
        }
        sizes.dedup();
        assert_eq!(sizes.len(), 4, "{sizes:?}");
        assert_eq!(file.read().unwrap().unwrap().clusters.len(), 600);
    }

    #[test]
    fn torn_append_loses_only_its_own_entry() {
        let (dir, _, mut expected) = with_groups(67);
        let stored = fs::read(path(dir.path())).unwrap();
        let appended = dir.path().join("clusters");
        let whole = fs::read(&appended).unwrap();
        expected.clusters.remove(&GroupId(67));
        for (kept, filler) in (64..92).flat_map(|kept| [(kept, &[][..]), (kept, &[0xa5; 40])]) {
            fs::write(path(dir.path()), &stored).unwrap();
            fs::write(&appended, [&whole[..kept], filler].concat()).unwrap();
            let file = IdentityFile::new(Directory::open(dir.path()).unwrap());
            assert_eq!(file.read().unwrap().as_ref(), Some(&expected));
            [70, 71].into_iter().for_each(|group| file.set_cluster(GroupId(group), ClusterId(1)).unwrap());
            assert_eq!(file.read().unwrap().unwrap().clusters.len(), 68);
        }
    }

    /// A crash may come between replacing the identity and deleting the appended entries.
    #[test]
    fn entries_appended_to_an_earlier_identity_are_ignored() {
        let (dir, _, _) = with_groups(70);
        let appended = fs::read(dir.path().join("clusters")).unwrap();
        write(dir.path(), &identity()).unwrap();
        fs::write(dir.path().join("clusters"), appended).unwrap();
        assert_eq!(read(dir.path()).unwrap(), Some(identity()));
    }

    #[test]
    fn append_notices_that_the_identity_was_rewritten() {
        let (dir, file, mut expected) = with_groups(70);
        expected.raise_format(2);
        write(dir.path(), &expected).unwrap();
        file.set_cluster(GroupId(71), ClusterId(5)).unwrap();
        expected.clusters.insert(GroupId(71), ClusterId(5));
        assert_eq!(read(dir.path()).unwrap(), Some(expected));
    }

    #[test]
    fn cluster_name_with_line_break_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let injected = Identity { cluster_name: "a\nnode = 1".into(), ..identity() };
        assert!(matches!(write(dir.path(), &injected), Err(StorageError::Invalid(_))));
        assert_eq!(read(dir.path()).unwrap(), None);
    }
}
