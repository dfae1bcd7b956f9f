//! Data directories whose volume is mounted late, or is no volume at all.

use std::{
    collections::BTreeMap,
    fs,
    io::{BufRead, BufReader},
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use coracle_test_scope::skip;
use coracle_wait::wait_until;

use crate::cli::{Served, coracle, feed, run};

/// Returns the content of every file below a directory, and `None` for each directory.
fn contents(directory: &Path) -> BTreeMap<PathBuf, Option<Vec<u8>>> {
    let mut found = BTreeMap::new();
    for path in fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            found.extend(contents(&path));
        }
        found.insert(path.clone(), fs::read(path).ok());
    }
    found
}

/// Starts a node on an empty directory, lets `cover` put a volume with data in its place, and keeps the node writing.
fn check_late_volume(cover: impl Fn(&Path, &Path) -> Box<dyn FnOnce()>) {
    for (engine, options) in [("file", ""), ("file", "?state=memory"), ("sled", "")] {
        let folder = tempfile::tempdir().unwrap();
        let [volume, early, path] = ["volume", "early", "data"].map(|name| folder.path().join(name));
        let start = |directory: &Path| {
            let storage = format!("{engine}:{}{options}", directory.display());
            Served::start(&["--storage", &storage, "--log-entries-max", "4"])
        };
        start(&volume).ok(&["put", "order", &"paid".repeat(5_000)]);
        let before = contents(&volume);
        fs::create_dir(&early).unwrap();
        std::os::unix::fs::symlink(&early, &path).unwrap();
        let node = start(&path);

        let uncover = cover(&volume, &path);
        // These writes need new log segments, value log segments, snapshots and marks.
        wait_until("the node refuses writes", || {
            !feed(&node, &["put", "large", "-", "--timeout", "5s"], &vec![b'x'; 1 << 20]).status.success()
        });
        wait_until("the node has withdrawn", || node.run(&["status"]).1.contains("serves only backups"));
        node.ok(&["backup", "--stale", &folder.path().join("backup").display().to_string()]);
        drop(node);

        uncover();
        assert!(contents(&volume) == before, "{engine}{options}: the volume has changed");
        assert_eq!(start(&volume).ok(&["get", "order"]), "paid".repeat(5_000));
    }
}

#[test]
fn c36_directory_that_takes_over_the_path_is_not_changed() {
    check_late_volume(|volume, path| {
        let link = path.with_extension("link");
        std::os::unix::fs::symlink(volume, &link).unwrap();
        fs::rename(link, path).unwrap();
        Box::new(|| {})
    });
}

/// A bind mount, which is removed when this is dropped.
struct Mount(PathBuf);

impl Mount {
    fn bind(volume: &Path, path: &Path) -> Option<Mount> {
        let status = Command::new("mount").arg("--bind").args([volume, path]).stderr(Stdio::null()).status();
        status.is_ok_and(|status| status.success()).then(|| Mount(path.to_owned()))
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

#[test]
fn c36_volume_that_is_mounted_late_is_not_changed() {
    let folder = tempfile::tempdir().unwrap();
    if Mount::bind(folder.path(), folder.path()).is_none() {
        return skip("mounts", "the test mounts a volume over a data directory");
    }
    check_late_volume(|volume, path| {
        let mount = Mount::bind(volume, path).unwrap();
        Box::new(|| drop(mount))
    });
}

/// Runs `coracle serve --exit-with-stdin`. Returns its errors if it exits with code 78 before it is ready.
fn refusal(command: &mut Command) -> Option<String> {
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let is_ready = BufReader::new(child.stdout.as_mut().unwrap()).lines().next().is_some();
    let output = child.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(if is_ready { 0 } else { 78 }), "{output:?}");
    (!is_ready).then(|| String::from_utf8(output.stderr).unwrap())
}

#[test]
fn node_with_a_network_address_refuses_tmpfs_and_doctor_reports_it() {
    let folder = tempfile::tempdir_in("/dev/shm").unwrap();
    let data = folder.path().join("new/data").display().to_string();
    let storage = format!("file:{data}");
    // The node advertises an address that is reserved for documentation, and listens on loopback.
    let address = "/ip4/192.0.2.1/tcp/9490";
    let serve = ["serve", address, "--bind", "127.0.0.1:0", "--api", "127.0.0.1:0", "--insecure", "--exit-with-stdin"];
    for storage in [&storage, &format!("sled:{data}")] {
        let err = refusal(coracle(&serve).args(["--storage", storage])).unwrap();
        assert!(err.contains("is on tmpfs") && err.contains("--allow-weaker-durability"), "{err}");
    }
    assert!(contents(folder.path()).is_empty());

    Served::start(&["--storage", &storage]).ok(&["put", "key", "value"]);
    assert_eq!(run(&["doctor", &data]).0, 0, "a node on loopback may use tmpfs");
    assert!(refusal(coracle(&serve).args(["--storage", &storage])).is_some(), "existing data is no exception");

    let node = Served::spawn(coracle(&serve).args(["--storage", &storage, "--allow-weaker-durability"]));
    wait_until("the new address is recorded", || node.ok(&["members"]).contains(address));
    node.ok(&["put", "key", "later"]);
    drop(node);
    let (code, out, _) = run(&["doctor", &data]);
    assert!(code == 78 && out.contains("is on tmpfs"), "{code} {out}");
    assert_eq!(run(&["doctor", &data, "--allow-weaker-durability"]).0, 0);
}

#[test]
fn node_with_a_network_address_refuses_a_container_layer() {
    let folder = tempfile::tempdir_in("/dev/shm").unwrap();
    let script = r#"mkdir -p image layer work root &&
        mount -t overlay overlay -o lowerdir=image,upperdir=layer,workdir=work root && cd root && exec "$@""#;
    let in_container = |words: &[&str]| {
        let mut command = Command::new("unshare");
        command.args(["--map-root-user", "--mount", "sh", "-c", script, "sh"]).args(words);
        command.current_dir(folder.path());
        command
    };
    if !in_container(&["true"]).output().is_ok_and(|output| output.status.success()) {
        return skip("overlayfs", "the test mounts an overlay");
    }
    let serve = |address: &str| {
        let options = ["--bind", "127.0.0.1:0", "--api", "127.0.0.1:0", "--insecure", "--exit-with-stdin"];
        refusal(in_container(&[env!("CARGO_BIN_EXE_coracle"), "serve", address]).args(options))
    };
    let err = serve("/ip4/192.0.2.1/tcp/9490").unwrap();
    assert!(err.contains("is on overlayfs"), "{err}");
    assert_eq!(serve("/ip4/127.0.0.1/tcp/0"), None);
}
