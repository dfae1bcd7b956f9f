//! Executes collection, list and ranking steps.

use coracle_kv::{KeyRange, ListPositions, Ranked, RankedScan, RankingKeys, Score, StepResult};
use coracle_storage::Result;

use crate::{
    head::{KeyExpiry, StoredValue},
    transaction::{Fallible, Transaction, parse_integer},
    updates::{CLEARED_KEYS_MAX, Totals},
};

impl Transaction<'_> {
    /// Executes [`Step::Create`](coracle_kv::Step::Create). Returns the previous value. All earlier entries must be in
    /// the store.
    pub(crate) fn create(
        &mut self,
        key: &[u8],
        value: &[u8],
        elements: &KeyRange,
        totals: &mut Totals,
    ) -> Fallible<Option<StoredValue>> {
        let before = self.get(key)?;
        if before.is_none() {
            let removed = self.delete_rows(self.rows(elements, totals.clear_room() + 1, false)?)?;
            totals.add_cleared(removed)?;
            self.put(key, value, KeyExpiry::Never)?;
        }
        Ok(before)
    }

    /// Executes [`Step::Push`](coracle_kv::Step::Push). Returns the new length.
    pub(crate) fn push(&mut self, list: &[u8], value: &[u8], front: bool) -> Result<i64> {
        let mut positions = self.positions(list)?;
        let key = ListPositions::key(list, positions.push(front));
        self.put(&key, value, KeyExpiry::Never)?;
        self.put(list, &positions.encode(), KeyExpiry::Never)?;
        Ok(positions.len())
    }

    fn positions(&self, list: &[u8]) -> Result<ListPositions> {
        Ok(self.get(list)?.map_or_else(ListPositions::default, |found| ListPositions::decode(&found.value)))
    }

    /// Executes [`Step::Trim`](coracle_kv::Step::Trim).
    pub(crate) fn trim(
        &mut self,
        list: &[u8],
        (first, last): (i64, i64),
        values: bool,
        totals: &mut Totals,
    ) -> Fallible<StepResult> {
        let positions = self.positions(list)?;
        let kept = positions.slice(first, last);
        let removed = (positions.len() - kept.len()).unsigned_abs();
        totals.add_cleared(usize::try_from(removed).unwrap_or(usize::MAX))?;
        let mut elements = Vec::new();
        for position in positions.outside(kept).into_iter().flat_map(ListPositions::range) {
            let key = ListPositions::key(list, position);
            if values && let Some(element) = self.get(&key)? {
                totals.add_returned(element.value.len())?;
                elements.push(element.value);
            }
            self.delete(&key)?;
            self.check_reads()?;
        }
        if removed > 0 && kept.is_empty() {
            self.delete(list)?;
        } else if removed > 0 {
            self.put(list, &kept.encode(), KeyExpiry::Never)?;
        }
        Ok(if values { StepResult::Elements(elements) } else { StepResult::Removed(removed) })
    }

    /// Executes [`Step::Rank`](coracle_kv::Step::Rank). Returns the member key's previous value.
    pub(crate) fn rank(&mut self, ranking: &[u8], name: &[u8], score: Option<Score>) -> Fallible<Option<StoredValue>> {
        let keys = RankingKeys(ranking);
        let member = keys.member(name);
        let score_of = |found: &StoredValue| Score::decode(&found.value);
        let before = self.get(&member)?.filter(|found| score_of(found).is_some());
        let old = before.as_ref().and_then(score_of);
        if old == score {
            return Ok(before);
        }
        if let Some(old) = old {
            self.delete(&keys.entry(old, name))?;
        }
        match score {
            Some(score) => {
                self.put(&member, &score.encode(), KeyExpiry::Never)?;
                self.put(&keys.entry(score, name), b"", KeyExpiry::Never)?;
            }
            None => {
                self.delete(&member)?;
            }
        }
        self.add_members(ranking, i64::from(score.is_some()) - i64::from(old.is_some()))?;
        Ok(before)
    }

    /// Adjusts the member count. An empty ranking has no count key.
    fn add_members(&mut self, ranking: &[u8], count: i64) -> Fallible<()> {
        if count != 0 && self.increment(ranking, count)? == 0 {
            self.delete(ranking)?;
        }
        Ok(())
    }

    /// Executes [`Step::Unrank`](coracle_kv::Step::Unrank), and adds the number of members read to `cleared`. All
    /// earlier entries must be in the store.
    pub(crate) fn unrank(
        &mut self,
        ranking: &[u8],
        members: Ranked,
        values: bool,
        totals: &mut Totals,
    ) -> Fallible<StepResult> {
        let keys = RankingKeys(ranking);
        let count = self.get(ranking)?.and_then(|found| parse_integer(&found.value)).unwrap_or(0);
        let RankedScan { range, reverse, skip, take } = keys.scan(members, count);
        let mut rows = self.rows(&range, skip.saturating_add(take).min(CLEARED_KEYS_MAX + 1), reverse)?;
        totals.add_cleared(rows.len())?;
        rows.drain(..skip.min(rows.len()));
        if reverse {
            rows.reverse();
        }
        let mut removed = Vec::with_capacity(rows.len());
        for (row, _) in rows {
            let entry = row.slice(1..);
            if let Some((name, score)) = keys.parse_entry(&entry) {
                self.delete(&entry)?;
                self.delete(&keys.member(&name))?;
                self.check_reads()?;
                removed.push((name, score));
            }
        }
        let count = removed.len();
        self.add_members(ranking, -(count as i64))?;
        Ok(if values { StepResult::Members(removed) } else { StepResult::Removed(count as u64) })
    }
}
