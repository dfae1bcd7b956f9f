//! Data and secrets stay hidden from other users of the machine and of the cluster.

mod credentials;
mod markers;

use std::{
    fs::{self, File, Permissions},
    os::unix::fs::PermissionsExt,
    path::Path,
};

use crate::cli::{Served, run};

/// Returns the files and directories at or below `path` that the group or other users may access.
fn exposed(path: &Path) -> Vec<String> {
    let mode = fs::metadata(path).unwrap().permissions().mode();
    let below = fs::read_dir(path).into_iter().flatten().flat_map(|entry| exposed(&entry.unwrap().path()));
    below.chain((mode & 0o077 != 0).then(|| format!("{} {mode:o}", path.display()))).collect()
}

#[test]
fn data_backups_and_dumps_are_owner_only() {
    for engine in ["file", "sled"] {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(name).display().to_string();
        // An operator has prepared an empty directory.
        fs::create_dir(path("data")).unwrap();
        fs::set_permissions(path("data"), Permissions::from_mode(0o755)).unwrap();
        let node = Served::start(&["--storage", &format!("{engine}:{}", path("data"))]);
        node.ok(&["put", "a", "b"]);
        node.ok(&["snapshot"]);
        node.ok(&["backup", &path("backup")]);
        node.ok(&["dump", &path("dump")]);
        node.ok(&["restore", &path("backup"), "--storage", &format!("{engine}:{}", path("restored"))]);
        drop(node);
        for name in ["data", "backup", "dump", "restored"] {
            assert_eq!(exposed(Path::new(&path(name))), [""; 0]);
        }
    }
}

#[test]
fn directory_that_others_can_read_causes_a_warning_and_keeps_its_permissions() {
    let folder = tempfile::tempdir().unwrap();
    let (data, log) = (folder.path().join("data"), folder.path().join("log"));
    let start = || {
        drop(Served::logging_to(
            File::create(&log).unwrap().into(),
            &["--storage", &format!("file:{}", data.display())],
        ));
        fs::read_to_string(&log).unwrap()
    };
    assert!(!start().contains("chmod"));
    fs::set_permissions(&data, Permissions::from_mode(0o755)).unwrap();
    let text = start();
    assert!(text.contains("755") && text.contains(&format!("chmod -R go= {}", data.display())), "{text}");
    assert_eq!(exposed(&data).len(), 1);
}

#[test]
fn errors_do_not_quote_the_password_of_a_storage_url() {
    // Neither URL is valid, so nothing connects.
    for url in ["redis://ada:hunter2@127.0.0.1/0", "redis+unix:///none?password=hunter2"] {
        for command in [&["backup", "--from"][..], &["restore"], &["doctor"], &["recover"], &["status"], &[]] {
            let (code, out, err) = run(&[command, &[url]].concat());
            assert!(code != 0 && !err.is_empty() && !format!("{out}{err}").contains("hunter2"), "{command:?}: {err}");
        }
    }
}
