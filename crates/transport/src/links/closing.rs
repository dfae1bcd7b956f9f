//! Shutdown signalling for a transport's tasks.

use tokio::sync::{mpsc, watch};

/// A shutdown signal. Each transport task holds one while it runs.
#[derive(Clone, Debug)]
pub struct Closing {
    signal: watch::Receiver<bool>,
    _alive: mpsc::Sender<()>,
}

impl Closing {
    /// Tasks must exit when `signal` becomes true or its sender is dropped. The receiver for `alive` closes once the
    /// last task has exited.
    pub fn new(signal: watch::Receiver<bool>, alive: mpsc::Sender<()>) -> Closing {
        Closing { signal, _alive: alive }
    }

    /// Waits until the transport is shut down or dropped.
    pub async fn closed(&mut self) {
        // An error means that the transport was dropped.
        let _ = self.signal.wait_for(|closing| *closing).await;
    }
}
