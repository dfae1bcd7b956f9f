//! Missing, wrong and rotated keys.

use super::*;

#[tokio::test(start_paused = true)]
async fn c40_wrong_or_missing_key_gives_an_error_and_a_leader_with_it_uploads_nothing() {
    let bucket = Bucket::default();
    let store = memory_store();
    let right = bucket.encrypted(&new_key());
    let node = single(&store).archive(right.clone()).build().await.unwrap();
    node.db().put("secret", "a value that no one must see").await.unwrap();
    count(&node, 3).await;
    sleep(MINUTE).await;
    node.shutdown().await;
    let names = bucket.names("");
    for name in &names {
        let content = String::from_utf8_lossy(&bucket.get(name).unwrap()).into_owned();
        assert!(content.starts_with("age-encryption.org/v1\n") && !content.contains("no one must see"), "{name}");
    }

    for (archive, reason) in [(bucket.encrypted(&new_key()), "wrong archive key"), (bucket.archive(), "no key")] {
        let errors = [
            archive.timelines().unwrap_err(),
            archive.verify(&std::env::temp_dir()).unwrap_err(),
            archive.replay(Until::Latest).key_values().unwrap_err(),
        ];
        assert!(errors.iter().all(|error| error.to_string().contains(reason)), "{errors:?}");
        let node = single(&store).archive(archive).build().await.unwrap();
        count(&node, 30).await;
        assert!(warnings(&node).contains(reason), "{}", warnings(&node));
        node.shutdown().await;
        assert_eq!(bucket.names(""), names);
    }
    let _node = single(&store).archive(right.clone()).build().await.unwrap();
    sleep(MINUTE).await;
    assert_eq!(replayed_count(right.replay(Until::Latest)).unwrap(), 63);
}

#[tokio::test(start_paused = true)]
async fn c40_object_without_encryption_is_refused_by_an_encrypted_archive() {
    let bucket = Bucket::default();
    let archive = bucket.encrypted(&new_key());
    let node = single(&memory_store()).archive(archive.clone()).build().await.unwrap();
    count(&node, 20).await;
    sleep(MINUTE).await;
    let name = bucket.names(".log").pop().unwrap();
    bucket.put(&name, &archive.keys.as_ref().unwrap().decrypt(&bucket.get(&name).unwrap()).unwrap()).unwrap();
    let refused = replayed_count(archive.replay(Until::Latest));
    assert!(matches!(refused, Err(ArchiveError::Unencrypted { .. })), "{refused:?}");
}

#[tokio::test(start_paused = true)]
async fn rotation_continues_the_timeline_and_retires_the_old_key_with_the_next_snapshot() {
    let bucket = Bucket::default();
    let store = memory_store();
    let [old, new] = [(); 2].map(|()| new_key());
    let node = single(&store).archive(bucket.encrypted(&old)).build().await.unwrap();
    let early = count(&node, 20).await[15];
    sleep(MINUTE).await;
    node.shutdown().await;
    let both = bucket.encrypted(&format!("{new}\n{old}"));
    let node = single(&store).archive(both.clone()).build().await.unwrap();
    count(&node, 30).await;
    node.shutdown().await;
    let stale = single(&store).archive(bucket.encrypted(&old)).build().await.unwrap();
    sleep(MINUTE).await;
    assert!(warnings(&stale).contains("wrong archive key"), "{}", warnings(&stale));
    stale.shutdown().await;
    let node = single(&store).archive(both.clone()).build().await.unwrap();
    count(&node, 1).await;
    sleep(MINUTE).await;

    expect_restorable(&both, early);
    expect_restorable(&bucket.encrypted(&old), early);
    let only_new = bucket.encrypted(&new);
    assert_eq!(only_new.timelines().unwrap().len(), 1);
    assert_eq!(replayed_count(only_new.replay(Until::Latest)).unwrap(), 51);
    let refused = replayed_count(only_new.replay(Until::Time(early.0)));
    assert!(matches!(refused, Err(ArchiveError::WrongKey { .. })), "{refused:?}");
}
