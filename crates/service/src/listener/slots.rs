//! Limits the number of client connections. When a limit is reached, an idle connection is closed for others.

use std::{collections::VecDeque, time::Duration};

use tokio::{
    task::{AbortHandle, JoinHandle},
    time::Instant,
};

use super::Activity;

/// Maximum time for a client without requests in flight to confirm the end of its connection.
pub(crate) const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of connections that were closed for new ones, and wait until their clients have confirmed it. They do not count toward the limit.
pub(crate) const CLOSING_MAX: usize = 8;

/// Minimum number of new connections between two searches for ended ones.
const SWEEP_MIN: usize = 16;

/// Minimum size of unread answers for which a connection is closed. Smaller ones are not the reason for a lack of room.
const UNREAD_BYTES_MIN: usize = 64 << 10;
/// Time until the next search for unread answers if there were none. A search looks at all connections.
const SEARCH_INTERVAL: Duration = Duration::from_millis(100);
/// Time until the next search after a connection was closed. It returns its bytes within [`CONFIRMATION_TIMEOUT`], and an earlier search would close another one for the same bytes.
const SEARCH_INTERVAL_AFTER_END: Duration = CONFIRMATION_TIMEOUT.saturating_mul(2);

/// Open connections. They are closed when this is dropped.
pub(crate) struct ConnectionSlots {
    connections_max: usize,
    /// Connections with their tasks. Some may have ended.
    connections: Vec<(Activity, AbortHandle)>,
    /// Number of connections at which the ended ones are removed.
    sweep_at: usize,
    closing: VecDeque<AbortHandle>,
    /// Earliest time of the next search for unread answers.
    search_at: Option<Instant>,
}

impl ConnectionSlots {
    pub(crate) fn new(connections_max: usize) -> ConnectionSlots {
        let sweep_at = SWEEP_MIN.min(connections_max);
        let (connections, closing) = (Vec::new(), VecDeque::new());
        ConnectionSlots { connections_max, connections, sweep_at, closing, search_at: None }
    }

    /// Returns whether there is room for another connection. If the limit is reached, this closes the connection with the longest idle time, if that is at least `idle_time_min`.
    pub(crate) fn free_slot(&mut self, idle_time_min: Duration) -> bool {
        if self.connections.len() >= self.sweep_at {
            self.connections.retain(|(_, connection)| !connection.is_finished());
            // A look at thousands of idle connections for each new one would delay the requests of others.
            self.sweep_at = (2 * self.connections.len()).max(SWEEP_MIN).min(self.connections_max);
        }
        if self.connections.len() < self.connections_max {
            return true;
        }
        let idle = self.connections.iter().enumerate();
        let idle = idle.filter_map(|(at, (activity, _))| activity.idle_since().map(|since| (since, at)));
        match idle.min() {
            Some((since, at)) if since.elapsed() >= idle_time_min => {
                self.close(at);
                true
            }
            _ => false,
        }
    }

    /// Closes the connection with the most unread answers, if its client has read nothing for at least `idle_time_min`.
    pub(crate) fn free_bytes(&mut self, idle_time_min: Duration) {
        let now = Instant::now();
        if self.search_at.is_some_and(|search_at| now < search_at) {
            return;
        }
        self.search_at = Some(now + SEARCH_INTERVAL);
        let is_idle = |activity: &Activity| activity.idle_since().is_some_and(|since| since.elapsed() >= idle_time_min);
        let connections = self.connections.iter().enumerate().filter(|(_, (activity, _))| is_idle(activity));
        let largest = connections.map(|(at, (activity, _))| (activity.bytes(), at)).max();
        if let Some((UNREAD_BYTES_MIN.., at)) = largest {
            tracing::debug!("closing a client's connection: it does not read its answers, and others need the room");
            self.search_at = Some(now + SEARCH_INTERVAL_AFTER_END);
            self.close(at);
        }
    }

