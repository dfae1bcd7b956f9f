//! Progress bars, which are shown only on a terminal.

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

/// Returns a progress bar with this template. Without a length, it shows the progress alone.
pub fn bar(template: &str) -> ProgressBar {
    let bar = ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr());
    if let Ok(style) = ProgressStyle::with_template(template) {
        bar.set_style(style);
    }
    bar
}

/// Returns a progress bar for a file of this size, if it is known.
pub fn of_file(bytes: Option<u64>) -> ProgressBar {
    let Some(bytes) = bytes else { return bar("{spinner} {bytes}, {bytes_per_sec}") };
    let bar = bar("{bar:30} {bytes}/{total_bytes}, {eta} left");
    bar.set_length(bytes);
    bar
}
