//! Missing, truncated, changed and swapped objects.

use super::*;

#[tokio::test(start_paused = true)]
async fn c40_damaged_object_gives_an_error_and_never_a_wrong_state() {
    let bucket = Bucket::default();
    check_damage(&bucket, bucket.archive()).await;
}

#[tokio::test(start_paused = true)]
async fn c40_damaged_encrypted_object_gives_an_error_and_never_a_wrong_state() {
    let bucket = Bucket::default();
    check_damage(&bucket, bucket.encrypted(&new_key())).await;
}

async fn check_damage(bucket: &Bucket, archive: Archive) {
    let node = single(&memory_store()).archive(archive.clone()).build().await.unwrap();
    sleep(5 * SECOND).await;
    count(&node, 30).await;
    sleep(MINUTE).await;
    node.shutdown().await;
    let intact = bucket.0.lock().objects.clone();
    let segments = bucket.names(".log");

    for name in [&segments[1], &bucket.names(".part")[0], &bucket.names(".base")[0]] {
        let content = &intact[name].0;
        let mut changed = content.clone();
        changed[content.len() - 10] ^= 1;
        for damaged in
            [None, Some(content[..content.len() / 2].to_vec()), Some(changed), Some(intact[&segments[2]].0.clone())]
        {
            let mut objects = intact.clone();
            objects.remove(name);
            objects.extend(damaged.map(|content| (name.clone(), (content, now()))));
            bucket.0.lock().objects = objects;
            let error = replayed_count(archive.replay(Until::Latest)).unwrap_err();
            assert!(
                matches!(error, ArchiveError::Damaged { .. } | ArchiveError::Unreachable { .. }),
                "{name}: {error}"
            );
            let error = archive.verify(&std::env::temp_dir()).unwrap_err();
            assert!(
                matches!(error, ArchiveError::Damaged { .. } | ArchiveError::Unreachable { .. }),
                "{name}: {error}"
            );
        }
    }
    bucket.0.lock().objects = intact;
    assert_eq!(replayed_count(archive.replay(Until::Latest)).unwrap(), 30);
}

#[tokio::test(start_paused = true)]
async fn verification_finds_that_a_later_leaders_first_segment_is_missing() {
    let bucket = Bucket::default();
    let store = memory_store();
    let mut earlier = Vec::new();
    for _ in 0..2 {
        earlier = bucket.names(".log");
        let node = single(&store).archive(bucket.archive()).build().await.unwrap();
        count(&node, 25).await;
        node.shutdown().await;
    }
    bucket.delete(bucket.names(".log").iter().find(|name| !earlier.contains(name)).unwrap()).unwrap();
    let error = bucket.archive().verify(&std::env::temp_dir()).unwrap_err();
    assert!(error.to_string().ends_with("are missing"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn verification_finds_that_all_of_one_leaders_segments_are_missing() {
    let bucket = Bucket::default();
    let store = memory_store();
    let mut names = Vec::new();
    for _ in 0..3 {
        let node = single(&store).archive(bucket.archive()).build().await.unwrap();
        count(&node, 15).await;
        node.shutdown().await;
        names.push(bucket.names(""));
    }
    names[1].iter().filter(|name| !names[0].contains(name)).for_each(|name| bucket.delete(name).unwrap());
    let error = bucket.archive().verify(&std::env::temp_dir()).unwrap_err();
    assert!(error.to_string().ends_with("are missing"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn check_reports_all_damage_in_the_chosen_timeline_only() {
    let bucket = Bucket::default();
    let archive = bucket.encrypted(&new_key());
    let node = single(&memory_store()).archive(archive.clone()).build().await.unwrap();
    count(&node, 50).await;
    node.shutdown().await;
    let id = archive.timelines().unwrap()[0].id;
    let segments = bucket.names(".log");
    let part = bucket.names(".part").remove(0);
    let other = single(&memory_store()).archive(bucket.encrypted(&new_key())).build().await.unwrap();
    count(&other, 15).await;
    let check = || archive.check(Some(id), &std::env::temp_dir()).unwrap().remove(0);
    assert!(matches!(archive.verify(&std::env::temp_dir()), Err(ArchiveError::WrongKey { .. })));
    assert!(check().errors.is_empty() && check().is_replayed);

    bucket.put(&segments[1], b"damaged").unwrap();
    bucket.put(&part, b"damaged").unwrap();
    bucket.delete(&segments[3]).unwrap();
    let findings = check();
    let errors = Vec::from_iter(findings.errors.iter().map(ToString::to_string));
    let expected = ["are missing", &segments[1], &part, "cannot restore the latest state"];
    assert!(errors.len() == 4 && errors.iter().zip(expected).all(|(error, it)| error.contains(it)), "{errors:?}");
    assert_eq!(findings.gaps.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn verification_fails_if_the_end_has_no_snapshot() {
    let bucket = Bucket::default();
    let node = short_log(single(&memory_store())).archive(bucket.archive()).build().await.unwrap();
    count(&node, 20).await;
    let first = bucket.names(".base");
    bucket.set_down(true);
    count(&node, 400).await;
    bucket.set_down(false);
    count(&node, 40).await;
    bucket.names(".base").iter().filter(|name| !first.contains(name)).for_each(|name| bucket.delete(name).unwrap());
    let error = bucket.archive().verify(&std::env::temp_dir()).unwrap_err();
    assert!(matches!(error, ArchiveError::Unreachable { target: Until::Latest, .. }), "{error}");
}

#[test]
fn directory_is_never_created_and_ignores_foreign_files() {
    let parent = tempfile::tempdir().unwrap();
    let root = parent.path().join("archive");
    let directory = crate::Directory::new(&root);
    assert!(
        directory.put("000000000000000a/1/object", b"content").is_err()
            && directory.list("").is_err()
            && !root.exists()
    );

    std::fs::create_dir_all(root.join("lost+found")).unwrap();
    std::fs::write(root.join("lost+found/file"), "").unwrap();
    directory.put("000000000000000a/1/object", b"content").unwrap();
    let listed = directory.list("").unwrap();
    assert_eq!(
        Vec::from_iter(listed.iter().map(|object| (&*object.name, object.bytes))),
        [("000000000000000a/1/object", 7)]
    );
    assert_eq!(directory.get("000000000000000a/1/object").unwrap(), b"content");
    for _ in 0..2 {
        directory.delete("000000000000000a/1/object").unwrap();
    }
    assert_eq!(directory.list("000000000000000a/1").unwrap(), []);
}