    fn close(&mut self, at: usize) {
        let (activity, connection) = self.connections.swap_remove(at);
        activity.close();
        self.closing.retain(|connection| !connection.is_finished());
        if self.closing.len() >= CLOSING_MAX
            && let Some(oldest) = self.closing.pop_front()
        {
            oldest.abort();
        }
        self.closing.push_back(connection);
    }

    /// Adds a connection, with the task that serves it.
    pub(crate) fn occupy(&mut self, activity: Activity, serving: &JoinHandle<()>) {
        self.connections.push((activity, serving.abort_handle()));
    }
}

impl Drop for ConnectionSlots {
    fn drop(&mut self) {
        let open = self.connections.iter().map(|(_, connection)| connection);
        open.chain(&self.closing).for_each(AbortHandle::abort);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    /// Returns a connection that lasts until its activity ends.
    fn serve(activity: &Activity) -> JoinHandle<()> {
        let activity = activity.clone();
        tokio::spawn(async move { activity.closing().await })
    }

    #[tokio::test]
    async fn ended_connections_are_removed_many_at_a_time() {
        let (mut slots, activity) = (ConnectionSlots::new(1000), Activity::new());
        let (open, mut sweeps) = (100, 0);
        for _ in 0..open {
            assert!(slots.free_slot(Duration::ZERO));
            slots.occupy(activity.clone(), &serve(&activity));
        }
        for _ in 0..2000 {
            let ended = tokio::spawn(async {});
            while !ended.is_finished() {
                tokio::task::yield_now().await;
            }
            let before = slots.connections.len();
            assert!(slots.free_slot(Duration::ZERO));
            sweeps += usize::from(slots.connections.len() < before);
            slots.occupy(activity.clone(), &ended);
            assert!(slots.connections.len() <= 2 * open);
        }
        assert!((1..=2000 / open).contains(&sweeps), "{sweeps} searches for ended connections");
    }

    #[tokio::test]
    async fn only_a_client_that_does_not_read_its_answers_gives_way_to_requests() {
        let mut slots = ConnectionSlots::new(4);
        let [busy, small, large, larger] = [(); 4].map(|()| Activity::new());
        let sizes = [usize::MAX >> 1, 1000, 100_000, 200_000];
        let mut requests = Vec::new();
        for (activity, bytes) in [&busy, &small, &large, &larger].into_iter().zip(sizes) {
            let request = activity.begin_request();
            activity.add_bytes(bytes);
            requests.push(request);
            slots.occupy(activity.clone(), &serve(activity));
        }
        requests[1..].iter().for_each(|request| request.set_answered(true));
        slots.free_bytes(Duration::ZERO);
        // The closed connection has not returned its bytes yet, so that this closes no other one.
        slots.free_bytes(Duration::ZERO);
        let is_closed = |activity: &Activity| activity.closing().now_or_never().is_some();
        assert_eq!([&busy, &small, &large, &larger].map(is_closed), [false, false, false, true]);
    }

    #[tokio::test]
    async fn only_the_longest_idle_connection_is_closed_for_a_new_one() {
        let mut slots = ConnectionSlots::new(3);
        let [busy, first, second] = [(); 3].map(|()| Activity::new());
        let _request = busy.begin_request();
        let tasks = [&busy, &first, &second].map(|activity| {
            assert!(slots.free_slot(Duration::ZERO));
            let activity = activity.clone();
            let task = tokio::spawn({
                let activity = activity.clone();
                async move { activity.closing().await }
            });
            slots.occupy(activity, &task);
            task
        });
        assert!(!slots.free_slot(Duration::from_secs(60)), "no connection was idle for this long");
        let [busy, first, second] = tasks;
        assert!(slots.free_slot(Duration::ZERO));
        first.await.unwrap();
        assert!(!busy.is_finished() && !second.is_finished());
        drop(slots);
        assert!(busy.await.unwrap_err().is_cancelled() && second.await.unwrap_err().is_cancelled());
    }
}
