//! Sends random requests to Coracle and to a real etcd, and compares the responses up to the numbering of revisions.
//!
//! The test needs etcd 3.5 in `CORACLE_TEST_ETCD`, and is skipped otherwise. `CORACLE_TEST_SEED` selects the first
//! seed, and `CORACLE_TEST_FACTOR` multiplies their number.

use std::{env, net::SocketAddr, process::Command, time::Duration};

use bytes::Bytes;
use coracle_etcd::{
    internal::Client,
    pb::{self, compare::TargetUnion, request_op::Request, response_op::Response},
};
use coracle_test_kit::{ports, process::Process};
use coracle_test_scope::quick_or_full;
use fastrand::Rng;
use tempfile::TempDir;
use tokio::time::{interval, timeout};
use tonic::Status;

use crate::common::{DEADLINE, Etcd, Watch, all, bytes, compact, connect, put, range, revision, watch_all};

struct RealEtcd(Process, TempDir);

impl RealEtcd {
    async fn start(program: &str) -> (RealEtcd, Client) {
        let address = SocketAddr::from(([127, 0, 0, 1], ports::free()));
        let url = format!("http://{address}");
        let peer = format!("http://127.0.0.1:{}", ports::free());
        let directory = tempfile::tempdir().unwrap();
        let mut command = Command::new(program);
        command.args(["--listen-client-urls", &url, "--advertise-client-urls", &url, "--listen-peer-urls", &peer]);
        command.args(["--initial-advertise-peer-urls", &peer, "--initial-cluster", &format!("default={peer}")]);
        command.arg("--unsafe-no-fsync").arg("--data-dir").arg(directory.path().join("data"));
        let etcd = RealEtcd(Process::start_guarded(&mut command, &directory.path().join("log")).unwrap(), directory);
        let client = connect(address);
        let mut attempts = interval(Duration::from_millis(20));
        let ready = async {
            while range(&client, all()).await.is_err() {
                etcd.0.check().unwrap();
                attempts.tick().await;
            }
        };
        timeout(DEADLINE, ready).await.unwrap_or_else(|_| panic!("etcd does not start in {:?}", etcd.1));
        (etcd, client)
    }
}

/// One of the two servers. Its requests and responses use a revision's position among those that it has reported.
struct Side {
    client: Client,
    revisions: Vec<i64>,
}

impl Side {
    /// Converts a position, where 0 stays 0.
    fn revision(&self, position: usize) -> i64 {
        position.checked_sub(1).map_or(0, |at| self.revisions.get(at).copied().unwrap_or(1 << 40))
    }

    fn position(&self, revision: i64) -> i64 {
        if revision == 0 { 0 } else { 1 + self.revisions.binary_search(&revision).expect("a reported revision") as i64 }
    }

