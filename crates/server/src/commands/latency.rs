//! Request latencies for `coracle bench` and `coracle demo`.

use std::time::Instant;

use hdrhistogram::Histogram;

use crate::common::exit::{Code, Failure, Outcome};

/// Maximum latency that is recorded: ten minutes.
const MICROS_MAX: u64 = 600_000_000;

/// Creates a histogram of latencies in microseconds. All of them have the same bounds, so that they can be added.
pub(crate) fn histogram() -> Outcome<Histogram<u64>> {
    Histogram::new_with_bounds(1, MICROS_MAX, 3)
        .map_err(|error| Failure::new(Code::Internal, format!("could not create a histogram: {error}")))
}

/// Records a request that began at `start` and ends now.
pub(crate) fn record(latencies: &mut Histogram<u64>, start: Instant) {
    let micros = u64::try_from(start.elapsed().as_micros()).unwrap_or(MICROS_MAX);
    latencies.saturating_record(micros.max(1));
}
