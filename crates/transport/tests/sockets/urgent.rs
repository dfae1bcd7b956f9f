//! The second connection, on which heartbeats and votes overtake large frames.

use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    sync::watch,
    task::JoinSet,
};

use super::*;

/// Relays connections to a process. The first one carries nothing while `is_jammed` is true.
struct Relay {
    address: Address,
    is_jammed: watch::Sender<bool>,
    accepted: watch::Receiver<usize>,
    _task: JoinSet<()>,
}

impl Relay {
    async fn to(process: &Process) -> Relay {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = process.address.with_port(listener.local_addr().unwrap().port());
        let port: u16 = process.address.to_string().split('/').nth(4).unwrap().parse().unwrap();
        let ((is_jammed, jam), (count, accepted)) = (watch::channel(false), watch::channel(0));
        let mut task = JoinSet::new();
        task.spawn(async move {
            let mut connections = JoinSet::new();
            for number in 1.. {
                let (mut near, mut jam) = (listener.accept().await.unwrap().0, jam.clone());
                let mut far = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
                count.send_replace(number);
                connections.spawn(async move {
                    let mut copy = std::pin::pin!(copy_bidirectional(&mut near, &mut far));
                    loop {
                        let is_open = number > 1 || !*jam.borrow_and_update();
                        tokio::select! {
                            biased;
                            changed = jam.changed() => changed.unwrap(),
                            _ = &mut copy, if is_open => return,
                        }
                    }
                });
            }
        });
        Relay { address, is_jammed, accepted, _task: task }
    }
}

fn send_urgent(from: &Process, round: u64) {
    let body = Body::HeartbeatResponse { round, promise: 0 };
    let message = Message { from: from.host.node, to: NodeId(2), term: Term(1), body };
    assert_eq!(from.transport.send_urgent(Frame { group: GROUP, message }), Sent::Queued);
}

#[tokio::test]
async fn urgent_frames_overtake_a_jammed_connection_without_displacing_it() {
    let (a, b) = pair().await;
    let relay = Relay::to(&b).await;
    a.add_peer_at(&b, vec![relay.address.clone()]);
    a.reaches(&b).await;
    relay.is_jammed.send_replace(true);
    assert_eq!(a.send(2, 1), Sent::Queued);
    until("an urgent frame arrives", || {
        send_urgent(&a, 2);
        b.rounds().contains(&2)
    })
    .await;
    assert!(!b.rounds().contains(&1));
    relay.is_jammed.send_replace(false);
    until("the earlier frame arrives", || b.rounds().contains(&1)).await;
    assert_eq!((a.lost(), *relay.accepted.borrow()), (0, 2));
}

#[tokio::test]
async fn urgent_frames_keep_the_first_connection_open() {
    let options = || Options { idle_timeout: Duration::from_secs(2), ..options() };
    let (a, b) = (Process::start_at(1, 1, PLAIN, options()).await, Process::start_at(2, 2, PLAIN, options()).await);
    let relay = Relay::to(&b).await;
    a.add_peer_at(&b, vec![relay.address.clone()]);
    let began = tokio::time::Instant::now();
    until("the idle timeout has passed", || {
        send_urgent(&a, 2);
        began.elapsed() > options().idle_timeout * 3 / 2
    })
    .await;
    assert_eq!(a.send(2, 1), Sent::Queued);
    until("the frame arrives", || b.rounds().contains(&1)).await;
    assert_eq!(*relay.accepted.borrow(), 2);
}
