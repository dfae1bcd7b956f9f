//! Scans and snapshots.

use super::support::*;

#[tokio::test]
async fn scan_of_one_page_makes_one_call() {
    let kv = Faulty::new([]);
    let db = level(&kv, LONG);
    let expected = fill(&db, 25).await;
    assert_eq!(db.scan("k003".."k013").collect_all().await.unwrap(), expected[3..13]);
    assert_eq!(db.prefix("k01").limit(4).collect_all().await.unwrap(), expected[10..14]);
    assert_eq!(db.prefix("").limit(0).collect_all().await.unwrap(), []);
    assert_eq!((Faulty::count(&kv.lookups), Faulty::count(&kv.pages), Faulty::count(&kv.snapshots)), (1, 1, 0));
}

#[tokio::test]
async fn scan_of_many_pages_shows_one_revision_and_releases_it() {
    for is_old in [false, true] {
        let kv = Faulty::new([]);
        kv.is_old.store(is_old, Ordering::SeqCst);
        let db = level(&kv, LONG);
        let expected = fill(&db, 35).await;
        let mut scan = db.prefix("k");
        let mut seen = vec![scan.next().await.unwrap().unwrap()];
        // An old store reads the first page twice.
        assert_eq!((Faulty::count(&kv.lookups), Faulty::count(&kv.pages)), (1, if is_old { 2 } else { 0 }));
        db.put("k030", "changed").await.unwrap();
        db.del("k031").await.unwrap();
        db.put("k0305", "new").await.unwrap();
        seen.extend(scan.try_collect::<Vec<_>>().await.unwrap());
        assert_eq!(seen, expected);
        kv.all_released().await;
        assert_eq!(Faulty::count(&kv.snapshots), 1);
    }
}

async fn next_keys(scan: &mut Scan, count: usize) -> Vec<Bytes> {
    scan.next_many(count).await.unwrap().into_iter().map(|(key, _)| key).collect()
}

#[tokio::test]
async fn seek_stays_within_revision_range_and_limit() {
    let kv = Faulty::new([]);
    let db = level(&kv, LONG);
    for count in [5, 35] {
        fill(&db, count).await;
        let mut scan = db.prefix("k").limit(12);
        if count == 35 {
            // A scan whose limit fits in one page pins no revision.
            scan = scan.limit(100);
        }
        assert_eq!(next_keys(&mut scan, 2).await, ["k000", "k001"]);
        db.put("k0015", "new").await.unwrap();
        scan.seek("k001");
        assert_eq!(next_keys(&mut scan, 2).await, ["k001", "k002"]);
        scan.seek("k0025");
        assert_eq!(next_keys(&mut scan, 1).await, ["k003"]);
        scan.seek("z");
        assert_eq!(next_keys(&mut scan, 1).await, [""; 0]);
        scan.seek("k000");
        assert_eq!(next_keys(&mut scan, 3).await, ["k000", "k001", "k002"]);
        assert_eq!(scan.returned(), 8);
        db.del("k0015").await.unwrap();
    }
    let mut scan = db.scan("k005".."k030").reverse().limit(5);
    scan.seek("k0205");
    assert_eq!(next_keys(&mut scan, 2).await, ["k020", "k019"]);
    scan.seek("k029");
    assert_eq!(next_keys(&mut scan, 9).await, ["k029", "k028", "k027"]);
    scan.seek("k029");
    assert_eq!(next_keys(&mut scan, 1).await, [""; 0], "the limit is reached");
}

#[tokio::test]
async fn scan_continues_after_the_last_key_of_a_page() {
    let kv = Faulty::new([]);
    let db = level(&kv, LONG);
    fill(&db, 35).await;
    for is_reverse in [false, true] {
        let mut seen = Vec::new();
        loop {
            let scan = db.prefix("k").keys().limit(8);
            let scan = if is_reverse { scan.reverse() } else { scan };
            let page = match seen.last() {
                Some(last) => scan.after(last).collect_all().await.unwrap(),
                None => scan.collect_all().await.unwrap(),
            };
            if page.is_empty() {
                break;
            }
            seen.extend(page);
        }
        if is_reverse {
            seen.reverse();
        }
        assert_eq!(seen, (0..35).map(|at| format!("k{at:03}")).collect::<Vec<_>>());
    }
    assert_eq!(db.scan("k030"..).after("a").keys().collect_all().await.unwrap().len(), 5, "a key before the range");
    assert_eq!(db.scan(.."k003").values().collect_all().await.unwrap(), ["0", "1", "2"]);
    assert_eq!(Faulty::count(&kv.snapshots), 0);
}

#[tokio::test]
async fn pinned_snapshot_can_be_opened_again_until_it_is_released() {
    let kv = Faulty::new([]);
    let db = level(&kv, LONG);
    let expected = fill(&db, 25).await;
    let pinned = db.pin(LONG).await.unwrap();
    db.clear(..).await.unwrap();
    let revision = pinned.revision();
    drop(pinned);
    let pinned = level(&kv, LONG).pinned(revision);
    pinned.renew(LONG).await.unwrap();
    assert_eq!(pinned.prefix("k").collect_all().await.unwrap(), expected);
    assert_eq!(pinned.get("k001").await.unwrap().unwrap(), "1");
    pinned.clone().release().await.unwrap();
    assert_eq!(pinned.get("k001").await, Err(Error::SnapshotGone(revision)));
    assert_eq!(pinned.renew(LONG).await, Err(Error::SnapshotGone(revision)));
}

