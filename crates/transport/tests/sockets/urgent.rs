//! The second connection, on which heartbeats and votes overtake large frames.

use coracle_test_kit::proxy::Proxy;

use super::*;

/// Makes `from` reach `to` through a proxy.
fn connect_through_proxy(from: &Process, to: &Process) -> Proxy {
    let port: u16 = to.address.to_string().split('/').nth(4).unwrap().parse().unwrap();
    let proxy = Proxy::to(port).unwrap();
    from.add_peer_at(to, vec![to.address.with_port(proxy.port())]);
    proxy
}

fn send_urgent(from: &Process, round: u64) {
    let body = Body::HeartbeatResponse { round, promise: 0 };
    let message = Message { from: from.host.node, to: NodeId(2), term: Term(1), body };
    assert_eq!(from.transport.send_urgent(Frame { group: GROUP, message }), Sent::Queued);
}

#[tokio::test]
async fn urgent_frames_overtake_a_jammed_connection_without_displacing_it() {
    let (a, b) = pair().await;
    let proxy = connect_through_proxy(&a, &b);
    a.reaches(&b).await;
    proxy.hold(|packet| packet.connection.number == 0);
    assert_eq!(a.send(2, 1), Sent::Queued);
    until("an urgent frame arrives", || {
        send_urgent(&a, 2);
        b.rounds().contains(&2)
    })
    .await;
    assert!(!b.rounds().contains(&1));
    proxy.release();
    until("the earlier frame arrives", || b.rounds().contains(&1)).await;
    assert_eq!((a.lost(), proxy.accepted()), (0, 2));
}

#[tokio::test]
async fn urgent_frames_keep_the_first_connection_open() {
    let options = || Options { idle_timeout: Duration::from_secs(2), ..options() };
    let (a, b) = (Process::start_at(1, 1, PLAIN, options()).await, Process::start_at(2, 2, PLAIN, options()).await);
    let proxy = connect_through_proxy(&a, &b);
    let began = tokio::time::Instant::now();
    until("the idle timeout has passed", || {
        send_urgent(&a, 2);
        began.elapsed() > options().idle_timeout * 3 / 2
    })
    .await;
    assert_eq!(a.send(2, 1), Sent::Queued);
    until("the frame arrives", || b.rounds().contains(&1)).await;
    assert_eq!(proxy.accepted(), 2);
}