    fn keys<'a>(&self, keys: impl IntoIterator<Item = &'a mut pb::KeyValue>) {
        for key in keys {
            (key.create_revision, key.mod_revision) =
                (self.position(key.create_revision), self.position(key.mod_revision));
        }
    }

    fn header(&self, header: &mut Option<pb::ResponseHeader>) {
        *header = Some(pb::ResponseHeader { revision: self.position(revision(*header)), ..Default::default() });
    }

    /// etcd fills the inner headers only in part.
    fn operations(&self, response: &mut pb::TxnResponse) {
        for operation in response.responses.iter_mut().filter_map(|it| it.response.as_mut()) {
            match operation {
                Response::ResponseRange(it) => (self.header(&mut it.header), self.keys(&mut it.kvs)),
                Response::ResponsePut(it) => (self.header(&mut it.header), self.keys(&mut it.prev_kv)),
                Response::ResponseDeleteRange(it) => (it.header = None, self.keys(&mut it.prev_kvs)),
                Response::ResponseTxn(it) => (it.header = None, self.operations(it)),
            };
        }
    }

    fn record(&mut self, header: &mut Option<pb::ResponseHeader>) {
        if self.revisions.last() != Some(&revision(*header)) {
            self.revisions.push(revision(*header));
        }
        self.header(header);
    }

    /// Sends the request that the seed determines, and describes the response.
    async fn step(&mut self, seed: u64) -> Result<String, Status> {
        let mut random = Random { rng: Rng::with_seed(seed), side: self };
        let (client, id, past) = (self.client.clone(), random.lease().max(1), random.past());
        macro_rules! call {
            ($path:literal, $request:expr, |$response:ident: $type:ident| $normalize:expr) => {{
                let request = $request;
                let mut $response: pb::$type = client.call($path, request).await?;
                self.record(&mut $response.header);
                $normalize;
                format!("{:?}", $response)
            }};
        }
        Ok(match random.rng.u8(..32) {
            0..8 => call!("kv/range", random.range(true), |it: RangeResponse| self.keys(&mut it.kvs)),
            8..14 => call!("kv/put", random.put(), |it: PutResponse| self.keys(&mut it.prev_kv)),
            14 => call!("kv/deleterange", random.delete(), |it: DeleteRangeResponse| self.keys(&mut it.prev_kvs)),
            15..25 => call!("kv/txn", random.txn(0), |it: TxnResponse| self.operations(&mut it)),
            25 | 26 => call!("lease/grant", pb::LeaseGrantRequest { ttl: 9000, id }, |it: LeaseGrantResponse| {}),
            27 => call!("lease/revoke", pb::LeaseRevokeRequest { id }, |it: LeaseRevokeResponse| {}),
            28 => call!(
                "lease/timetolive",
                pb::LeaseTimeToLiveRequest { id, keys: true },
                |it: LeaseTimeToLiveResponse| {
                    it.keys.sort();
                    it.ttl = it.ttl.signum();
                }
            ),
            29 => call!("lease/leases", pb::LeaseLeasesRequest {}, |it: LeaseLeasesResponse| it
                .leases
                .sort_by_key(|it| it.id)),
            30 => compact(&client, past.max(self.revision(1))).await.map(|_| "compacted".to_owned())?,
            _ => self.events(past.max(self.revision(1))).await?,
        })
    }

    /// Describes all events from a revision on.
    async fn events(&mut self, start: i64) -> Result<String, Status> {
        let last = put(&self.client, "last", "").await?;
        self.revisions.push(last);
        let (mut watch, mut events) = (Watch::open(&self.client, watch_all(start.min(last))).await?, Vec::new());
        while events.last().is_none_or(|event: &pb::Event| event.kv.as_ref().unwrap().mod_revision < last) {
            let response = watch.next().await?;
            if response.canceled {
                return Ok(format!("compacted at {}", self.position(response.compact_revision)));
            }
            events.extend(response.events);
        }
        for event in &mut events {
            // etcd has compacted the values before its oldest revision.
            event.prev_kv.take_if(|_| event.kv.as_ref().is_some_and(|kv| kv.mod_revision == start));
            self.keys(event.kv.iter_mut().chain(&mut event.prev_kv));
        }
        Ok(format!("{events:?}"))
    }
}

struct Random<'a> {
    rng: Rng,
    side: &'a Side,
}

