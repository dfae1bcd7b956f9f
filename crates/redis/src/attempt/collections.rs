//! Reads of parts of collections, and changes of lists and sorted sets as the state machine makes them.

use std::ops::Bound;

use bytes::Bytes;
use coracle_level::{
    Error, Expiry, KeyRange, StepResult,
    collections::{ListPositions, Ranked, RankingKeys, Score},
    internal::RankedScan,
    store::{Limits, ScanSpec},
};

use super::{Attempt, entries_bytes, has_kind};
use crate::{layout::Kind, number, work::Failure};

/// Maximum number of rows in a request to the store.
const ROWS_MAX: usize = 10_000;

impl Attempt {
    /// Returns the values of elements of a collection, or `None` if the collection is absent.
    pub(crate) async fn named(
        &mut self,
        kind: Kind,
        key: &Bytes,
        names: &[Bytes],
    ) -> Result<Option<Vec<Option<Bytes>>>, Failure> {
        let elements = names.iter().map(|name| kind.element(key, name));
        let keys: Vec<Bytes> = std::iter::once(key.clone()).chain(elements).collect();
        let mut values = self.values(&keys).await?;
        let elements = values.split_off(1);
        let exists = has_kind(values.pop().flatten().as_ref(), kind)?;
        Ok(exists.then_some(elements))
    }

    /// Begins a collection whose key is absent.
    pub(crate) fn begin(&mut self, kind: Kind, key: &Bytes) {
        self.clear(kind.elements(key));
        self.put(key, kind.marker(), Expiry::Never);
    }

