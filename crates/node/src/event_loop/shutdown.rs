//! The steps of a clean shutdown.

use std::time::Duration;

use coracle_core::Time;
use coracle_replica::Input;

use crate::{event_loop::EventLoop, inbox::Control};

/// Time that a shutdown gives the archive, before the leadership transfer and after it (C40).
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Shutdown {
    #[default]
    NotBegun,
    /// The archive gets the log, which the next leader may not have.
    Uploading,
    /// The transfer and the requests in flight may finish until this time.
    Draining(Time),
    /// The archive gets the writes that were acknowledged meanwhile, because all members may be stopping.
    UploadingRest,
    Done,
}

impl EventLoop {
    /// Takes the next step if the current one is over, and returns whether it has.
    pub(super) fn advance_shutdown(&mut self, now: Time) -> bool {
        self.shutdown = match self.shutdown {
            _ if self.awaits_upload => return false,
            Shutdown::NotBegun => self.begin_upload(now, Shutdown::Uploading),
            Shutdown::Uploading => {
                // A leader transfers its leadership, so that writes continue elsewhere at once (C14).
                self.replica.handle(now, Input::Transfer { to: None });
                self.replica.save_time(now);
                Shutdown::Draining(now.plus(self.shutdown_grace))
            }
            Shutdown::Draining(until) => {
                let is_busy = self.replica.raft().is_transferring() || self.replica.is_saving_time();
                if (is_busy || self.has_requests()) && now < until {
                    return false;
                }
                self.begin_upload(now, Shutdown::UploadingRest)
            }
            Shutdown::UploadingRest | Shutdown::Done => Shutdown::Done,
        };
        true
    }

    /// Starts the upload for `step`, and returns that. Without an archive, a last step is skipped.
    fn begin_upload(&mut self, now: Time, step: Shutdown) -> Shutdown {
        let is_last = step == Shutdown::UploadingRest;
        self.publish(now);
        let Some(upload) = self.state.archive.upload_rest(UPLOAD_TIMEOUT) else {
            return if is_last { Shutdown::Done } else { step };
        };
        self.awaits_upload = true;
        let inbox = self.inbox.clone();
        tokio::spawn(async move {
            if !upload.await && is_last {
                tracing::warn!("stopping although the archive lacks the last writes; the next leader uploads them");
            }
            inbox.push_control(Control::Uploaded);
        });
        step
    }

    pub(super) fn shutdown_deadline(&self) -> Option<Time> {
        if let Shutdown::Draining(until) = self.shutdown { Some(until) } else { None }
    }
}
