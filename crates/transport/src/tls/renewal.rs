//! Reloads certificates when their files change.

use std::{
    fs,
    path::Path,
    time::{Duration, Instant, SystemTime},
};

use parking_lot::Mutex;

use super::{Tls, TlsFiles};

/// Minimum interval between file checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Files whose changes are noticed when a connection is opened or revalidated.
pub(super) struct Renewal {
    files: TlsFiles,
    state: Mutex<State>,
}

struct State {
    checked_at: Instant,
    /// File stamps at the last successful load.
    read: Stamps,
    /// File stamps at the last failed load, so that the error is logged only once.
    unusable: Option<Stamps>,
    /// The reloaded certificates, if the files have changed since startup.
    latest: Option<Tls>,
}

/// Each file's modification time and length, or `None` if it is missing.
type Stamps = [Option<(SystemTime, u64)>; 3];

impl Renewal {
    /// Records the file stamps. Call this before reading the files, so that no later change is missed.
    pub(super) fn new(files: &TlsFiles) -> Renewal {
        let state = State { checked_at: Instant::now(), read: stamps(files), unusable: None, latest: None };
        Renewal { files: files.clone(), state: Mutex::new(state) }
    }

    /// Returns the reloaded certificates, if the files have changed since startup. Invalid files are ignored.
    ///
    /// This blocks on the file system, but reads little, and rarely.
    pub(super) fn latest(&self) -> Option<Tls> {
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
        // Files that are replaced one at a time do not match in between, so the next check retries.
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