impl Random<'_> {
    fn rarely(&mut self) -> bool {
        self.rng.u8(..6) == 0
    }

    fn key(&mut self) -> Bytes {
        bytes(self.rng.choice(["a", "a\0", "aa", "b", "b/1", "b/2", "c", "d"]).unwrap())
    }

    fn span(&mut self) -> (Bytes, Bytes) {
        (self.key(), [Bytes::new(), Bytes::new(), bytes("\0"), self.key()][self.rng.usize(..4)].clone())
    }

    fn value(&mut self) -> Bytes {
        bytes(["", "1", "2", "22"][self.rng.usize(..4)])
    }

    fn lease(&mut self) -> i64 {
        [0, 0, 0, 0, 1, 7][self.rng.usize(..6)]
    }

    /// Returns a recent revision, or sometimes a future one.
    fn past(&mut self) -> i64 {
        self.side.revision((self.side.revisions.len() + 1).saturating_sub(self.rng.usize(..20)))
    }

    fn maybe_past(&mut self) -> i64 {
        if self.rarely() { self.past() } else { 0 }
    }

    fn range(&mut self, may_be_past: bool) -> pb::RangeRequest {
        let ((key, range_end), sort_order) = (self.span(), self.rng.i32(0..3));
        // With a sort target alone, etcd applies the limit before it sorts.
        let sort_target = if sort_order == 0 { 0 } else { self.rng.i32(0..5) };
        pb::RangeRequest {
            key,
            range_end,
            limit: self.rng.i64(0..4),
            revision: if may_be_past && self.rng.bool() { self.past() } else { 0 },
            sort_order,
            sort_target,
            serializable: self.rarely(),
            keys_only: self.rarely(),
            count_only: self.rarely(),
            min_mod_revision: self.maybe_past(),
            max_mod_revision: self.maybe_past(),
            min_create_revision: self.maybe_past(),
            max_create_revision: self.maybe_past(),
        }
    }

    fn put(&mut self) -> pb::PutRequest {
        let (mut request, prev_kv) = (pb::PutRequest::default(), self.rng.bool());
        match self.rng.u8(..16) {
            0 => request.ignore_value = true,
            1 => (request.ignore_lease, request.value) = (true, self.value()),
            _ => (request.value, request.lease) = (self.value(), self.lease()),
        }
        pb::PutRequest { key: self.key(), prev_kv, ..request }
    }

    fn delete(&mut self) -> pb::DeleteRangeRequest {
        let ((key, range_end), prev_kv) = (self.span(), self.rng.bool());
        pb::DeleteRangeRequest { key, range_end, prev_kv }
    }

    fn compare(&mut self) -> pb::Compare {
        let ((key, range_end), target) = (self.span(), self.rng.i32(0..5));
        let target_union = Some(match target {
            0 => TargetUnion::Version(self.rng.i64(-1..3)),
            1 => TargetUnion::CreateRevision(self.past()),
            2 => TargetUnion::ModRevision(self.past()),
            3 => TargetUnion::Value(self.value()),
            _ => TargetUnion::Lease(self.lease()),
        });
        pb::Compare { result: self.rng.i32(0..4), target, key, range_end, target_union }
    }

    fn txn(&mut self, depth: u8) -> pb::TxnRequest {
        let compare = (0..self.rng.u8(..3)).map(|_| self.compare()).collect();
        let [success, failure] = [(); 2].map(|()| {
            // etcd overlooks some duplicate keys in nested transactions and in open ranges. Only the first nested
            // transaction therefore writes, and only single keys are deleted.
            let has_nested = depth < 2 && self.rarely();
            let first = has_nested.then(|| Request::RequestTxn(self.txn(depth + 1)));
            let rest = (0..self.rng.u8(..4)).map(|_| match self.rng.u8(..6) {
                0..3 if !has_nested => Request::RequestPut(self.put()),
                3 if !has_nested => {
                    Request::RequestDeleteRange(pb::DeleteRangeRequest { range_end: Bytes::new(), ..self.delete() })
                }
                _ => Request::RequestRange(self.range(false)),
            });
            let mut operations: Vec<Request> = rest.collect();
            operations.splice(..0, first);
            operations.into_iter().map(|request| pb::RequestOp { request: Some(request) }).collect()
        });
        pb::TxnRequest { compare, success, failure }
    }
}

fn variable(name: &str, default: u64) -> u64 {
    env::var(name).map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{name} is not a number: {text}")))
}

#[tokio::test]
async fn random_requests_behave_as_on_etcd() {
    let Ok(program) = env::var("CORACLE_TEST_ETCD") else {
        return coracle_test_scope::skip("etcd", "CORACLE_TEST_ETCD is not set");
    };
    let ((_cluster, coracle), (_etcd, client)) = (Etcd::start().await, RealEtcd::start(&program).await);
    let mut sides = [coracle.client.clone(), client].map(|client| Side { client, revisions: Vec::new() });
    for side in &mut sides {
        side.revisions.push(put(&side.client, "first", "").await.unwrap());
        compact(&side.client, side.revisions[0]).await.unwrap();
    }
    for seed in (variable("CORACLE_TEST_SEED", 0)..)
        .take(quick_or_full(200, 2000) * variable("CORACLE_TEST_FACTOR", 1) as usize)
    {
        let describe = |status: Status| (status.code(), status.message().to_owned());
        let ours = sides[0].step(seed).await.map_err(describe);
        assert_eq!(ours, sides[1].step(seed).await.map_err(describe), "seed {seed}");
    }
}
