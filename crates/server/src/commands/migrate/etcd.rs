//! A connection to etcd that survives elections, lost members and expired tokens.

use std::time::{Duration, Instant};

use coracle::client::{ClientOptions, address_endpoint};
use coracle_etcd::{
    internal::{Client, Code as StatusCode, Status},
    pb,
};
use tokio::time::sleep;

use super::connection::RETRY_PAUSE;
use crate::common::{
    exit::{Code, Failure, Outcome},
    parse::HTTPS,
};

pub(crate) struct Etcd {
    /// The members' addresses, and their clients without a token. The first is in use.
    members: Vec<(String, Client)>,
    login: Option<(String, String)>,
    /// The first member's authenticated client.
    session: Option<Client>,
    timeout: Duration,
    /// The cluster that has responded first.
    cluster: Option<u64>,
    /// The revision of the last write.
    written: i64,
}

impl Etcd {
    /// Prepares the connections. `addresses` must not be empty.
    pub(crate) fn new(
        addresses: &[String],
        options: &ClientOptions,
        login: Option<(String, String)>,
        timeout: Duration,
    ) -> Outcome<Etcd> {
        let mut members = Vec::new();
        for address in addresses {
            let endpoint = address_endpoint(address.trim_start_matches(HTTPS), options)
                .map_err(|error| Failure::new(Code::Configuration, error.to_string()))?;
            let channel = endpoint.connect_timeout(options.connect).timeout(timeout).connect_lazy();
            members.push((address.clone(), Client::new(channel)));
        }
        Ok(Etcd { members, login, session: None, timeout, cluster: None, written: 0 })
    }

    pub(crate) async fn range(&mut self, request: pb::RangeRequest) -> Result<pb::RangeResponse, Status> {
        let response: pb::RangeResponse = self.retry(async |it| it.call("kv/range", request.clone()).await).await?;
        self.check(response.header.unwrap_or_default(), self.written).map(|()| response)
    }

    /// Writes at least one key, in a transaction.
    pub(crate) async fn put(&mut self, puts: &[pb::PutRequest]) -> Result<(), Status> {
        let operation =
            |put: &pb::PutRequest| pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put.clone())) };
        let request = pb::TxnRequest { success: puts.iter().map(operation).collect(), ..Default::default() };
        let response: pb::TxnResponse = self.retry(async |it| it.call("kv/txn", request.clone()).await).await?;
        let header = response.header.unwrap_or_default();
        self.check(header, self.written.saturating_add(1))?;
        self.written = header.revision;
        Ok(())
    }

    /// Fails if another cluster has taken over the address, or if etcd has lost writes.
    pub(crate) async fn confirm(&mut self) -> Result<(), Status> {
        self.range(pb::RangeRequest { key: "\0".into(), count_only: true, ..Default::default() }).await.map(drop)
    }

    /// An emptied etcd keeps its cluster ID, so the revision is checked too.
    fn check(&mut self, header: pb::ResponseHeader, revision_min: i64) -> Result<(), Status> {
        if *self.cluster.get_or_insert(header.cluster_id) == header.cluster_id && header.revision >= revision_min {
            return Ok(());
        }
        Err(Status::unavailable(format!("{} has lost data, or belongs to another cluster", self.members[0].0)))
    }

    /// Makes an idempotent call. Until the first range has been read, each member is tried only once, so that a wrong
    /// address or password is reported at once.
    pub(crate) async fn retry<T>(&mut self, call: impl AsyncFn(&Client) -> Result<T, Status>) -> Result<T, Status> {
        let mut first_failure = None;
        let mut unreachable = Vec::new();
        loop {
            let status = match self.attempt(&call).await {
                Err(status) if is_transient(&status) || self.login.is_some() && is_logged_out(&status) => status,
                result => return result,
            };
            if first_failure.get_or_insert_with(Instant::now).elapsed() >= self.timeout && self.cluster.is_some() {
                // No key is to blame, whatever the code says.
                return Err(Status::unavailable(status.message()));
            }
            if self.cluster.is_none() {
                unreachable.push(format!("{}: {}", self.members[0].0, status.message()));
                if unreachable.len() == self.members.len() {
                    return Err(Status::new(status.code(), unreachable.join("; ")));
                }
            }
            self.session = None;
            self.members.rotate_left(1);
            sleep(RETRY_PAUSE).await;
        }
    }

    async fn attempt<T>(&mut self, call: &impl AsyncFn(&Client) -> Result<T, Status>) -> Result<T, Status> {
        if let Some(session) = &self.session {
            return call(session).await;
        }
        let mut client = self.members[0].1.clone();
        if let Some((user, password)) = self.login.clone() {
            client.authenticate(user, password).await.map_err(|status| match status.code() {
                // Callers would take this code for a rejected key.
                StatusCode::InvalidArgument => Status::permission_denied(status.message()),
                _ => status,
            })?;
        }
        call(self.session.insert(client)).await
    }
}

pub(super) fn is_transient(status: &Status) -> bool {
    use StatusCode::{Cancelled, DeadlineExceeded, Internal, Unavailable, Unknown};
    matches!(status.code(), Unavailable | Cancelled | Unknown | DeadlineExceeded | Internal)
        || status.message() == "etcdserver: too many requests"
}

/// etcd's own client also recognizes these errors by their texts.
fn is_logged_out(status: &Status) -> bool {
    status.code() == StatusCode::Unauthenticated
        || matches!(status.message(), "etcdserver: revision of auth store is old" | "etcdserver: user name is empty")
}
