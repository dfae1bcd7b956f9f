//! Backups, archives and quorum loss, for a state in memory and for an external one.

use std::fs;

use coracle_wait::TIMEOUT;

use crate::site::{Site, stop};

/// A program, and calls that change and read its state.
struct Case {
    program: &'static str,
    directory: &'static str,
    write: &'static str,
    read: &'static str,
    value: &'static str,
}

const NOTES: Case = Case {
    program: "notes",
    directory: "notebook-data",
    write: r#"call write {"id":"a","text":"b"}"#,
    read: r#"call read {"id":"a"}"#,
    value: r#""b""#,
};
const TALLY: Case =
    Case { program: "tally", directory: "tally-data", write: "call command 7", read: "call query", value: "7" };

impl Case {
    /// Starts a node, and checks that it has the state and requires the admin's token.
    fn check(&self, site: &Site, options: &str) {
        let node = site.serve(options);
        assert_eq!(site.ok(self.read), self.value);
        site.until("user list", "ada");
        stop(&node);
    }

    /// Also checks that the `other` program refuses the data.
    fn restores_backups(&self, other: &'static str) -> Site {
        let site = Site::new(self.program);
        let node = site.serve("");
        site.add_admin();
        site.ok(self.write);
        site.ok("backup running.backup");
        site.until("verify", "agreed");
        site.fails("doctor", 78, "Stop that process");
        stop(&node);
        let report = site.ok("doctor");
        assert!(report.contains("1 user") && report.ends_with("no problems found"), "{report}");
        let summary = site.ok("restore running.backup --storage file:restored");
        assert!(summary.contains(&format!("\n  {} serve ", self.program)), "{summary}");
        self.check(&site, "--storage file:restored");

        let stranger = Site::new(other);
        let restore = format!("restore {} --storage file:new", site.path("running.backup").display());
        stranger.fails(&restore, 78, "tally");
        stranger.fails(&restore, 78, "with the application that wrote the data");
        stranger.fails(&format!("doctor {}", site.path(self.directory).display()), 78, "tally");
        assert!(!stranger.path("new").exists());
        site
    }

    fn restores_an_archive(&self) {
        let site = Site::new(self.program);
        fs::create_dir(site.path("archive")).unwrap();
        site.ok("archive keygen key");
        let node = site.serve("--archive archive --archive-key key");
        site.add_admin();
        site.until("archive list archive --archive-key key", "the store beside");
        site.until("archive verify archive --archive-key key", "");
        site.ok(self.write);
        stop(&node);
        let report = site.ok("archive verify archive --archive-key key");
        assert_eq!(report.matches("intact, and replayed").count(), 2, "{report}");
        site.ok("restore archive --archive-key key --until latest --storage file:restored");
        self.check(&site, "--storage file:restored");
    }

    fn recovers_after_quorum_loss(&self) {
        let [site, lost] = [self.program; 2].map(Site::new);
        let node = site.serve("");
        site.until("user list", "");
        let other = lost.serve(&format!("--join {}", site.peer));
        site.ok(&format!("join {}", lost.peer));
        site.add_admin();
        site.ok(self.write);
        other.kill_and_wait();
        node.kill_and_wait();
        site.fails("recover", 77, "not confirmed");
        assert!(site.ok("recover --yes").contains("created cluster"));
        assert!(site.ok("doctor").contains("(1 member)"));
        self.check(&site, "");
    }
}

#[test]
fn state_in_memory_and_users_survive_a_restore() {
    let site = NOTES.restores_backups("tally");
    site.ok("backup stopped.backup --from notebook-data");
    site.ok("restore stopped.backup --storage file:from-stopped");
    NOTES.check(&site, "--storage file:from-stopped");
}

#[test]
fn external_state_and_users_survive_a_restore() {
    TALLY.restores_backups("notes");
}

#[test]
fn reading_a_stopped_node_applies_nothing_to_its_external_state() {
    let site = Site::new("tally");
    let node = site.serve("");
    site.ok(TALLY.write);
    let file = site.path("tally-data/tally.json");
    let earlier = fs::read(&file).unwrap();
    site.ok(TALLY.write);
    stop(&node);
    fs::write(&file, &earlier).unwrap();
    site.fails("backup stopped.backup --from tally-data", 78, "lacks the last log entries");
    site.fails("doctor", 0, "it was not checked");
    assert_eq!(fs::read(&file).unwrap(), earlier);
}

#[test]
fn state_in_memory_is_replayed_from_an_archive() {
    NOTES.restores_an_archive();
}

#[test]
fn external_state_is_replayed_from_an_archive() {
    TALLY.restores_an_archive();
}

#[test]
fn state_in_memory_and_users_survive_quorum_loss() {
    NOTES.recovers_after_quorum_loss();
}

#[test]
fn external_state_and_users_survive_quorum_loss() {
    TALLY.recovers_after_quorum_loss();
}

#[test]
fn external_state_is_private_to_admins_and_not_printed() {
    let site = Site::new("tally");
    let _node = site.serve("");
    site.add_admin();
    site.ok("user add web --role write --output web.token");
    site.fails("call command 1 --credentials web.token", 77, "permission denied");
    site.fails("state", 77, "external state");
    site.ok("user recover bob --output bob.token");
    assert_eq!(site.ok("call command 2 --credentials bob.token"), "2");
    assert_eq!(site.json_lines("log")[0]["caller"], "bob");
}

#[test]
fn survivor_that_lacks_only_a_user_is_not_recovered() {
    let sites = ["notes"; 5].map(Site::new);
    let options = format!("--peers {}", sites.each_ref().map(|site| &site.peer[..]).join(","));
    let named = |(number, site): (usize, &Site)| site.start(&format!("{options} --name n{number}"));
    let nodes: Vec<_> = sites.iter().enumerate().map(named).collect();
    let [behind, ahead, ..] = &sites;
    sites.iter().for_each(|site| site.until("user list", ""));
    // The state machine's log stays the same if a follower stops.
    ahead.until("transfer n1", "");
    ahead.ok(NOTES.write);
    behind.until("verify", "agreed");
    stop(&nodes[0]);
    ahead.add_admin();
    ahead.until("user list", "ada");
    fs::copy(ahead.path("admin.token"), behind.path("admin.token")).unwrap();
    nodes[2..].iter().for_each(|node| node.kill_and_wait());
    behind.fails("recover --yes", 77, "has a more recent log");
}

#[test]
fn recovery_changes_nothing_if_the_log_cannot_be_replayed() {
    let [site, lost] = ["notes"; 2].map(Site::new);
    let node = site.serve("");
    site.until("user list", "");
    let other = lost.serve(&format!("--join {}", site.peer));
    site.ok(&format!("join {}", lost.peer));
    site.ok(NOTES.write);
    site.run(r#"call write {"id":"a","text":"poison"} --timeout 1s"#);
    assert!(node.wait_for_exit(TIMEOUT).is_some());
    assert!(node.output().contains("go back to the previous release"), "{}", node.output());
    other.kill_and_wait();
    let identity = || fs::read(site.path("notebook-data/identity")).unwrap();
    let before = identity();
    let (code, _, error) = site.run("recover --yes");
    assert!(code != 0 && error.contains("a bug in the application"), "{error}");
    assert_eq!(identity(), before);
}
