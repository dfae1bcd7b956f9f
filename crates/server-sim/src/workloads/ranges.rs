//! A single client checks etcd's comparisons, sorted ranges and JSON gateway against a model.

use std::{
    cmp::Ordering,
    collections::{BTreeMap, BTreeSet},
    thread::sleep,
    time::Duration,
};

use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use coracle_etcd::pb::{
    self,
    compare::{CompareResult, CompareTarget, TargetUnion},
    range_request::{SortOrder, SortTarget},
    request_op::Request,
};
use fastrand::Rng;
use serde_json::json;

use super::{Client, Workload};
use crate::{
    clients::{Etcd, Outcome, eventually, prefix_end},
    shape::{pick, up_to},
    trace::{count, violation},
};

const KEYS: u8 = 4;
const STEPS: u32 = 8;

pub(super) struct Ranges;

impl Workload for Ranges {
    fn clients(&self) -> usize {
        1
    }

    fn run(&self, client: &mut Client) {
        while client.think(3) {
            round(client, client.shape().think_time / 2).ok();
        }
    }

    fn check(&self, client: &mut Client) {
        eventually("ranges are written and read", || Ok(round(client, Duration::ZERO)?));
    }
}

/// Uses a new prefix, because the keys are no longer known after a failure.
fn round(client: &mut Client, pause_max: Duration) -> Outcome<()> {
    let (prefix, rng) = (format!("ranges/{}/", client.rng.u64(..)), client.rng.fork());
    client.etcd(|etcd| Round { etcd, prefix, keys: BTreeMap::new(), rng }.run(pause_max))
}

struct Round<'a> {
    etcd: &'a Etcd,
    prefix: String,
    keys: BTreeMap<Bytes, pb::KeyValue>,
    rng: Rng,
}

fn operations(request: Request) -> Vec<pb::RequestOp> {
    vec![pb::RequestOp { request: Some(request) }]
}

