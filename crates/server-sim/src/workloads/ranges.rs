//! Each client checks etcd's comparisons, previous values, sorted ranges and JSON gateway against a model of its own
//! keys. Its writes meet the faults, so a retry that takes effect twice shows in the response.

use std::{
    cmp::Ordering,
    collections::{BTreeMap, BTreeSet},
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
    clients::{Etcd, Failure, Outcome, eventually, prefix_end},
    shape::pick,
    trace::{count, violation},
};

const KEYS: u8 = 4;

pub(super) struct Ranges;

impl Workload for Ranges {
    fn clients(&self) -> usize {
        3
    }

    fn run(&self, client: &mut Client) {
        let mut model = Model::new(client.rng.fork());
        while client.think(2) {
            let is_burst = client.is_in_burst;
            if let Err(Failure::Unknown(_)) = client.etcd(|etcd| model.step(etcd, is_burst)) {
                // The keys are no longer known.
                model = Model::new(client.rng.fork());
            }
        }
    }

    fn check(&self, client: &mut Client) {
        eventually("ranges are written and read", || {
            let mut model = Model::new(client.rng.fork());
            Ok(client.etcd(|etcd| model.put(etcd).and_then(|()| model.read_json(etcd)))?)
        });
    }
}

struct Model {
    prefix: String,
    keys: BTreeMap<Bytes, pb::KeyValue>,
    rng: Rng,
}

fn operations(request: Request) -> Vec<pb::RequestOp> {
    vec![pb::RequestOp { request: Some(request) }]
}

impl Model {
    fn new(mut rng: Rng) -> Model {
        Model { prefix: format!("ranges/{}/", rng.u64(..)), keys: BTreeMap::new(), rng }
    }

    /// A burst precedes each fault. It mostly deletes, because a delete only looks safe to repeat.
    fn step(&mut self, etcd: &Etcd, is_burst: bool) -> Outcome<()> {
        let delete_percent = if is_burst { 70 } else { 10 };
        match self.rng.u8(..100) {
            choice if choice < delete_percent && !self.keys.is_empty() => self.delete(etcd),
            choice if choice % 2 == 0 => self.put(etcd),
            _ => self.put_or_delete(etcd),
        }?;
        count("ranges checked");
        match self.rng.u8(..12) {
            _ if is_burst => Ok(()),
            0 => self.read_json(etcd),
            1..=5 => self.read_sorted(etcd),
            _ => Ok(()),
        }
    }

    /// Deletes an existing key, or all of them.
    fn delete(&mut self, etcd: &Etcd) -> Outcome<()> {
        let mut request = pb::DeleteRangeRequest { prev_kv: self.rng.bool(), ..Default::default() };
        let is_range = self.rng.u8(..5) == 0;
        if is_range {
            request.key = self.prefix.clone().into();
            request.range_end = prefix_end(&self.prefix).into();
        } else {
            request.key = self.rng.choice(self.keys.keys()).cloned().unwrap_or_default();
        }
        let response: pb::DeleteRangeResponse = etcd.call("kv/deleterange", request.clone())?;
        let is_deleted = |key: &Bytes| is_range || *key == request.key;
        let deleted = Vec::from_iter(self.keys.values().filter(|kv| is_deleted(&kv.key)).cloned());
        self.keys.retain(|key, _| !is_deleted(key));
        if response.deleted != deleted.len() as i64 || request.prev_kv && response.prev_kvs != deleted {
            violation(format_args!("{request:?} has returned {response:?} for {deleted:?}"));
        }
        Ok(())
    }

    fn put(&mut self, etcd: &Etcd) -> Outcome<()> {
        let request = pb::PutRequest { prev_kv: true, ..self.put_request() };
        let pb::PutResponse { header, prev_kv } = etcd.call("kv/put", request.clone())?;
        if prev_kv.as_ref() != self.keys.get(&request.key) {
            violation(format_args!("{request:?} has returned {prev_kv:?} for {:?}", self.keys));
        }
        self.apply(request, header.unwrap_or_default().revision);
        Ok(())
    }

    fn put_request(&mut self) -> pb::PutRequest {
        pb::PutRequest { key: self.key(), value: self.rng.u8(..).to_string().into(), ..Default::default() }
    }

    fn apply(&mut self, pb::PutRequest { key, value, .. }: pb::PutRequest, mod_revision: i64) {
        let old = self.keys.get(&key);
        let create_revision = old.map_or(mod_revision, |old| old.create_revision);
        let version = old.map_or(1, |old| old.version + 1);
        self.keys.insert(key.clone(), pb::KeyValue { key, value, create_revision, mod_revision, version, lease: 0 });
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
        let result = result.into();
        let target = target.into();
        let target_union = Some(operand);
        (pb::Compare { key, result, target, target_union, ..Default::default() }, holds)
    }

    /// Puts a key if either of two comparisons holds, and deletes it otherwise.
    fn put_or_delete(&mut self, etcd: &Etcd) -> Outcome<()> {
        let (outer, outer_holds) = self.comparison();
        let (inner, inner_holds) = self.comparison();
        let put = self.put_request();
        let delete = pb::DeleteRangeRequest { key: put.key.clone(), ..Default::default() };
        let success = operations(Request::RequestPut(put.clone()));
        let failure = operations(Request::RequestDeleteRange(delete));
        let nested = pb::TxnRequest { compare: vec![inner], success: success.clone(), failure };
        let request =
            pb::TxnRequest { compare: vec![outer], success, failure: operations(Request::RequestTxn(nested)) };
        let response = etcd.txn(request.clone())?;
        if response.succeeded != outer_holds {
            violation(format_args!("{request:?} has returned {response:?} for {:?}", self.keys));
        }
        if outer_holds || inner_holds {
            self.apply(put, response.header.unwrap_or_default().revision);
        } else {
            self.keys.remove(&put.key);
        }
        Ok(())
    }

    fn read_sorted(&mut self, etcd: &Etcd) -> Outcome<()> {
        use SortTarget::*;
        let target = pick(&mut self.rng, &[Key, Version, Create, Mod, Value]);
        let order = pick(&mut self.rng, &[SortOrder::Ascend, SortOrder::Descend]);
        let limit = self.rng.u8(1..=KEYS);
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
        let pb::RangeResponse { kvs, more, count, .. } = etcd.range(request.clone())?;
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

    fn read_json(&mut self, etcd: &Etcd) -> Outcome<()> {
        let key = self.key();
        let response = etcd.post("kv/range", &json!({ "key": BASE64_STANDARD.encode(&key) }))?;
        let found = &response["kvs"][0];
        let stored = self.keys.get(&key);
        let expected = stored.map(|it| (BASE64_STANDARD.encode(&it.value), it.mod_revision.to_string())).unzip();
        if json!([found["value"], found["mod_revision"]]) != json!(expected) {
            violation(format_args!("the JSON gateway has returned {response} for {stored:?}"));
        }
        Ok(())
    }
}