#[tokio::test]
async fn dropped_scan_releases_its_revision() {
    let kv = Faulty::new([]);
    let db = level(&kv, LONG);
    fill(&db, 35).await;
    let mut scan = db.prefix("k");
    scan.next().await.unwrap().unwrap();
    drop(scan);
    kv.all_released().await;
    assert_eq!(Faulty::count(&kv.snapshots), 1);
}

#[tokio::test]
async fn scans_respect_reverse_limit_and_keys_only() {
    let kv = Faulty::new([]);
    let db = level(&kv, LONG);
    let mut expected = fill(&db, 35).await;
    expected.reverse();
    assert_eq!(db.prefix("k").reverse().collect_all().await.unwrap(), expected);
    assert_eq!(db.prefix("k").reverse().limit(23).collect_all().await.unwrap(), expected[..23]);
    let keys = db.scan("k010"..).reverse().keys_only().collect_all().await.unwrap();
    let expected: Vec<_> = expected[..25].iter().map(|(key, _)| (key.clone(), Bytes::new())).collect();
    assert_eq!(keys, expected);
    assert_eq!(db.scan("z".."a").collect_all().await.unwrap(), []);
    assert_eq!(db.scan::<&[u8]>(..).collect_all().await.unwrap().len(), 35);
    kv.all_released().await;
}

#[tokio::test]
async fn snapshot_shows_one_revision_until_it_is_released() {
    let kv = Faulty::new([]);
    let db = level(&kv, LONG);
    let expected = fill(&db, 25).await;
    let snapshot = db.snapshot().await.unwrap();
    db.put("k000", "changed").await.unwrap();
    db.del("k001").await.unwrap();
    db.put("new", "1").await.unwrap();
    assert_eq!(snapshot.get("k000").await.unwrap().unwrap(), "0");
    assert_eq!(snapshot.get_many(["k001", "new"]).await.unwrap(), [Some(copy("1")), None]);
    assert!(snapshot.contains_key("k001").await.unwrap() && !snapshot.contains_key("new").await.unwrap());
    assert_eq!(snapshot.prefix("k").collect_all().await.unwrap(), expected);
    assert_eq!(snapshot.scan(.."k002").collect_all().await.unwrap(), expected[..2]);
    let revision = snapshot.revision();
    let clone = snapshot.clone();
    snapshot.release().await.unwrap();
    assert_eq!(clone.get("k000").await, Err(Error::SnapshotGone(revision)));
    drop(clone);
    kv.all_released().await;
    assert_eq!((Faulty::count(&kv.snapshots), Faulty::count(&kv.releases)), (1, 1));
}

#[tokio::test]
async fn snapshot_stays_readable_while_a_scan_uses_it() {
    let kv = Faulty::new([]);
    let db = level(&kv, LONG);
    let expected = fill(&db, 25).await;
    let snapshot = db.snapshot().await.unwrap();
    let scan = snapshot.prefix("k");
    drop(snapshot);
    db.put("k020", "changed").await.unwrap();
    assert_eq!(scan.collect_all().await.unwrap(), expected);
    kv.all_released().await;
}

#[tokio::test(start_paused = true)]
async fn scan_continues_after_a_pause_of_many_times_its_hold() {
    let kv = Faulty::new([]);
    let db = level(&kv, LONG);
    let expected = fill(&db, 35).await;
    let mut scan = db.prefix("k");
    assert_eq!(scan.next().await.unwrap().unwrap(), expected[0]);
    tokio::time::sleep(HandleOptions::default().hold * 20).await;
    assert_eq!(scan.collect_all().await.unwrap(), expected[1..]);
    kv.all_released().await;
}

#[tokio::test]
async fn pinned_revision_expires() {
    let kv = MemoryKv::new();
    let revision = kv.snapshot(Duration::ZERO).await.unwrap();
    let read = kv.get_many(ReadAt::Revision(revision), vec![]).await;
    assert_eq!(read, Err(Error::SnapshotGone(revision)));
}

#[tokio::test]
async fn reads_return_their_revisions() {
    let db = Level::new(Arc::new(MemoryKv::new()));
    let written = db.put("a", "1").await.unwrap();
    let read = db.get_with(ReadAt::Stale, "a").await.unwrap();
    assert_eq!((read.value.unwrap().modified, read.revision), (written, written));
    assert!(db.contains_key("a").await.unwrap() && !db.contains_key("b").await.unwrap());
    assert_eq!(db.get_many(["b", "a"]).await.unwrap(), [None, Some(copy("1"))]);
    assert!(db.del("a").await.unwrap() > written);
    assert_eq!(db.get("a").await, Ok(None));
}
