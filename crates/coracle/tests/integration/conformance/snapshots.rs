//! Snapshots, pinned revisions, and the one revision that a scan or a read of several keys shows.

use std::time::Duration;

use coracle::level::{Error, Result, Snapshot, Sublevel, codec::Counter, handle::Typed};

use super::{
    case::{Case, Scope, Texts, all_keys, entries, functions, keys},
    ranges::KEYS,
};

const PINNED: Duration = Duration::from_secs(3600);

pub(super) fn cases() -> Vec<Case> {
    let reads = [Read::Keys, Read::Scan, Read::Snapshot];
    let reads = reads.map(|read| Case::from_row("read beside batches", read, read_beside_batches));
    let functions = functions![
        snapshot_shows_overwritten_and_deleted_values,
        snapshot_hides_later_keys,
        snapshot_survives_clear,
        snapshot_reads_many_keys_in_their_order,
        snapshot_has_the_last_write,
        snapshots_show_their_own_revisions,
        snapshot_shows_all_sublevels_at_one_revision,
        snapshot_is_scanned_with_reverse_and_limit,
        scan_keeps_its_snapshot,
        released_snapshot_is_gone,
        ascending_scan_shows_one_revision,
        descending_scan_shows_one_revision,
        scan_survives_clear,
        scans_show_their_own_revisions,
        pinned_revision_is_readable_at_another_node,
        released_pin_is_gone_on_all_nodes,
        renewed_pin_stays_readable,
    ];
    reads.into_iter().chain(functions).collect()
}

async fn snapshot_of(scope: &Scope, texts: &Texts) -> Result<Typed<Snapshot, String, String>> {
    Ok(scope.db.snapshot().await?.sublevel(texts))
}

fn text(text: &str) -> Option<String> {
    Some(text.to_owned())
}

async fn snapshot_shows_overwritten_and_deleted_values(scope: Scope) -> Result<()> {
    let texts = scope.filled("ab").await?;
    let snapshot = snapshot_of(&scope, &texts).await?;
    texts.put("a", "new").await?;
    texts.del("b").await?;
    assert_eq!((snapshot.get("a").await?, snapshot.get("b").await?), (text("A"), text("B")));
    assert_eq!((texts.get("a").await?, texts.get("b").await?), (text("new"), None));
    Ok(())
}

async fn snapshot_hides_later_keys(scope: Scope) -> Result<()> {
    let texts = scope.texts();
    let snapshot = snapshot_of(&scope, &texts).await?;
    texts.put("", "").await?;
    assert_eq!((snapshot.get("").await?, snapshot.contains_key("").await?), (None, false));
    assert_eq!(snapshot.scan(..).collect_all().await?, []);
    let later = snapshot_of(&scope, &texts).await?;
    texts.del("").await?;
    assert_eq!((later.get("").await?, later.contains_key("").await?), (text(""), true));
    Ok(())
}

async fn snapshot_survives_clear(scope: Scope) -> Result<()> {
    let texts = scope.filled(KEYS).await?;
    let snapshot = snapshot_of(&scope, &texts).await?;
    assert_eq!(texts.clear(..).await?, KEYS.len() as u64);
    assert_eq!(snapshot.scan(..).collect_all().await?, entries(KEYS));
    assert_eq!(all_keys(&texts).await?, "");
    Ok(())
}

async fn snapshot_reads_many_keys_in_their_order(scope: Scope) -> Result<()> {
    let texts = scope.filled("abc").await?;
    let snapshot = snapshot_of(&scope, &texts).await?;
    texts.clear(..).await?;
    scope.filled("x").await?;
    assert_eq!(snapshot.get_many(["c", "x", "a", "c"]).await?, [text("C"), None, text("A"), text("C")]);
    Ok(())
}

async fn snapshot_has_the_last_write(scope: Scope) -> Result<()> {
    let key = scope.key("a");
    for number in 0..10 {
        let revision = scope.db.put(&key, number.to_string()).await?;
        let snapshot = scope.db.snapshot().await?;
        assert!(snapshot.revision() >= revision);
        assert_eq!(snapshot.get(&key).await?.expect("the key exists"), number.to_string());
        snapshot.release().await?;
    }
    Ok(())
}

