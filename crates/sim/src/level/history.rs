//! Random requests that use the MVCC history, and reads of past revisions, counts and events on each replica.

use std::collections::BTreeMap;

use coracle_core::Rng;
use coracle_level::{
    Condition, Error, KeyRange, LeaseId, Revision, Step, Transaction,
    history::{EventPage, EventQuery, HistoryCommand, Operand, Position, RangePage, RangeQuery, Relation, SortBy},
    machine::wire::{decode_found, encode_lookup},
    store::{ReadRequest, WriteRequest},
};
use coracle_storage::StateMachine;

use super::{
    STRAY_KEY,
    model::{Model, compare},
    updates,
};
use crate::Bug;

/// Probability that a replica is read after it has applied entries.
const READS: f64 = 0.05;

/// The source of these requests. It has its own random numbers, so that recorded schedules do not depend on it.
pub(super) struct History {
    rng: Rng,
    bug: Option<Bug>,
}

/// A read of one replica.
pub(super) enum Probe {
    Range(RangeQuery),
    Events(EventQuery),
}

impl History {
    pub(super) fn new(rng: Rng, bug: Option<Bug>) -> History {
        History { rng, bug }
    }

    /// Replaces or extends some updates, once the cluster supports that.
    pub(super) fn vary(&mut self, model: &Model, update: WriteRequest) -> WriteRequest {
        if !model.supports_history() {
            return update;
        }
        let rng = &mut self.rng;
        let span = model.span(model.newest());
        match (rng.below(100), update) {
            (0..15, _) if span.is_none() => WriteRequest::History(HistoryCommand::Enable(Model::RETENTION)),
            (0, _) => WriteRequest::History(HistoryCommand::Disable),
            (1..10, _) => WriteRequest::History(HistoryCommand::Compact(revision(model, model.newest(), rng))),
            (10..50, WriteRequest::Grant(ttl)) => WriteRequest::GrantWithId(LeaseId((1 << 40) + rng.below(3)), ttl),
            (10..50, WriteRequest::Transaction(Transaction { conditions, then, otherwise })) => {
                let read = Step::Range(Box::new(query(model, model.newest(), updates::range(rng), rng)));
                let nested =
                    Transaction { conditions: vec![comparison(model, rng)], then, otherwise: otherwise.clone() };
                WriteRequest::Transaction(Transaction {
                    conditions,
                    then: nested.into_steps().chain([read]).collect(),
                    otherwise,
                })
            }
            (_, update) => update,
        }
    }

    /// Sometimes returns a read for a replica that has applied the log up to `applied`.
    pub(super) fn draw(&mut self, model: &Model, applied: u64) -> Option<Probe> {
        let rng = &mut self.rng;
        model.span(applied).filter(|_| rng.chance(READS))?;
        let range = if rng.chance(0.3) { KeyRange::all() } else { updates::range(rng) };
        Some(if rng.chance(0.5) {
            Probe::Range(query(model, applied, range, rng))
        } else {
            let from = Position::before(revision(model, applied, rng));
            Probe::Events(EventQuery { range, from, values: true, previous: true })
        })
    }

    /// Reads a replica, and describes how its answer differs from the model's.
    pub(super) fn check(
        &self,
        model: &Model,
        machine: &mut dyn StateMachine,
        probe: &Probe,
    ) -> coracle_storage::Result<Result<(), String>> {
        let applied = machine.applied().applied.0;
        let (floor, latest) = model.span(applied).unwrap_or_default();
        let mut ask = |request| {
            machine.query(&encode_lookup(None, &request)).map(|answer| decode_found(&answer).map(|found| found.value))
        };
        let compared = match probe {
            Probe::Range(query) => {
                let mut found = ask(ReadRequest::Range(Box::new(query.clone())))?.and_then(RangePage::try_from);
                if let (Ok(page), Some(Bug::CountIgnoresRevision)) = (&mut found, self.bug) {
                    let newest = ask(ReadRequest::Range(Box::new(RangeQuery { revision: None, ..query.clone() })))?;
                    page.count = newest.and_then(RangePage::try_from).map_or(0, |newest| newest.count);
                }
                let expected = model.range(applied, &BTreeMap::new(), query);
                let compared = compare(&expected.map(|page| RangePage { latest: Revision(latest), ..page }), &found);
                // A read of all keys includes the one with which a replica has diverged on purpose.
                if compared.is_err() && query.range.contains(STRAY_KEY) {
                    let stray = RangeQuery { limit: 1, ..RangeQuery::new(KeyRange::key(STRAY_KEY)) };
                    let page = ask(ReadRequest::Range(Box::new(stray)))?.and_then(RangePage::try_from);
                    if page.is_ok_and(|page| !page.records.is_empty()) {
                        return Ok(Ok(()));
                    }
                }
                compared
            }
            Probe::Events(query) => {
                let mut found = ask(ReadRequest::Events(query.clone()))?.and_then(EventPage::try_from);
                let last =
                    found.as_ref().ok().filter(|page| page.more).map_or(applied, |page| page.next.revision.0 - 1);
                if let Ok(EventPage { events, .. }) = &mut found {
                    events.retain(|event| event.revision.0 <= last);
                    events.sort_by_key(|event| (event.revision, event.change.key().clone()));
                }
                let expected = match query.from.revision.0 {
                    first if first < floor => {
                        Err(Error::Compacted { after: Revision(first.saturating_sub(1)), oldest: Revision(floor - 1) })
                    }
                    first => Ok(model.events(&query.range, first, last)),
                };
                compare(&expected, &found.map(|page| page.events))
            }
        };
        Ok(compared.map_err(|differs| format!("a read of the history at {applied} is {differs}")))
    }
}

/// Returns a revision in the history or just outside it.
fn revision(model: &Model, applied: u64, rng: &mut Rng) -> Revision {
    let (floor, last) = model.span(applied).unwrap_or((applied, applied));
    Revision(if rng.chance(0.3) { floor } else { floor.saturating_sub(1) + rng.below(last - floor + 3) })
}

fn query(model: &Model, applied: u64, range: KeyRange, rng: &mut Rng) -> RangeQuery {
    const ORDERS: [SortBy; 5] = [SortBy::Key, SortBy::Version, SortBy::Created, SortBy::Modified, SortBy::Value];
    RangeQuery {
        revision: rng.chance(0.6).then(|| revision(model, applied, rng)),
        limit: rng.below(6),
        count: true,
        sort_by: ORDERS.get(rng.below(10) as usize).copied().unwrap_or_default(),
        descending: rng.chance(0.3),
        ..RangeQuery::new(range)
    }
}

fn comparison(model: &Model, rng: &mut Rng) -> Condition {
    let recent = Revision(model.newest().saturating_sub(rng.below(50)));
    let operand = match rng.below(5) {
        0 => Operand::Version(rng.below(3)),
        1 => Operand::Created(recent),
        2 => Operand::Modified(recent),
        3 => Operand::Lease(LeaseId(0)),
        _ => Operand::Value("2".into()),
    };
    let relation = [Relation::Equal, Relation::NotEqual, Relation::Less, Relation::Greater][rng.below(4) as usize];
    Condition::Compare(updates::range(rng), relation, operand)
}
