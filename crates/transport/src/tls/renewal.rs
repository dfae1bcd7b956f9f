//! Reads certificates again when their files have changed.

use std::{
    fs,
    path::Path,
    time::{Duration, Instant, SystemTime},
};

use parking_lot::Mutex;

use super::{Tls, TlsFiles};

/// Minimum time between two checks of the files.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Files whose changes are noticed when a connection is opened or revalidated.
pub(super) struct Renewal {
    files: TlsFiles,
    state: Mutex<State>,
}

struct State {
    checked_at: Instant,
    /// State of the files when they were last read successfully.
    read: Stamps,
    /// State of the files when they were last unusable. The fault is logged once.
    unusable: Option<Stamps>,
    /// Content of the files, if they have changed since the beginning.
    latest: Option<Tls>,
}

/// Time of the last change and length of each file; `None` for a missing file.
type Stamps = [Option<(SystemTime, u64)>; 3];

impl Renewal {
    /// Records the state of the files. Call this before they are read, so that no later change is missed.
    pub(super) fn new(files: &TlsFiles) -> Renewal {
        let state = State { checked_at: Instant::now(), read: stamps(files), unusable: None, latest: None };
        Renewal { files: files.clone(), state: Mutex::new(state) }
    }

    /// Returns the content of the files, if they have changed since the beginning. Content that cannot be used is
    /// ignored.
    ///
    /// This waits for the file system, but reads little, and rarely.
    pub(super) fn latest(&self) -> Option<Tls> {
        // A panic leaves the last valid content.
        let mut state = self.state.lock();
        if state.checked_at.elapsed() >= CHECK_INTERVAL {
            state.checked_at = Instant::now();
            self.check(&mut state);
        }
        state.latest.clone()
    }

    fn check(&self, state: &mut State) {
        let found = stamps(&self.files);
        if found == state.read {
            return;
        }
        let file = self.files.certificate.display();
        // Files that are replaced one after the other do not belong together in between, so the next check tries again.
        match Tls::read(&self.files) {
            Ok(tls) => {
                tracing::info!(%file, "loaded new certificates");
                (state.read, state.unusable, state.latest) = (found, None, Some(tls));
            }
            Err(error) if state.unusable != Some(found) => {
                tracing::warn!(%error, "failed to reload certificates; keeping the previous ones");
                state.unusable = Some(found);
            }
            Err(_) => {}
        }
    }
}

fn stamps(files: &TlsFiles) -> Stamps {
    let stamp = |file: &Path| {
        let metadata = fs::metadata(file).ok()?;
        Some((metadata.modified().ok()?, metadata.len()))
    };
    [stamp(&files.ca), stamp(&files.certificate), stamp(&files.key)]
}