impl Round<'_> {
    fn run(mut self, pause_max: Duration) -> Outcome<()> {
        for step in 1..=STEPS {
            self.write()?;
            if step % 4 == 0 { self.read_json() } else { self.read_sorted() }?;
            count("ranges checked");
            sleep(up_to(&mut self.rng, pause_max));
        }
        let (key, range_end) = (self.prefix.clone().into(), prefix_end(&self.prefix).into());
        let pb::DeleteRangeResponse { prev_kvs, .. } =
            self.etcd.call("kv/deleterange", pb::DeleteRangeRequest { key, range_end, prev_kv: true })?;
        if !prev_kvs.iter().eq(self.keys.values()) {
            violation(format_args!("a deletion has returned {prev_kvs:?}, not {:?}", self.keys));
        }
        Ok(())
    }

    fn key(&mut self) -> Bytes {
        format!("{}{}", self.prefix, self.rng.u8(..KEYS)).into()
    }

    /// Returns a comparison, and whether it holds.
    fn comparison(&mut self) -> (pb::Compare, bool) {
        let key = self.key();
        let own = self.keys.get(&key).cloned().unwrap_or_default();
        let other = self.rng.choice(self.keys.values()).cloned().unwrap_or_default();
        let (target, operand, order) = match self.rng.u8(..4) {
            0 => (CompareTarget::Version, TargetUnion::Version(other.version), own.version.cmp(&other.version)),
            1 => {
                let revision = other.create_revision;
                (CompareTarget::Create, TargetUnion::CreateRevision(revision), own.create_revision.cmp(&revision))
            }
            2 => {
                let revision = other.mod_revision;
                (CompareTarget::Mod, TargetUnion::ModRevision(revision), own.mod_revision.cmp(&revision))
            }
            _ => (CompareTarget::Value, TargetUnion::Value(other.value.clone()), own.value.cmp(&other.value)),
        };
        let results = [
            (CompareResult::Equal, order.is_eq()),
            (CompareResult::NotEqual, order.is_ne()),
            (CompareResult::Less, order.is_lt()),
            (CompareResult::Greater, order.is_gt()),
        ];
        let (result, holds) = pick(&mut self.rng, &results);
        // A missing key has no value to compare.
        let holds = holds && (target != CompareTarget::Value || own.version > 0);
        let (result, target, target_union) = (result.into(), target.into(), Some(operand));
        (pb::Compare { key, result, target, target_union, ..Default::default() }, holds)
    }

    /// Puts a key if either of two comparisons holds, and deletes it otherwise.
    fn write(&mut self) -> Outcome<()> {
        let ((outer, outer_holds), (inner, inner_holds)) = (self.comparison(), self.comparison());
        let (key, value) = (self.key(), Bytes::from(self.rng.u8(..).to_string()));
        let put = pb::PutRequest { key: key.clone(), value: value.clone(), ..Default::default() };
        let delete = pb::DeleteRangeRequest { key: key.clone(), ..Default::default() };
        let (put, delete) = (operations(Request::RequestPut(put)), operations(Request::RequestDeleteRange(delete)));
        let nested = pb::TxnRequest { compare: vec![inner], success: put.clone(), failure: delete };
        let failure = operations(Request::RequestTxn(nested));
        let request = pb::TxnRequest { compare: vec![outer], success: put, failure };
        let response = self.etcd.txn(request.clone())?;
        if response.succeeded != outer_holds {
            violation(format_args!("{request:?} has returned {response:?} for {:?}", self.keys));
        }
        let (mod_revision, old) = (response.header.unwrap_or_default().revision, self.keys.remove(&key));
        if outer_holds || inner_holds {
            let (create_revision, version) =
                old.map_or((mod_revision, 1), |old| (old.create_revision, old.version + 1));
            self.keys
                .insert(key.clone(), pb::KeyValue { key, value, create_revision, mod_revision, version, lease: 0 });
        }
        Ok(())
    }

    fn read_sorted(&mut self) -> Outcome<()> {
        use SortTarget::*;
        let target = pick(&mut self.rng, &[Key, Version, Create, Mod, Value]);
        let (order, limit) = (pick(&mut self.rng, &[SortOrder::Ascend, SortOrder::Descend]), self.rng.u8(1..=KEYS));
        let compare = |one: &pb::KeyValue, other: &pb::KeyValue| match target {
            Key => one.key.cmp(&other.key),
            Version => one.version.cmp(&other.version),
            Create => one.create_revision.cmp(&other.create_revision),
            Mod => one.mod_revision.cmp(&other.mod_revision),
            Value => one.value.cmp(&other.value),
        };
        let mut sorted: Vec<_> = self.keys.values().collect();
        sorted.sort_by(|one, other| if order == SortOrder::Ascend { compare(one, other) } else { compare(other, one) });
        sorted.truncate(limit.into());
        let request = pb::RangeRequest {
            key: self.prefix.clone().into(),
            range_end: prefix_end(&self.prefix).into(),
            limit: limit.into(),
            sort_order: order.into(),
            sort_target: target.into(),
            ..Default::default()
        };
        let pb::RangeResponse { kvs, more, count, .. } = self.etcd.range(request.clone())?;
        // Keys that sort equally may come in any order.
        let is_expected = |(found, expected): (&pb::KeyValue, &&pb::KeyValue)| {
            self.keys.get(&found.key) == Some(found) && compare(found, expected) == Ordering::Equal
        };
        let expected = (sorted.len(), sorted.len() < self.keys.len(), self.keys.len() as i64);
        let is_distinct = kvs.iter().map(|it| &it.key).collect::<BTreeSet<_>>().len() == kvs.len();
        if (kvs.len(), more, count) != expected || !is_distinct || !kvs.iter().zip(&sorted).all(is_expected) {
            violation(format_args!("{request:?} has returned {kvs:?}, {more} and {count} for {:?}", self.keys));
        }
        Ok(())
    }

    fn read_json(&mut self) -> Outcome<()> {
        let key = self.key();
        let response = self.etcd.post("kv/range", &json!({ "key": BASE64_STANDARD.encode(&key) }))?;
        let (found, stored) = (&response["kvs"][0], self.keys.get(&key));
        let expected = stored.map(|it| (BASE64_STANDARD.encode(&it.value), it.mod_revision.to_string())).unzip();
        if json!([found["value"], found["mod_revision"]]) != json!(expected) {
            violation(format_args!("the JSON gateway has returned {response} for {stored:?}"));
        }
        Ok(())
    }
}
