//! Each member's recent rates, for the charts.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::RangeInclusive,
    time::{Duration, Instant},
};

use coracle::{client::pb, core::NodeId};
use serde_json::{Value as Json, json};

use crate::admin::{node_state, rates::Rates};

/// Number of samples kept per member: five minutes' worth.
const SAMPLES_MAX: usize = 300;
/// The time that one sample may cover. A shorter one would be noisy, and a longer one would average over an outage.
const SPAN: RangeInclusive<Duration> = Duration::from_millis(500)..=Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Samples(BTreeMap<NodeId, Series>);

#[derive(Default)]
struct Series {
    last: Option<(Instant, pb::Measurements)>,
    /// Rates with their Unix times in milliseconds, starting with the oldest.
    rates: VecDeque<(u64, Rates)>,
}

impl Samples {
    /// Records a member's measurements. The first ones yield no sample, because a rate needs two.
    pub(super) fn add(&mut self, member: NodeId, measured: &pb::Measurements, now: Instant, at_ms: u64) {
        let Series { last, rates } = self.0.entry(member).or_default();
        if let Some((since, before)) = last {
            let span = now.saturating_duration_since(*since);
            if span < *SPAN.start() {
                return;
            }
            rates.extend(SPAN.contains(&span).then(|| (at_ms, Rates::between(before, measured, span))));
        }
        *last = Some((now, measured.clone()));
        rates.drain(..rates.len().saturating_sub(SAMPLES_MAX));
    }

    /// Returns whether a member was measured, but not recently.
    pub(super) fn is_silent(&self, member: NodeId) -> bool {
        self.0.get(&member).and_then(|series| series.last.as_ref()).is_some_and(|(at, _)| at.elapsed() > *SPAN.end())
    }

    /// Drops the samples of all other nodes.
    pub(super) fn retain(&mut self, is_wanted: impl Fn(NodeId) -> bool) {
        self.0.retain(|id, _| is_wanted(*id));
    }

    /// Returns a member's latest rates, which are 0 before its first sample.
    pub(super) fn latest(&self, member: NodeId) -> Rates {
        self.0.get(&member).and_then(|series| series.rates.back()).map(|(_, rates)| *rates).unwrap_or_default()
    }

    /// Returns up to `count` of each member's latest samples, by its ID.
    pub(super) fn json(&self, count: usize) -> Json {
        let latest = |Series { rates, .. }: &Series| -> Json {
            let latest = rates.range(rates.len().saturating_sub(count)..);
            latest.map(|(at, rates)| json!([at, node_state::rates(rates)])).collect()
        };
        self.0.iter().map(|(id, series)| (id.to_string(), latest(series))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sample_neither_repeats_a_rate_nor_spans_an_outage() {
        let mut samples = Samples::default();
        let start = Instant::now();
        for (millis, commit_index) in [(0, 100), (1000, 200), (1900, 200), (2000, 900), (60_000, 5000), (61_000, 5050)]
        {
            let status = Some(pb::StatusResponse { commit_index, ..Default::default() });
            let measured = pb::Measurements { status, ..Default::default() };
            samples.add(NodeId(1), &measured, start + Duration::from_millis(millis), millis);
        }
        let rates = Vec::from_iter(samples.0[&NodeId(1)].rates.iter().map(|(at, rates)| (*at, rates.entries)));
        assert_eq!(rates, [(1000, 100.0), (1900, 0.0), (61_000, 50.0)]);
    }
}
