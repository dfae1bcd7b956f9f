//! Measures the operations of clients, and the resources that the servers use for them.

use std::{
    cell::{Cell, RefCell},
    time::{Duration, Instant},
};

use cpu_time::ProcessTime;
use hdrhistogram::Histogram;
use tokio::{task::JoinSet, time};

use super::{Failure, system::System, usage::Usage};

/// Maximum latency that the histogram records. Longer ones count as this one.
const LATENCY_NANOS_MAX: u64 = 100_000_000_000;

/// Maximum time by which a measurement is extended until its first operation completes.
const EXTENSION_MAX: Duration = Duration::from_secs(5);

/// Duration of a run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timing {
    /// Time before the measurement starts.
    pub(crate) warm_up: Duration,
    pub(crate) window: Duration,
}

/// Result of one run.
#[derive(Clone, Debug)]
pub(crate) struct Sample {
    pub(crate) per_second: f64,
    /// Median latency, in seconds.
    pub(crate) p50: f64,
    /// 99th percentile of the latency, in seconds.
    pub(crate) p99: f64,
    /// CPU time of the servers for each operation, in seconds.
    pub(crate) cpu: f64,
    pub(crate) switches: f64,
    pub(crate) writes: f64,
    /// Number of disk flushes for each operation. It includes those of other processes.
    pub(crate) flushes: Option<f64>,
    /// CPU time of the clients for each operation, in seconds.
    pub(crate) client_cpu: f64,
    /// Memory of each server at the end, in bytes. The leader is the first.
    pub(crate) memory: Vec<u64>,
}

/// Records the latencies of a run. All its tasks share the recorder, on one thread.
pub(crate) struct Recorder {
    is_measuring: Cell<bool>,
    is_over: Cell<bool>,
    /// Latencies of the measured operations, in nanoseconds.
    latencies: RefCell<Histogram<u64>>,
}

impl Recorder {
    pub(crate) fn new() -> Result<Recorder, Failure> {
        let latencies = RefCell::new(Histogram::new_with_max(LATENCY_NANOS_MAX, 3)?);
        Ok(Recorder { is_measuring: Cell::new(false), is_over: Cell::new(false), latencies })
    }

    /// Returns whether the tasks have to end.
    pub(crate) fn is_over(&self) -> bool {
        self.is_over.get()
    }

    /// Records operations that began at the same time and end now.
    pub(crate) fn record(&self, begun: Instant, operations: usize) {
        if self.is_measuring.get() {
            let nanos = begun.elapsed().as_nanos().try_into().unwrap_or(LATENCY_NANOS_MAX);
            self.latencies.borrow_mut().saturating_record_n(nanos, operations as u64);
        }
    }
}

/// Measures running tasks for one window, after the warm-up.
pub(crate) async fn measure(
    system: &System,
    leader: usize,
    mut tasks: JoinSet<Result<(), Failure>>,
    recorder: &Recorder,
    timing: Timing,
) -> Result<Sample, Failure> {
    time::sleep(timing.warm_up).await;
    let meter = Meter::start(system)?;
    recorder.is_measuring.set(true);
    time::sleep(timing.window).await;
    // A short window can end before a slow server has completed an operation.
    let deadline = Instant::now() + EXTENSION_MAX;
    while recorder.latencies.borrow().is_empty() && Instant::now() < deadline {
        time::sleep(Duration::from_millis(1)).await;
    }
    recorder.is_measuring.set(false);
    let metered = meter.read(system)?;
    recorder.is_over.set(true);
    while let Some(ended) = tasks.join_next().await {
        ended??;
    }
    metered.sample(&recorder.latencies.borrow(), system.memory(leader)?)
}

/// Waits until the servers are idle after a load, and returns the CPU time that they used meanwhile, for example to
/// finish a flush.
pub(crate) async fn deferred_cpu(system: &System) -> Result<Duration, Failure> {
    const STEP: Duration = Duration::from_millis(200);
    const STEPS_MAX: usize = 150;
    let (mut deferred, mut before) = (Duration::ZERO, system.usage()?);
    for _ in 0..STEPS_MAX {
        time::sleep(STEP).await;
        let now = system.usage()?;
        let used = now.since(std::mem::replace(&mut before, now)).cpu;
        if used <= STEP / 5 {
            break;
        }
        deferred += used;
    }
    Ok(deferred)
}

/// Counters at the start of a measurement.
struct Meter {
    begun: Instant,
    usage: Usage,
    client_cpu: ProcessTime,
    flushes: Option<u64>,
}

/// Resources that were used during a measurement.
struct Metered {
    took: Duration,
    usage: Usage,
    client_cpu: Duration,
    flushes: Option<u64>,
}

impl Meter {
    fn start(system: &System) -> Result<Meter, Failure> {
        let (flushes, client_cpu) = (system.flushes(), ProcessTime::now());
        Ok(Meter { usage: system.usage()?, client_cpu, flushes, begun: Instant::now() })
    }

    fn read(self, system: &System) -> Result<Metered, Failure> {
        let took = self.begun.elapsed();
        let usage = system.usage()?.since(self.usage);
        let flushes = self.flushes.zip(system.flushes()).map(|(before, after)| after - before);
        Ok(Metered { took, usage, client_cpu: self.client_cpu.elapsed(), flushes })
    }
}

impl Metered {
    fn sample(&self, latencies: &Histogram<u64>, memory: Vec<u64>) -> Result<Sample, Failure> {
        let operations = latencies.len() as f64;
        if operations == 0.0 {
            return Err("no operation was completed during the measurement".into());
        }
        let quantile = |of| latencies.value_at_quantile(of) as f64 / 1e9;
        Ok(Sample {
            per_second: operations / self.took.as_secs_f64(),
            p50: quantile(0.5),
            p99: quantile(0.99),
            cpu: self.usage.cpu.as_secs_f64() / operations,
            switches: self.usage.switches as f64 / operations,
            writes: self.usage.writes as f64 / operations,
            flushes: self.flushes.map(|flushes| flushes as f64 / operations),
            client_cpu: self.client_cpu.as_secs_f64() / operations,
            memory,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_are_per_operation() {
        let usage = Usage { cpu: Duration::from_millis(300), switches: 20, writes: 10 };
        let took = Duration::from_secs(2);
        let metered = Metered { took, usage, client_cpu: Duration::from_millis(100), flushes: Some(5) };
        let mut latencies = Histogram::new_with_max(LATENCY_NANOS_MAX, 3).unwrap();
        latencies.record_n(1_000_000, 10).unwrap();
        let sample = metered.sample(&latencies, vec![1]).unwrap();
        assert_eq!((sample.per_second, sample.cpu, sample.switches), (5.0, 0.03, 2.0));
        assert_eq!((sample.writes, sample.flushes, sample.client_cpu), (1.0, Some(0.5), 0.01));
        assert!((sample.p50 - 0.001).abs() < 0.000_01, "{sample:?}");
        latencies.clear();
        assert!(metered.sample(&latencies, vec![]).is_err());
    }
}