async fn snapshots_show_their_own_revisions(scope: Scope) -> Result<()> {
    let counters: Sublevel<String, Counter> = scope.open();
    let mut snapshots = Vec::new();
    for number in 1..=10 {
        counters.increment("a", 1).await?;
        snapshots.push((number, scope.db.snapshot().await?.sublevel(&counters)));
    }
    counters.del("a").await?;
    // The others stay readable when one ends.
    drop(snapshots.remove(4));
    for (number, snapshot) in &snapshots {
        assert_eq!(snapshot.get("a").await?, Some(*number));
    }
    Ok(())
}

async fn snapshot_shows_all_sublevels_at_one_revision(scope: Scope) -> Result<()> {
    let [first, second] = ["first", "second"].map(|name| scope.texts().sublevel(name));
    let (first, second): (Texts, Texts) = (first?, second?);
    first.put("a", "1").await?;
    second.put("a", "2").await?;
    let snapshot = scope.db.snapshot().await?;
    scope.texts().clear(..).await?;
    assert_eq!(snapshot.sublevel(&first).get("a").await?, text("1"));
    assert_eq!(snapshot.sublevel(&second).get("a").await?, text("2"));
    assert_eq!(snapshot.prefix(scope.prefix()).collect_all().await?.len(), 2);
    Ok(())
}

async fn snapshot_is_scanned_with_reverse_and_limit(scope: Scope) -> Result<()> {
    let texts = scope.filled(KEYS).await?;
    let snapshot = snapshot_of(&scope, &texts).await?;
    scope.filled("acegik").await?;
    assert_eq!(snapshot.scan("c"..).limit(2).keys().collect_all().await?, keys("df"));
    assert_eq!(snapshot.scan(.."i").reverse().limit(3).keys().collect_all().await?, keys("hfd"));
    assert_eq!(snapshot.scan(..).values().after("f").collect_all().await?, keys("HJ"));
    Ok(())
}

async fn scan_keeps_its_snapshot(scope: Scope) -> Result<()> {
    let texts = scope.filled(KEYS).await?;
    let snapshot = snapshot_of(&scope, &texts).await?;
    let scan = snapshot.scan(..);
    drop(snapshot);
    texts.clear(..).await?;
    assert_eq!(scan.collect_all().await?, entries(KEYS));
    Ok(())
}

async fn is_gone(snapshot: &Snapshot) -> Result<bool> {
    match snapshot.get("").await {
        Ok(_) => Ok(false),
        Err(Error::SnapshotGone(revision)) => {
            assert_eq!(revision, snapshot.revision());
            Ok(true)
        }
        Err(error) => Err(error),
    }
}

/// Waits until a released pin is gone. Other cases may have taken a snapshot of its revision, and end soon.
async fn wait_until_gone(pinned: &Snapshot) -> Result<()> {
    while !is_gone(pinned).await? {
        tokio::task::yield_now().await;
    }
    Ok(())
}

async fn released_snapshot_is_gone(scope: Scope) -> Result<()> {
    // The same revision may be pinned for an hour, by a case that a kill has interrupted.
    loop {
        let snapshot = scope.db.snapshot().await?;
        let clone = snapshot.clone();
        // Later snapshots have another revision.
        scope.db.put(scope.key("a"), "").await?;
        snapshot.release().await?;
        if is_gone(&clone).await? {
            return clone.release().await;
        }
    }
}

/// Changes keys during a scan, which must not show that.
async fn scan_during_changes(scope: Scope, is_reverse: bool) -> Result<()> {
    let texts = scope.filled(KEYS).await?;
    let scan = scope.texts_in_small_pages().scan(..);
    let mut scan = if is_reverse { scan.reverse() } else { scan };
    let mut found = scan.next_many(1).await?;
    texts.put("f", "new").await?;
    texts.del("d").await?;
    scope.filled("acegik").await?;
    found.extend(scan.collect_all().await?);
    if is_reverse {
        found.reverse();
    }
    assert_eq!(found, entries(KEYS));
    Ok(())
}

async fn ascending_scan_shows_one_revision(scope: Scope) -> Result<()> {
    scan_during_changes(scope, false).await
}

async fn descending_scan_shows_one_revision(scope: Scope) -> Result<()> {
    scan_during_changes(scope, true).await
}

