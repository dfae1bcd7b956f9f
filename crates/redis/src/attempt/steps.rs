//! Executes the changes of writes within an attempt, as the state machine would.

use bytes::Bytes;
use coracle_level::{Condition, Error, Expiry, Revision, Step, StepResult, Transaction, Value};

use super::Attempt;
use crate::{number, work::Written};

impl Attempt {
    /// Executes a transaction without committing it.
    ///
    /// # Errors
    /// [`Error::NotAnInteger`] if a value to increment is no integer. Nothing has changed then, because the steps
    /// before an increment change only keys that are absent.
    pub(crate) async fn write(&mut self, transaction: Transaction) -> Result<Written, Error> {
        let mut held = true;
        for condition in &transaction.conditions {
            held = held && self.holds(condition).await?;
        }
        let mut results = Vec::new();
        for step in if held { transaction.then } else { transaction.otherwise } {
            let marker = if let Step::Create { value, .. } = &step { Some(value.clone()) } else { None };
            results.push(self.step(step).await?);
            // The other steps of a command would write elements of a key that has another type.
            if let (Some(marker), Some(StepResult::Value(Some(before)))) = (marker, results.last())
                && before.value != marker
            {
                break;
            }
        }
        Ok(Written { held, results, ..Written::default() })
    }

    async fn holds(&mut self, condition: &Condition) -> Result<bool, Error> {
        Ok(match condition {
            Condition::Exists(key) => self.value(key).await?.is_some(),
            Condition::Absent(key) => self.value(key).await?.is_none(),
            Condition::ValueIs(key, value) => self.value(key).await?.as_ref() == Some(value),
            _ => return Err(unsupported()),
        })
    }

    async fn step(&mut self, step: Step) -> Result<StepResult, Error> {
        Ok(match step {
            Step::Get(key) => StepResult::Value(self.value(&key).await?.map(unversioned)),
            Step::Put { key, value, expiry } => {
                self.put(&key, value, expiry);
                StepResult::Done
            }
            Step::Delete(key) => {
                let existed = self.value(&key).await?.is_some();
                self.delete(&key);
                StepResult::Removed(u64::from(existed))
            }
            Step::Increment(key, by) => {
                let value = self.value(&key).await?;
                let number = value.map_or(Some(0), |value| number::integer(&value));
                let Some(sum) = number.and_then(|number| number.checked_add(by)) else {
                    return Err(Error::NotAnInteger { key: key.escape_ascii().to_string() });
                };
                self.put(&key, sum.to_string(), Expiry::Keep);
                StepResult::Integer(sum)
            }
            Step::Expire { key, expiry } => {
                let exists = self.value(&key).await?.is_some();
                if exists {
                    self.expire(&key, expiry);
                }
                StepResult::Found(exists)
            }
            Step::Create { key, value, elements } => {
                let before = self.value(&key).await?;
                if before.is_none() {
                    self.clear(elements);
                    self.put(&key, value, Expiry::Never);
                }
                StepResult::Value(before.map(unversioned))
            }
            Step::DeleteEmpty { key, value, elements } => {
                let is_collection = self.value(&key).await? == Some(value);
                let is_removed = is_collection && self.is_empty(&elements).await?;
                if is_removed {
                    self.delete(&key);
                }
                StepResult::Removed(u64::from(is_removed))
            }
            Step::Push { list, value, front } => StepResult::Integer(self.push(&list, value, front).await?),
            Step::Trim { list, first, last, values } => self.trim(&list, first, last, values).await?,
            Step::Rank { ranking, name, score } => {
                StepResult::Value(self.rank(&ranking, &name, score).await?.map(unversioned))
            }
            Step::Unrank { ranking, members, values } => {
                let removed = self.unrank(&ranking, members).await?;
                if values { StepResult::Members(removed) } else { StepResult::Removed(removed.len() as u64) }
            }
            _ => return Err(unsupported()),
        })
    }
}

/// Returns a value whose revisions are unknown until the commit. No reply needs them.
fn unversioned(value: Bytes) -> Value {
    Value { value, created: Revision(0), modified: Revision(0), version: 0 }
}

fn unsupported() -> Error {
    Error::Unsupported("this command cannot be combined with reads in a transaction".to_owned())
}
