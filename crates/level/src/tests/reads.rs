//! Session guarantees for reads.

use super::support::*;

#[tokio::test]
async fn stale_read_never_hides_an_earlier_write_or_read() {
    let kv = Faulty::new([]);
    let db = level(&kv, LONG);
    let stale = db.reading_at(ReadAt::Stale);
    assert_eq!(stale.get("a").await, Ok(None), "the follower may answer while the handle has seen nothing");
    db.put("a", "1").await.unwrap();
    assert_eq!(stale.get("a").await.unwrap().unwrap(), "1");
    assert_eq!(db.get_with(ReadAt::Stale, "a").await.unwrap().value.unwrap().value, "1");
    assert_eq!(stale.contains_many(["a", "b"]).await.unwrap(), [true, false]);
    assert_eq!(stale.count(..).await, Ok(1));
    assert_eq!(stale.prefix("").collect_all().await.unwrap().len(), 1);

    let other = level(&kv, LONG).reading_at(ReadAt::Stale);
    assert_eq!(other.get("a").await, Ok(None), "another program has not seen the write");
    other.get_with(ReadAt::Linearizable, "a").await.unwrap();
    assert_eq!(other.get("a").await.unwrap().unwrap(), "1");
}