async fn scan_survives_clear(scope: Scope) -> Result<()> {
    let texts = scope.filled(KEYS).await?;
    let mut scan = scope.texts_in_small_pages().scan(..).keys();
    assert_eq!(scan.next_many(1).await?, keys("b"));
    texts.clear(..).await?;
    assert_eq!(scan.collect_all().await?, keys("dfhj"));
    Ok(())
}

async fn scans_show_their_own_revisions(scope: Scope) -> Result<()> {
    let texts = scope.filled("abc").await?;
    let mut scans = Vec::new();
    for value in ["1", "2", "3"] {
        texts.put("c", value).await?;
        let mut scan = scope.texts_in_small_pages().scan(..).values();
        assert_eq!(scan.next_many(2).await?, keys("AB"));
        scans.push((value, scan));
    }
    texts.put("c", "4").await?;
    for (value, scan) in scans {
        assert_eq!(scan.collect_all().await?, [value]);
    }
    Ok(())
}

/// Read of several keys.
#[derive(Clone, Copy, Debug)]
enum Read {
    Keys,
    Scan,
    Snapshot,
}

/// Reads while another task changes all keys together, and checks that each read shows a single revision.
async fn read_beside_batches(scope: Scope, read: Read) -> Result<()> {
    write_all(&scope, 0).await?;
    for number in 1..=20 {
        let (written, found) = tokio::join!(write_all(&scope, number), read_all(&scope, read));
        written?;
        let found = found?;
        let possible = [number - 1, number].map(|number| vec![number.to_string(); WRITTEN.len()]);
        assert!(possible.contains(&found), "{found:?}");
    }
    Ok(())
}

const WRITTEN: [&str; 5] = ["a", "b", "c", "d", "e"];

async fn write_all(scope: &Scope, number: usize) -> Result<()> {
    let texts = scope.texts();
    let mut batch = scope.db.batch();
    for key in WRITTEN {
        batch.sublevel(&texts).put(key, number.to_string())?;
    }
    scope.db.write(batch).await.map(drop)
}

async fn read_all(scope: &Scope, read: Read) -> Result<Vec<String>> {
    let texts = scope.texts();
    match read {
        Read::Keys => Ok(texts.get_many(WRITTEN).await?.into_iter().flatten().collect()),
        Read::Scan => scope.texts_in_small_pages().scan(..).values().collect_all().await,
        Read::Snapshot => {
            let snapshot = snapshot_of(scope, &texts).await?;
            let mut values = Vec::new();
            for key in WRITTEN {
                values.extend(snapshot.get(key).await?);
            }
            Ok(values)
        }
    }
}

async fn pinned_revision_is_readable_at_another_node(scope: Scope) -> Result<()> {
    let texts = scope.filled(KEYS).await?;
    let pinned = scope.db.pin(PINNED).await?;
    texts.clear(..).await?;
    texts.put("b", "new").await?;
    let elsewhere = scope.other.pinned(pinned.revision()).sublevel(&texts);
    assert_eq!(elsewhere.get_many(["b", "c", "d"]).await?, [text("B"), None, text("D")]);
    assert_eq!(elsewhere.scan("c"..).collect_all().await?, entries("dfhj"));
    assert_eq!(elsewhere.scan(..).reverse().keys().collect_all().await?, keys("jhfdb"));
    pinned.release().await
}

async fn released_pin_is_gone_on_all_nodes(scope: Scope) -> Result<()> {
    let pinned = scope.db.pin(PINNED).await?;
    scope.db.put(scope.key("a"), "").await?;
    pinned.clone().release().await?;
    wait_until_gone(&pinned).await?;
    // After a linearizable read, the other node has applied the release.
    scope.other.get("").await?;
    wait_until_gone(&scope.other.pinned(pinned.revision())).await?;
    match pinned.renew(PINNED).await {
        Err(Error::SnapshotGone(revision)) => assert_eq!(revision, pinned.revision()),
        Err(error) => return Err(error),
        Ok(()) => panic!("a released pin was renewed"),
    }
    Ok(())
}

async fn renewed_pin_stays_readable(scope: Scope) -> Result<()> {
    let texts = scope.filled("a").await?;
    let pinned = scope.db.pin(PINNED).await?;
    scope.other.pinned(pinned.revision()).renew(2 * PINNED).await?;
    texts.del("a").await?;
    assert_eq!(pinned.sublevel(&texts).get("a").await?, text("A"));
    pinned.release().await
}
