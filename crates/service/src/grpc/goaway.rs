//! Closes connections gracefully with a GOAWAY frame, so that clients move to other connections without losing
//! requests.

use std::{pin::pin, time::Duration};

use coracle_listener::internal::wake_gate::gated;
use hyper_util::server::graceful::GracefulConnection;
use tokio::time;

use super::quota::Activity;

/// Serves a connection until it closes. Shuts it down after [`Activity::close`], or when `stop` completes. Requests in
/// flight finish first.
///
/// After [`Activity::close`], a client without requests has `confirmation_time_max` to acknowledge the shutdown. After
/// `stop`, the caller applies the timeout.
pub(super) async fn serve<C: GracefulConnection>(
    connection: C,
    activity: &Activity,
    stop: impl Future<Output = ()>,
    confirmation_time_max: Duration,
) -> Result<(), C::Error> {
    let mut connection = pin!(connection);
    tokio::select! {
        biased;
        ended = &mut connection => return ended,
        () = gated(activity.closing()) => {}
        () = gated(stop) => {
            activity.close();
            connection.as_mut().graceful_shutdown();
            return connection.await;
        }
    }
    connection.as_mut().graceful_shutdown();
    loop {
        if let Ok(ended) = time::timeout(confirmation_time_max, &mut connection).await {
            return ended;
        }
        if activity.idle_since().is_some_and(|since| since.elapsed() >= confirmation_time_max) {
            return Ok(());
        }
    }
}
