//! Conversions for transactions and their results.

use std::time::Duration;

use coracle_level::{Condition, Expiry, LeaseId, Result, Revision, Step, StepResult, Transaction};

use super::{history, range_from_wire, range_to_wire, ttl_ms, unknown, unknown_result, value_from_wire, value_to_wire};
use crate::pb::{
    self, condition::Condition as PbCondition, put_step::Expiry as PbExpiry, step::Step as PbStep,
    step_result::StepResult as PbStepResult,
};

pub(crate) fn transaction_to_wire(transaction: Transaction) -> pb::Transaction {
    let Transaction { conditions, then, otherwise } = transaction;
    let conditions = conditions.into_iter().map(|it| pb::Condition { condition: condition_to_wire(it) }).collect();
    pb::Transaction { conditions, then: steps_to_wire(then), otherwise: steps_to_wire(otherwise) }
}

pub(crate) fn transaction_from_wire(transaction: pb::Transaction) -> Result<Transaction> {
    Ok(Transaction {
        conditions: transaction.conditions.into_iter().map(condition_from_wire).collect::<Result<_>>()?,
        then: steps_from_wire(transaction.then)?,
        otherwise: steps_from_wire(transaction.otherwise)?,
    })
}

fn steps_to_wire(steps: Vec<Step>) -> Vec<pb::Step> {
    let mut converted = Vec::with_capacity(steps.len());
    let mut steps = steps.into_iter();
    while let Some(step) = steps.next() {
        let step = match step {
            Step::If { conditions, then, otherwise } => {
                let [then, otherwise] = [then, otherwise].map(|len| steps.by_ref().take(len as usize).collect());
                Some(PbStep::Nested(transaction_to_wire(Transaction { conditions, then, otherwise })))
            }
            step => step_to_wire(step),
        };
        converted.push(pb::Step { step });
    }
    converted
}

fn steps_from_wire(steps: Vec<pb::Step>) -> Result<Vec<Step>> {
    let mut converted = Vec::with_capacity(steps.len());
    for pb::Step { step } in steps {
        match step {
            Some(PbStep::Nested(nested)) => converted.extend(transaction_from_wire(nested)?.into_steps()),
            step => converted.push(step_from_wire(step)?),
        }
    }
    Ok(converted)
}

fn condition_to_wire(condition: Condition) -> Option<PbCondition> {
    Some(match condition {
        Condition::Exists(key) => PbCondition::Exists(key),
        Condition::Absent(key) => PbCondition::Absent(key),
        Condition::RevisionIs(key, revision) => PbCondition::RevisionIs(pb::KeyRevision { key, revision: revision.0 }),
        Condition::ValueIs(key, value) => PbCondition::ValueIs(pb::KeyValue { key, value }),
        Condition::Unchanged(range, revision) => {
            PbCondition::Unchanged(pb::RangeRevision { range: Some(range_to_wire(range)), revision: revision.0 })
        }
        Condition::Compare(range, relation, operand) => {
            PbCondition::Compare(history::compare_to_wire(range, relation, operand))
        }
        _ => return None,
    })
}

fn condition_from_wire(condition: pb::Condition) -> Result<Condition> {
    Ok(match condition.condition {
        Some(PbCondition::Exists(key)) => Condition::Exists(key),
        Some(PbCondition::Absent(key)) => Condition::Absent(key),
        Some(PbCondition::RevisionIs(is)) => Condition::RevisionIs(is.key, Revision(is.revision)),
        Some(PbCondition::ValueIs(is)) => Condition::ValueIs(is.key, is.value),
        Some(PbCondition::Unchanged(since)) => {
            Condition::Unchanged(range_from_wire(since.range), Revision(since.revision))
        }
        Some(PbCondition::Compare(compare)) => history::compare_from_wire(compare)?,
        _ => return Err(unknown("condition")),
    })
}

fn step_to_wire(step: Step) -> Option<PbStep> {
    Some(match step {
        Step::Get(key) => PbStep::Get(key),
        Step::Put { key, value, expiry } => {
            let expiry = match expiry {
                Expiry::Never => None,
                Expiry::After(ttl) => Some(PbExpiry::TtlMs(ttl_ms(ttl))),
                Expiry::Lease(lease) => Some(PbExpiry::Lease(lease.0)),
                // Without its expiry, the key would stay forever.
                _ => return None,
            };
            PbStep::Put(pb::PutStep { key, value, expiry })
        }
        Step::Delete(key) => PbStep::Delete(key),
        Step::Increment(key, by) => PbStep::Increment(pb::Increment { key, by }),
        Step::Clear { range, limit, reverse } => {
            PbStep::Clear(pb::ClearStep { range: Some(range_to_wire(range)), limit, reverse })
        }
        Step::Range(query) => PbStep::Range(history::query_to_wire(*query)),
        _ => return None,
    })
}

fn step_from_wire(step: Option<PbStep>) -> Result<Step> {
    Ok(match step {
        Some(PbStep::Get(key)) => Step::Get(key),
        Some(PbStep::Put(pb::PutStep { key, value, expiry })) => {
            let expiry = match expiry {
                None => Expiry::Never,
                Some(PbExpiry::TtlMs(ttl)) => Expiry::After(Duration::from_millis(ttl)),
                Some(PbExpiry::Lease(lease)) => Expiry::Lease(LeaseId(lease)),
                Some(_) => return Err(unknown("expiry")),
            };
            Step::Put { key, value, expiry }
        }
        Some(PbStep::Delete(key)) => Step::Delete(key),
        Some(PbStep::Increment(pb::Increment { key, by })) => Step::Increment(key, by),
        Some(PbStep::Clear(pb::ClearStep { range, limit, reverse })) => {
            Step::Clear { range: range_from_wire(range), limit, reverse }
        }
        Some(PbStep::Range(query)) => Step::Range(history::query_from_wire(query)?),
        _ => return Err(unknown("step")),
    })
}

pub(crate) fn results_to_wire(results: impl IntoIterator<Item = StepResult>) -> Vec<pb::StepResult> {
    let convert = |result| match result {
        StepResult::Done => Some(PbStepResult::Done(pb::Empty {})),
        StepResult::Value(value) => Some(PbStepResult::Value(pb::MaybeValue { value: value.map(value_to_wire) })),
        StepResult::Removed(keys) => Some(PbStepResult::Removed(keys)),
        StepResult::Integer(sum) => Some(PbStepResult::Integer(sum)),
        StepResult::Range(page) => Some(PbStepResult::Range(history::page_to_wire(page))),
        StepResult::Branch(held) => Some(PbStepResult::Branch(held)),
        _ => None,
    };
    results.into_iter().map(|result| pb::StepResult { step_result: convert(result) }).collect()
}

pub(crate) fn results_from_wire(results: Vec<pb::StepResult>) -> Result<Vec<StepResult>> {
    let convert = |result: pb::StepResult| match result.step_result {
        Some(PbStepResult::Done(pb::Empty {})) => Ok(StepResult::Done),
        Some(PbStepResult::Value(value)) => Ok(StepResult::Value(value.value.map(value_from_wire))),
        Some(PbStepResult::Removed(keys)) => Ok(StepResult::Removed(keys)),
        Some(PbStepResult::Integer(sum)) => Ok(StepResult::Integer(sum)),
        Some(PbStepResult::Range(page)) => Ok(StepResult::Range(history::page_from_wire(page))),
        Some(PbStepResult::Branch(held)) => Ok(StepResult::Branch(held)),
        _ => Err(unknown_result()),
    };
    results.into_iter().map(convert).collect()
}
