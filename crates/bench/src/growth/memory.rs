//! Measures memory after many keys and many more puts, and whether it still grows.

use std::{fs, io, path::Path};

use super::{Plan, draw, mebibytes, print_line, shown};
use crate::{
    ENTRY_BYTES,
    cluster::{Failure, Filling, Kind, Progress, System, fill},
    plot::{Axis, Line, Plot, Scale},
};

/// Number of nodes.
const NODES: usize = 3;

/// Memory after a number of puts.
#[derive(Clone, Debug)]
struct MemorySample {
    puts: u64,
    /// Memory of each server, in bytes. The leader is the first.
    memory: Vec<u64>,
}

impl MemorySample {
    fn mean(&self) -> f64 {
        mean(&self.memory)
    }
}

/// Returns the mean of the servers' memory, in MiB.
fn mean(memory: &[u64]) -> f64 {
    mebibytes(memory.iter().sum()) / memory.len() as f64
}

/// Measures all systems, and prints a table.
pub(super) async fn measure(plan: &Plan, progress: &Progress) -> Result<(), Failure> {
    let Plan { keys, puts, .. } = plan;
    print_line(&format!(
        "\nMemory with {keys} keys of {ENTRY_BYTES} bytes, then after {puts} overwrites from 256 clients.\n"
    ))?;
    print_line(
        "| System | Memory per node after loading (MiB) | After the puts | Mean | Ratio to etcd | Excluding mapped files | Ratio to etcd | Growth in second half (1 is flat) | Disk per node (MiB) | Puts/s |\n|---|---|---|---|---|---|---|---|---|---|",
    )?;
    let mut lines: Vec<Line> = Vec::new();
    let mut outcomes: Vec<(&Kind, Outcome)> = Vec::new();
    // Measure Coracle last, so that its line can show the ratio to etcd.
    for kind in plan.kinds.iter().rev() {
        let outcome = watch(plan, kind, progress).await?;
        progress.clear()?;
        lines.push((kind.name(), outcome.seen.iter().map(|seen| (seen.puts as f64, seen.mean())).collect()));
        let peer = outcomes.iter().find(|(kind, _)| **kind == Kind::Etcd).map(|(_, outcome)| outcome);
        print_line(&outcome.render(kind, *keys, peer))?;
        outcomes.push((kind, outcome));
    }
    let axis = |label| Axis { label, scale: Scale::Linear };
    let (x, y) = (axis("Puts"), axis("Mean per node (MiB)"));
    let title = format!("Memory: unary puts over gRPC, {ENTRY_BYTES} bytes, 256 clients, {NODES} nodes");
    draw(&Plot { title, x, y, lines }, "memory")
}

/// Results of one system.
struct Outcome {
    seen: Vec<MemorySample>,
    /// Memory of each server at the end without mapped files, which the kernel can free at any time.
    own: Vec<u64>,
    disk: u64,
    per_second: f64,
}

impl Outcome {
    fn last_mean(&self) -> f64 {
        self.seen.last().map_or(f64::NAN, MemorySample::mean)
    }

    fn render(&self, kind: &Kind, keys: u64, peer: Option<&Outcome>) -> String {
        let after_keys = self.seen.iter().find(|seen| seen.puts >= keys);
        let memory = |seen: Option<&MemorySample>| seen.map(|seen| shown(&seen.memory)).unwrap_or_default();
        let growth = growth(&self.seen);
        let nodes = self.own.len() as f64;
        let part = |value: fn(&Outcome) -> f64| {
            peer.map_or_else(|| "-".to_owned(), |peer| format!("{:.2}", value(self) / value(peer)))
        };
        format!(
            "| {} | {} | {} | {:.0} | {} | {} | {} | {} | {:.0} | {:.0} |",
            kind.name(),
            memory(after_keys),
            memory(self.seen.last()),
            self.last_mean(),
            part(Outcome::last_mean),
            shown(&self.own),
            part(|outcome| mean(&outcome.own)),
            growth.map_or_else(|| "-".to_owned(), |growth| format!("{growth:.3}")),
            mebibytes(self.disk) / nodes,
            self.per_second,
        )
    }
}

async fn watch(plan: &Plan, kind: &Kind, progress: &Progress) -> Result<Outcome, Failure> {
    progress.show(&format!("starting {}", kind.name()))?;
    let system = System::start(kind, NODES, &plan.dir).await?;
    let leader = system.wait_until_ready().await?;
    let puts = plan.keys + plan.puts;
    let mut seen = Vec::new();
    let begun = std::time::Instant::now();
    let filling = Filling { keys: plan.keys, value_bytes: ENTRY_BYTES, puts };
    fill(&system, filling, |done| {
        let memory = system.memory(leader)?;
        progress.show(&format!("{}: {done} of {puts} puts, {} MiB", kind.name(), shown(&memory)))?;
        seen.push(MemorySample { puts: done, memory });
        Ok(())
    })
    .await?;
    let per_second = puts as f64 / begun.elapsed().as_secs_f64();
    seen.push(MemorySample { puts, memory: system.memory(leader)? });
    Ok(Outcome { seen, own: system.own_memory(leader)?, disk: size(system.dir())?, per_second })
}

/// Returns the memory in the last tenth of the puts as a multiple of that in the fifth tenth.
fn growth(seen: &[MemorySample]) -> Option<f64> {
    let puts = seen.last()?.puts as f64;
    let mean = |from: f64, to: f64| {
        let part = seen.iter().filter(|seen| (from..=to).contains(&(seen.puts as f64 / puts)));
        let means: Vec<f64> = part.map(MemorySample::mean).collect();
        (!means.is_empty()).then(|| means.iter().sum::<f64>() / means.len() as f64)
    };
    Some(mean(0.9, 1.0)? / mean(0.4, 0.5)?)
}

/// Returns the disk space of all files in a directory.
fn size(folder: &Path) -> io::Result<u64> {
    use std::os::unix::fs::MetadataExt;
    let mut sum = 0;
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        sum += match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => size(&entry.path())?,
            Ok(metadata) => metadata.blocks() * 512,
            // Ignore files that the store has just deleted.
            Err(_) => 0,
        };
    }
    Ok(sum)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seen(memory: impl Fn(u64) -> u64) -> Vec<MemorySample> {
        (1..=100).map(|puts| MemorySample { puts, memory: vec![memory(puts) << 20] }).collect()
    }

    #[test]
    fn growth_compares_the_last_tenth_with_the_fifth() {
        assert_eq!(growth(&seen(|_| 50)), Some(1.0));
        assert!(growth(&seen(|puts| puts)).unwrap() > 1.9);
        // Growth in the first half is ignored.
        assert_eq!(growth(&seen(|puts| if puts < 40 { puts } else { 50 })), Some(1.0));
        assert_eq!(growth(&[]), None);
    }

    #[test]
    fn row_shows_the_ratio_to_etcd() {
        let outcome =
            |mib| Outcome { seen: seen(|_| mib), own: vec![(mib - 10) << 20], disk: 7 << 20, per_second: 1000.0 };
        let kind = Kind::Coracle { storage: "file:DIR".to_owned() };
        let text = outcome(50).render(&kind, 10, Some(&outcome(200)));
        assert_eq!(text, "| coracle file:DIR | 50 | 50 | 50 | 0.25 | 40 | 0.21 | 1.000 | 7 | 1000 |");
    }
}
