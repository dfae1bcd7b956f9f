//! Campaigns, proclamations and observers.

use super::*;

async fn observed(leaders: &mut LeaderWatch) -> Option<(Revision, Bytes)> {
    let leader = timeout(TTL, leaders.next()).await.expect("the leader changes").unwrap().unwrap();
    leader.map(|leader| (leader.token, leader.value))
}

#[tokio::test(start_paused = true)]
async fn observer_sees_every_leader_and_value_but_no_candidate() {
    let db = store();
    let election = Election::new(&db, "a");
    let mut leaders = election.observe().await.unwrap();
    let first = election.campaign("one").await.unwrap();
    let candidate = tokio::spawn({
        let election = election.clone();
        async move { election.campaign("three").await }
    });
    settle().await;
    first.proclaim("two").await.unwrap();
    settle().await;
    let token = first.token();
    assert!(first.is_held() && holds(&db, first.condition()).await && holds(&db, election.condition(token)).await);
    let leader = election.leader().await.unwrap().unwrap();
    assert_eq!((leader.token, leader.value), (token, "two".into()));
    assert_eq!(observed(&mut election.observe().await.unwrap()).await, Some((token, "two".into())));
    first.resign().await.unwrap();
    let second = candidate.await.unwrap().unwrap();

    let led = |token, value| Some((token, copy(value)));
    for expected in [None, led(token, "one"), led(token, "two"), None, led(second.token(), "three")] {
        assert_eq!(observed(&mut leaders).await, expected);
    }
    assert!(timeout(3 * TTL, leaders.next()).await.is_err());
    drop(second);
    assert_eq!(observed(&mut leaders).await, None);
}

#[tokio::test(start_paused = true)]
async fn deposed_leader_cannot_proclaim() {
    let db = store();
    let (link, remote) = Link::to(&db);
    let old = Election::new(&remote, "a").with_ttl(TTL / 5).campaign("old").await.unwrap();
    old.proclaim("still old").await.unwrap();
    link.set_cut(true);
    let election = Election::new(&db, "a");
    let _new = timeout(TTL / 4, election.campaign("new")).await.unwrap().unwrap();
    link.set_cut(false);
    assert!(matches!(old.proclaim("old again").await, Err(Error::LeaseExpired(_))));
    timeout(MOMENT, old.lost()).await.unwrap();
    old.resign().await.unwrap();
    assert_eq!(election.leader().await.unwrap().unwrap().value, "new");
}

#[tokio::test(start_paused = true)]
async fn observer_skips_to_the_current_leader_after_compaction() {
    let db = store();
    let (link, remote) = Link::to(&db);
    let leadership = Election::new(&db, "a").campaign("one").await.unwrap();
    let mut leaders = Election::new(&remote, "a").observe().await.unwrap();
    assert_eq!(observed(&mut leaders).await.unwrap().1, "one");

    *link.history_start.lock() = db.put("b", "").await.unwrap();
    assert!(timeout(TTL, leaders.next()).await.is_err(), "an unchanged leader is not repeated");
    link.set_cut(true);
    assert!(timeout(5 * TTL, leaders.next()).await.is_err(), "an outage does not end the stream");
    leadership.proclaim("two").await.unwrap();
    leadership.proclaim("three").await.unwrap();
    *link.history_start.lock() = db.put("b", "").await.unwrap();
    link.set_cut(false);
    assert_eq!(observed(&mut leaders).await.unwrap().1, "three");
    leadership.proclaim("four").await.unwrap();
    assert_eq!(observed(&mut leaders).await.unwrap().1, "four");
}