    /// Returns the first keys and values of a range, in the order of the keys or the reverse one. Later writes behind
    /// the last key are no conflict.
    pub(crate) async fn rows(
        &mut self,
        range: &KeyRange,
        reverse: bool,
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, Error> {
        if limit == 0 || range.is_empty() {
            return Ok(Vec::new());
        }
        let (mut rows, mut rest) = (Vec::new(), range.clone());
        while rows.len() < limit {
            let count = (limit - rows.len()).min(ROWS_MAX) as u32;
            let scan = ScanSpec { from: rest.from.clone(), to: rest.to.clone(), reverse, limit: count, values: true };
            let page = self.node.db.kv().page(self.next_read()?, scan).await?;
            self.saw(page.revision);
            self.keep(entries_bytes(&page.value.entries)).await?;
            self.before_merge(page.value.entries.len()).await;
            let Some((last, _)) = page.value.entries.last() else { break };
            *(if reverse { &mut rest.to } else { &mut rest.from }) = Bound::Excluded(last.clone());
            rows.extend(page.value.entries.into_iter().filter(|(key, _)| self.written(key).is_none()));
            if !page.value.more {
                break;
            }
        }
        let mut rows = self.with_writes(range, rows);
        if reverse && self.has_writes() {
            rows.reverse();
        }
        rows.truncate(limit);
        let mut seen = range.clone();
        if let Some((last, _)) = rows.last().filter(|_| rows.len() == limit) {
            *(if reverse { &mut seen.from } else { &mut seen.to }) = Bound::Included(last.clone());
        }
        self.reads.push(seen);
        Ok(rows)
    }

    /// Returns the number of keys in a range.
    pub(crate) async fn rows_len(&mut self, range: KeyRange) -> Result<usize, Error> {
        if self.has_writes() {
            return Ok(self.rows(&range, false, usize::MAX).await?.len());
        }
        if range.is_empty() {
            return Ok(0);
        }
        self.reads.push(range.clone());
        self.range_len(range).await
    }

    /// Returns the positions of a list's elements. An absent list has none.
    pub(crate) async fn list(&mut self, key: &Bytes) -> Result<ListPositions, Failure> {
        Ok(positions(self.element(Kind::List, key, b"").await?))
    }

    /// Adds an element to an end of a list. Returns the new length.
    pub(crate) async fn push(&mut self, list: &Bytes, value: Bytes, front: bool) -> Result<i64, Error> {
        let mut positions = positions(self.value(list).await?);
        self.put(&ListPositions::key(list, positions.push(front)), value, Expiry::Never);
        self.put(list, positions.encode(), Expiry::Never);
        Ok(positions.len())
    }

    /// Removes the elements of a list before and after a part.
    pub(crate) async fn trim(
        &mut self,
        list: &Bytes,
        first: i64,
        last: i64,
        values: bool,
    ) -> Result<StepResult, Error> {
        let positions = positions(self.value(list).await?);
        let kept = positions.slice(first, last);
        let (outside, count) = (positions.outside(kept), (positions.len() - kept.len()).unsigned_abs());
        let result = if values {
            let max = Limits::CEILING.batch_ops_max as u64;
            if count > max {
                return Err(Error::LimitExceeded { limit: "batch_ops_max".to_owned(), max, got: count });
            }
            // The store key of each element repeats the list's key.
            self.keep(list.len().saturating_mul(count as usize)).await?;
            let positions = outside.into_iter().flat_map(ListPositions::range);
            let keys: Vec<Bytes> = positions.map(|position| ListPositions::key(list, position)).collect();
            let elements = self.values(&keys).await?;
            keys.iter().for_each(|key| self.delete(key));
            StepResult::Elements(elements.into_iter().flatten().collect())
        } else {
            outside.into_iter().filter(|part| !part.is_empty()).for_each(|part| self.clear(part.keys(list)));
            StepResult::Removed(count)
        };
        if count > 0 && kept.is_empty() {
            self.delete(list);
        } else if count > 0 {
            self.put(list, kept.encode(), Expiry::Never);
        }
        Ok(result)
    }

    /// Sets the score of a member, or removes the member. Returns the value of the member's key before.
    pub(super) async fn rank(
        &mut self,
        ranking: &Bytes,
        name: &Bytes,
        score: Option<Score>,
    ) -> Result<Option<Bytes>, Error> {
        let keys = [RankingKeys(ranking).member(name), ranking.clone()];
        let mut values = self.values(&keys).await?;
        let count = members_len(values.pop().flatten());
        let before = values.pop().flatten().filter(|value| Score::decode(value).is_some());
        let old = before.as_ref().and_then(|value| Score::decode(value));
        self.set_score(ranking, name, old, score);
        self.set_members_len(ranking, count, count + i64::from(score.is_some()) - i64::from(old.is_some()));
        Ok(before)
    }

    /// Writes the score of a member in place of the old one, without the number of members.
    pub(crate) fn set_score(&mut self, ranking: &Bytes, name: &[u8], old: Option<Score>, new: Option<Score>) {
        let keys = RankingKeys(ranking);
        if old == new {
            return;
        }
        if let Some(old) = old {
            self.delete(&keys.entry(old, name));
        }
        match new {
            Some(new) => {
                self.put(&keys.member(name), new.encode(), Expiry::Never);
                self.put(&keys.entry(new, name), Bytes::new(), Expiry::Never);
            }
            None => self.delete(&keys.member(name)),
        }
    }

    /// Writes the number of members of a sorted set in place of the old one.
    pub(crate) fn set_members_len(&mut self, ranking: &Bytes, old: i64, new: i64) {
        if new == 0 && old != 0 {
            self.delete(ranking);
        } else if new != old {
            self.put(ranking, new.to_string(), Expiry::Never);
        }
    }

    /// Returns members of a sorted set in the order of their scores.
    pub(crate) async fn ranked(&mut self, ranking: &Bytes, members: Ranked) -> Result<Vec<(Bytes, Score)>, Error> {
        let keys = RankingKeys(ranking);
        let count = match members {
            Ranked::Ranks(..) => members_len(self.value(ranking).await?),
            Ranked::Scores(..) => 0,
        };
        let RankedScan { range, reverse, skip, take } = keys.scan(members, count);
        let rows = self.rows(&range, reverse, skip.saturating_add(take)).await?;
        let mut members: Vec<_> = rows.into_iter().skip(skip).filter_map(|(row, _)| keys.parse_entry(&row)).collect();
        if reverse {
            members.reverse();
        }
        Ok(members)
    }

    /// Removes members of a sorted set. Returns their names and scores.
    pub(super) async fn unrank(&mut self, ranking: &Bytes, members: Ranked) -> Result<Vec<(Bytes, Score)>, Error> {
        let removed = self.ranked(ranking, members).await?;
        let count = members_len(self.value(ranking).await?);
        removed.iter().for_each(|(name, score)| self.set_score(ranking, name, Some(*score), None));
        self.set_members_len(ranking, count, count - removed.len() as i64);
        Ok(removed)
    }
}

fn positions(value: Option<Bytes>) -> ListPositions {
    value.map_or_else(ListPositions::default, |value| ListPositions::decode(&value))
}

/// Returns the number of members of a sorted set from the value of its ranking.
pub(crate) fn members_len(value: Option<Bytes>) -> i64 {
    value.and_then(|value| number::integer(&value)).unwrap_or(0)
}
