//! Each member's recent rates, for the charts.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Instant,
};

use coracle::{client::pb, core::NodeId};
use serde_json::{Value as Json, json};

use crate::admin::{
    node_state,
    rates::{RateMeter, Rates},
};

/// Number of samples kept per member: five minutes' worth.
const SAMPLES_MAX: usize = 300;

#[derive(Default)]
pub(super) struct Samples(BTreeMap<NodeId, Series>);

#[derive(Default)]
struct Series {
    meter: RateMeter,
    /// Rates with their Unix times in milliseconds, starting with the oldest.
    rates: VecDeque<(u64, Rates)>,
}

impl Samples {
    /// Records a member's measurements. The first ones yield no sample, because a rate needs two.
    pub(super) fn add(&mut self, member: NodeId, measured: &pb::Measurements, at_ms: u64) {
        let Series { meter, rates } = self.0.entry(member).or_default();
        rates.extend(meter.add(measured, Instant::now()).map(|new| (at_ms, new)));
        rates.drain(..rates.len().saturating_sub(SAMPLES_MAX));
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
