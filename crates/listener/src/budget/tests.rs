use std::time::Duration;

use coracle_kv::Error;
use futures_util::FutureExt;
use tokio::time::{Instant, advance};

use super::*;
use crate::Activity;

const MIB: usize = 1 << 20;

/// A connection whose client has either stopped reading or keeps it busy.
struct Client {
    account: Account,
    stalled_since: Option<Instant>,
}

impl Activity for Client {
    fn idle_since(&self) -> Option<Instant> {
        self.stalled_since
    }

    fn bytes(&self) -> usize {
        self.account.bytes()
    }

    fn evict(&self) {}

    fn drain(&self) {}
}

impl Client {
    fn is_cut_off(&self) -> bool {
        self.account.wait_for_cut_off().now_or_never().is_some()
    }
}

fn connect(budget: &Budget, user: Option<u64>, is_stalled: bool) -> Arc<Client> {
    let account = budget.account("test", Some(([127, 0, 0, 1], 1).into()));
    user.inspect(|id| account.set_user(*id, &format!("user{id}")));
    let client = Arc::new(Client { account, stalled_since: is_stalled.then(Instant::now) });
    client.account.attach(&(client.clone() as Arc<dyn Activity>), usize::MAX);
    client
}

/// Reserves pieces until the account is refused.
fn fill(account: &Account, purpose: Purpose, bytes: usize) -> Vec<Reservation> {
    std::iter::from_fn(|| account.try_reserve(purpose, bytes).ok()).collect()
}

