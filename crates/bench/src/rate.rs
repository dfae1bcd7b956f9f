//! Operations at a constant rate, which does not fall while the system is slow.

use std::time::{Duration, Instant};

use tokio::time;

/// A completed operation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Operation {
    /// Time at which the operation was sent. If the client was still waiting for the previous one, the time at which it
    /// was due.
    pub(crate) begun: Instant,
    pub(crate) ended: Instant,
}

/// Times at which a client sends its operations.
#[derive(Debug)]
pub(crate) struct Schedule {
    /// Time of the next operation.
    due: Instant,
    interval: Duration,
    end: Instant,
}

impl Schedule {
    /// Returns the schedules of clients that share a rate per second, at equal distances.
    pub(crate) fn share(rate: u32, clients: u32, duration: Duration) -> impl Iterator<Item = Schedule> {
        let (start, interval) = (Instant::now(), Duration::from_secs(1) * clients / rate);
        (0..clients).map(move |client| {
            let due = start + interval * client / clients;
            Schedule { due, interval, end: due + duration }
        })
    }

    /// Waits until the next operation is due. Returns its beginning, or `None` at the end.
    pub(crate) async fn next(&mut self) -> Option<Instant> {
        let (now, due) = (Instant::now(), self.due);
        if due >= self.end || now >= self.end {
            return None;
        }
        self.due += self.interval;
        if now < due {
            time::sleep_until(due.into()).await;
            return Some(Instant::now());
        }
        // Without this, a stall would delay the following operations, and they would not count as slow.
        Some(due)
    }
}

/// Latencies of some operations, in milliseconds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Latencies {
    pub(crate) p50: f64,
    pub(crate) p99: f64,
    pub(crate) max: f64,
}

impl Latencies {
    /// Returns `None` if there are no operations.
    pub(crate) fn new(operations: &[Operation]) -> Option<Latencies> {
        let mut all: Vec<f64> = operations.iter().map(|it| milliseconds(it.ended - it.begun)).collect();
        all.sort_by(f64::total_cmp);
        let quantile = |percent: usize| all[(all.len() * percent).div_ceil(100) - 1];
        let max = *all.last()?;
        Some(Latencies { p50: quantile(50), p99: quantile(99), max })
    }

    pub(crate) fn render(self) -> String {
        format!("{:.2}, {:.2}, {:.0}", self.p50, self.p99, self.max)
    }
}

fn milliseconds(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn late_operation_counts_from_the_time_at_which_it_was_due() {
        let mut schedules: Vec<Schedule> = Schedule::share(1000, 2, Duration::from_secs(3600)).collect();
        let [first, second] = &mut schedules[..] else { panic!("there are two clients") };
        assert_eq!(second.due - first.due, Duration::from_millis(1));
        let start = first.due;
        assert_eq!(first.next().await, Some(start));
        let begun = first.next().await.unwrap();
        assert!(begun >= start + Duration::from_millis(2));
        first.due = start;
        assert_eq!(first.next().await, Some(start));
        first.end = start;
        assert_eq!(first.next().await, None);
    }

    #[test]
    fn latencies_are_quantiles() {
        let begun = Instant::now();
        let operation = |ms| Operation { begun, ended: begun + Duration::from_millis(ms) };
        let operations: Vec<Operation> = (1..=200).rev().map(operation).collect();
        let latencies = Latencies::new(&operations).unwrap();
        assert_eq!(latencies.render(), "100.00, 198.00, 200");
        assert!(Latencies::new(&[]).is_none());
    }
}