#[tokio::test(start_paused = true)]
async fn c34_user_leaves_room_for_others_however_many_connections_it_has() {
    for purpose in [Purpose::Read, Purpose::Write, Purpose::Stream, Purpose::LargeCall] {
        let budget = Budget::new(256 * MIB);
        let greedy = Vec::from_iter((0..10).map(|_| connect(&budget, Some(1), false)));
        let held = Vec::from_iter(greedy.iter().map(|client| fill(&client.account, purpose, MIB)));
        assert!(held[0].len() >= 5 && held[1].is_empty(), "{purpose:?}");
        assert!(connect(&budget, Some(2), false).account.try_reserve(purpose, 4 * MIB).is_ok(), "{purpose:?}");
        drop(held);
        assert_eq!(budget.bytes(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn c34_reads_leave_room_for_writes_and_both_for_small_requests() {
    let budget = Budget::new(256 * MIB);
    let clients = Vec::from_iter((0..40).map(|_| connect(&budget, None, false)));
    let fill_all = |purpose, bytes| Vec::from_iter(clients.iter().flat_map(|it| fill(&it.account, purpose, bytes)));
    let reads = fill_all(Purpose::Read, MIB);
    assert_eq!(reads.len(), 96);
    let writes = fill_all(Purpose::Write, MIB);
    assert_eq!(writes.len(), 64);
    let small = fill_all(Purpose::Write, SMALL_BYTES);
    assert!(small.len() >= 512 && budget.bytes() <= 192 * MIB + clients.len() * GUARANTEED_BYTES);
    let late = connect(&budget, None, false);
    assert_eq!(fill(&late.account, Purpose::Read, SMALL_BYTES).len(), GUARANTEED_BYTES / SMALL_BYTES);
}

#[tokio::test(start_paused = true)]
async fn waiting_reservation_continues_as_soon_as_memory_is_released() {
    let budget = Budget::new(256 * MIB);
    let client = connect(&budget, None, false);
    let held = fill(&client.account, Purpose::Read, 16 * MIB);
    let mut waiting = Box::pin(client.account.reserve(Purpose::Read, 16 * MIB));
    assert!(waiting.as_mut().now_or_never().is_none());
    drop(held);
    assert_eq!(waiting.now_or_never().unwrap().unwrap().bytes(), 16 * MIB);
}

#[tokio::test(start_paused = true)]
async fn c34_stalled_client_is_disconnected_for_a_waiting_one() {
    let budget = Budget::new(256 * MIB);
    let [heavy, light, waiter] = [true, true, false].map(|is_stalled| connect(&budget, None, is_stalled));
    let _held = [(&heavy, 90), (&light, 1)].map(|(it, mib)| it.account.try_reserve(Purpose::Read, mib * MIB).unwrap());
    let mut waiting = Box::pin(waiter.account.reserve(Purpose::Read, 8 * MIB));
    assert!(waiting.as_mut().now_or_never().is_none());
    assert!(!heavy.is_cut_off(), "a short pause is no stall");
    advance(Duration::from_secs(2)).await;
    assert!(waiting.as_mut().now_or_never().is_none());
    assert_eq!([&heavy, &light].map(|it| it.is_cut_off()), [true, false]);
}

#[tokio::test(start_paused = true)]
async fn c34_busy_client_is_disconnected_only_for_a_lighter_owner_that_has_waited_long() {
    let budget = Budget::new(256 * MIB);
    let [heavy, same, other] = [1, 1, 2].map(|user| connect(&budget, Some(user), false));
    let _held = heavy.account.try_reserve(Purpose::Read, 95 * MIB).unwrap();
    assert!(matches!(same.account.reserve(Purpose::Read, 8 * MIB).await, Err(Error::Busy { .. })));
    assert!(!heavy.is_cut_off());
    let began = Instant::now();
    tokio::select! {
        _ = other.account.reserve(Purpose::Read, 8 * MIB) => panic!("the memory is still held"),
        () = heavy.account.wait_for_cut_off() => assert_eq!(began.elapsed().as_secs(), 5),
    }
}

#[tokio::test(start_paused = true)]
async fn c34_overdraft_disconnects_the_heaviest_owner_rather_than_the_last() {
    let budget = Budget::new(256 * MIB);
    let [large, small, last] = [1, 1, 2].map(|user| connect(&budget, Some(user), false));
    let mut held = [&large, &small, &last].map(|client| client.account.reservation(Purpose::Write));
    held.iter_mut().zip([70, 50, 80]).for_each(|(reservation, mib)| reservation.resize(mib * MIB));
    assert_eq!([&large, &small, &last].map(|it| it.is_cut_off()), [true, false, false]);
}

#[tokio::test(start_paused = true)]
async fn c34_small_budget_lets_the_reply_that_it_has_granted_finish() {
    for (budget_mib, reply_mib) in [(4, 4), (32, 24)] {
        let budget = Budget::new(budget_mib * MIB);
        let client = connect(&budget, Some(1), false);
        let _reply = client.account.reserve(Purpose::Read, reply_mib * MIB).await.unwrap();
        let mut request = client.account.reservation(Purpose::Write);
        request.resize(100);
        assert!(!client.is_cut_off(), "{budget:?}");
        request.resize(25 * MIB);
        assert!(client.is_cut_off(), "{budget:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn work_of_unknown_size_starts_again_with_enough_memory_or_fails() {
    let budget = Budget::new(256 * MIB);
    let account = budget.account("test", None);
    let held = account.try_reserve(Purpose::Read, 60 * MIB).unwrap();
    let mut room = account.reservation(Purpose::Read);
    assert!(matches!(room.try_cover(10 * MIB), Err(Error::Busy { .. })) && room.is_short());
    drop(held);
    room.wait().await.unwrap();
    assert_eq!(room.bytes(), 20 * MIB);
    assert!(matches!(room.try_cover(97 * MIB), Err(Error::LimitExceeded { .. })) && !room.is_short());
    let slice = room.attach(vec![0; MIB].into()).slice(..1);
    assert_eq!(budget.bytes(), MIB);
    drop(slice);
    assert_eq!(budget.bytes(), 0);
}

#[tokio::test(start_paused = true)]
async fn report_names_the_heaviest_users_and_connections() {
    let budget = Budget::new(256 * MIB);
    let clients = Vec::from_iter((0..20).map(|user| connect(&budget, Some(user / 2), false)));
    clients.iter().for_each(|client| client.account.record_request("get", Duration::ZERO));
    let _held = clients[7].account.try_reserve(Purpose::Read, MIB).unwrap();
    clients[18].account.record_bytes(5000);
    connect(&budget, Some(9), false).account.record_bytes(1000);
    advance(Duration::from_secs(2)).await;
    let heaviest = budget.heaviest();
    let find = |user: &str, is_connection: bool| {
        let is_meant = |it: &&Usage| it.user.as_deref() == Some(user) && it.connection.is_some() == is_connection;
        heaviest.iter().find(is_meant).map(|it| (it.connections, it.memory_bytes, it.bytes))
    };
    assert_eq!([find("user3", false), find("user3", true)], [Some((2, MIB, 0.0)), Some((1, MIB, 0.0))]);
    assert_eq!([find("user9", false), find("user9", true)], [Some((2, 0, 3000.0)), Some((1, 0, 2500.0))]);
    assert_eq!(heaviest.len(), 6, "{heaviest:?}");
}

#[tokio::test(start_paused = true)]
async fn reservation_that_grows_in_steps_gets_as_far_as_in_one() {
    let budget = Budget::new(256 * MIB);
    let mut memory = connect(&budget, None, false).account.reservation(Purpose::Write);
    (1..=160).for_each(|mib| memory.try_cover(mib * MIB).unwrap());
    assert!(matches!(memory.try_cover(161 * MIB), Err(coracle_kv::Error::LimitExceeded { .. })));
}

#[tokio::test(start_paused = true)]
async fn c34_streams_of_many_connections_give_way_to_a_lighter_user() {
    let budget = Budget::new(64 * MIB);
    let greedy = Vec::from_iter((0..20).map(|_| connect(&budget, None, false)));
    let _held = Vec::from_iter(greedy.iter().map(|client| fill(&client.account, Purpose::Stream, 8 << 10)));
    let light = connect(&budget, Some(1), false);
    let _guaranteed = light.account.try_reserve(Purpose::Stream, SMALL_BYTES).unwrap();
    tokio::time::advance(std::time::Duration::from_secs(1)).await;
    assert!(light.account.try_reserve(Purpose::Stream, SMALL_BYTES).is_err());
    assert!(greedy[0].account.0.cut_off.initialized() && !greedy[19].account.0.cut_off.initialized());
}

#[tokio::test(start_paused = true)]
async fn c34_requests_that_fill_their_share_can_still_be_answered() {
    for user in [Some(1), None] {
        let budget = Budget::new(256 * MIB);
        let clients = Vec::from_iter((0..40).map(|_| connect(&budget, user, false)));
        let _requests = Vec::from_iter(clients.iter().flat_map(|it| fill(&it.account, Purpose::Write, MIB)));
        let replies = fill(&clients[39].account, Purpose::Read, 4 * MIB);
        assert!((1..=9).contains(&replies.len()), "{user:?}: {}", replies.len());
        assert!(connect(&budget, Some(2), false).account.try_reserve(Purpose::Read, SMALL_BYTES).is_ok());
    }
}

#[tokio::test(start_paused = true)]
async fn c34_one_user_cannot_fill_the_room_for_large_requests_with_its_replies() {
    let budget = Budget::new(256 * MIB);
    let greedy = connect(&budget, Some(1), false);
    let _requests = fill(&greedy.account, Purpose::Write, MIB);
    let _replies = [60, 30, 4].map(|mib| fill(&greedy.account, Purpose::Read, mib * MIB));
    assert!(connect(&budget, Some(2), false).account.try_reserve(Purpose::Write, 8 * MIB).is_ok());
}

/// Takes places in the queue until the account is refused.
fn fill_queue(account: &Account, call_bytes: usize) -> Vec<Reservation> {
    let (purpose, bytes) = Purpose::of_call(call_bytes);
    fill(account, purpose, bytes)
}

#[tokio::test(start_paused = true)]
async fn c34_small_and_large_calls_do_not_wait_for_each_other() {
    for (first, second) in [(4 << 10, 4 * MIB), (12 * MIB, 4 << 10)] {
        let budget = Budget::new(256 * MIB);
        let clients = Vec::from_iter((0..40).map(|_| connect(&budget, None, false)));
        let _calls = Vec::from_iter(clients.iter().flat_map(|it| fill_queue(&it.account, first)));
        assert!(fill_queue(&clients[0].account, second).len() > 1, "{second}");
    }
}

#[tokio::test(start_paused = true)]
async fn c34_call_as_large_as_a_users_share_fills_it() {
    let greedy = connect(&Budget::new(256 * MIB), Some(1), false);
    let places = [5 * MIB - 1, 5 * MIB, 100 * MIB].map(|bytes| fill_queue(&greedy.account, bytes).len());
    assert_eq!(places, [2, 1, 1]);
}

#[tokio::test(start_paused = true)]
async fn c34_one_users_calls_leave_room_for_the_largest_call() {
    let budget = Budget::new(256 * MIB);
    let greedy = connect(&budget, Some(1), false);
    let _almost_its_share = greedy.account.try_reserve(Purpose::LargeCall, CALL_BYTES_MAX - 1).unwrap();
    let largest = fill_queue(&greedy.account, 12 * MIB);
    assert_eq!(largest.len(), 1);
    assert_eq!(fill_queue(&connect(&budget, Some(2), false).account, 12 * MIB).len(), 1);
}

#[tokio::test(start_paused = true)]
async fn c34_largest_call_takes_the_first_place_that_smaller_ones_free() {
    for user in [Some(1), None] {
        let budget = Budget::new(256 * MIB);
        let clients = Vec::from_iter((0..40).map(|_| connect(&budget, user, false)));
        let mut calls =
            Vec::from_iter(clients[1..].iter().flat_map(|it| it.account.try_reserve(Purpose::LargeCall, MIB / 2)));
        let mut largest = Box::pin(clients[0].account.reserve(Purpose::LargeCall, CALL_BYTES_MAX));
        assert!(largest.as_mut().now_or_never().is_none());
        calls.pop();
        assert!(clients[1].account.try_reserve(Purpose::LargeCall, MIB / 2).is_err(), "a later call has passed it");
        assert!(largest.now_or_never().is_some_and(|place| place.is_ok()), "{user:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn c34_owners_take_turns_in_a_full_queue_and_a_canceled_call_leaves_nothing_behind() {
    let budget = Budget::new(256 * MIB);
    let [greedy, modest, others @ ..] = [1, 2, 3, 4, 5].map(|user| connect(&budget, Some(user), false));
    let _held = others.each_ref().map(|it| it.account.try_reserve(Purpose::LargeCall, 3 * MIB).unwrap());
    let mut place = connect(&budget, None, false).account.try_reserve(Purpose::LargeCall, 2 * MIB).unwrap();
    let mut calls =
        [&greedy, &greedy, &greedy, &modest].map(|it| Box::pin(it.account.reserve(Purpose::LargeCall, 2 * MIB)));
    assert!(calls.iter_mut().all(|call| call.now_or_never().is_none()));
    let [first, canceled, third, modests] = calls;
    drop(canceled);
    for next in [first, modests, third] {
        drop(place);
        place = next.now_or_never().expect("it is this call's turn").unwrap();
    }
    drop(place);
    assert_eq!(budget.bytes(), 9 * MIB);
}

#[tokio::test(start_paused = true)]
async fn c34_full_queue_disconnects_only_stalled_clients_however_light() {
    for is_stalled in [false, true] {
        let budget = Budget::new(256 * MIB);
        let clients = Vec::from_iter((0..200).map(|number| connect(&budget, Some(number % 3), is_stalled)));
        let _calls =
            Vec::from_iter(clients.iter().flat_map(|it| it.account.try_reserve(Purpose::LargeCall, 100 << 10)));
        let [first, second] = [4, 5].map(|user| connect(&budget, Some(user), false));
        let _last = fill_queue(&first.account, CALL_BYTES_MAX);
        assert!(matches!(second.account.reserve(Purpose::LargeCall, MIB).await, Err(Error::Busy { .. })));
        assert!(!first.is_cut_off());
        assert_eq!(clients.iter().any(|it| it.is_cut_off()), is_stalled);
    }
}
