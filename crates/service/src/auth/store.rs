//! A store wrapper that enforces a user's roles.
//!
//! The state machine checks writes again, against the roles at their log position. The store itself tracks who owns
//! snapshots, pins, sessions and leases.

use std::{
    collections::HashMap,
    pin::Pin,
    slice,
    sync::Arc,
    task::{Context, Poll, ready},
};

use coracle::level::{
    Changes, Error, KeyRange, Result, Step, Transaction, Versioned,
    auth::User,
    procedure::LocalReplica,
    store::{self, Answer, Call, ChangeStream, Kv, Pipeline, ReadResponse, WatchSpec, WriteRequest, ended_watch},
};
use futures_util::{Stream, future::BoxFuture};

use super::{
    Audit, Caller,
    claims::{Claims, check_watch},
};
use crate::internal::probes;

/// Maximum number of key bytes shown in an error.
const SHOWN_KEY_BYTES: usize = 100;

pub(super) struct CheckedKv {
    caller: Caller,
    kv: Arc<dyn Kv>,
    audit: Option<Audit>,
}

impl CheckedKv {
    pub(super) fn new(caller: Caller, kv: Arc<dyn Kv>, audit: Option<Audit>) -> CheckedKv {
        CheckedKv { caller, kv, audit }
    }
}

/// Returns whether the caller's roles are unchanged since a read was authorized. Otherwise the read could reveal writes
/// that the user may not see.
fn is_same(caller: &Caller, user: &Arc<User>) -> bool {
    caller.user().is_ok_and(|now| now == *user)
}

fn changed() -> Error {
    Error::Unavailable("permissions changed during the request; retry it".to_owned())
}

/// Checks a call against the user's roles. The error names the user, and the key if a single one is to blame.
///
/// Returns the claims to check again once a read has its answer.
fn check_call(caller: &Caller, user: &User, call: &Call, kv: &dyn Kv) -> Result<Option<Claims>> {
    let mut claims = Claims::of(user, call)?;
    let checked = match &mut claims {
        None => user.check_call(call),
        Some(claims) => claims.authorize(user, call, kv),
    };
    match (checked, caller.name()) {
        (Err(Error::PermissionDenied(_)), Some(name)) => {
            Err(Error::PermissionDenied(format!("user {name:?} cannot {}", denied_action(user, call))))
        }
        (checked, _) => checked.map(|()| claims.filter(|_| call.read_at().is_some())),
    }
}

/// Describes the action that the user's roles do not permit.
fn denied_action(user: &User, call: &Call) -> String {
    let show = |verb: &str, key: &[u8]| {
        let ellipsis = if key.len() > SHOWN_KEY_BYTES { "..." } else { "" };
        format!("{verb} key \"{}{ellipsis}\"", key[..key.len().min(SHOWN_KEY_BYTES)].escape_ascii())
    };
    let denied_step = |step: &Step| {
        let action = match step {
            Step::Get(key) => show("read", key),
            Step::Put { key, .. } | Step::Delete(key) | Step::Increment(key, _) => show("write", key),
            _ => return None,
        };
        let alone = Transaction { then: vec![step.clone()], ..Transaction::default() };
        user.check_update(&WriteRequest::Transaction(alone)).is_err().then_some(action)
    };
    let action = match call {
        Call::GetMany { keys, .. } | Call::ContainsMany { keys, .. } => {
            keys.iter().find(|key| user.check_keys(slice::from_ref(key)).is_err()).map(|key| show("read", key))
        }
        Call::Commit { txn, .. } => Transaction::from(txn.clone()).then.iter().find_map(denied_step),
        Call::Update { update: WriteRequest::Transaction(transaction), .. } => {
            transaction.then.iter().chain(&transaction.otherwise).find_map(denied_step)
        }
        Call::After { write, .. } => return denied_action(user, write),
        _ => None,
    };
    action.unwrap_or_else(|| if call.read_at().is_some() { "read these keys" } else { "make this request" }.to_owned())
}

/// Checks the answer to a read. `is_same_user` reports whether the caller still has the roles that allowed the read.
fn check_answer(user: &User, answer: &Answer, is_same_user: impl FnOnce() -> bool) -> Result<()> {
    match answer {
        // A lease's keys are known only from the answer.
        Answer::Found(Versioned { value: ReadResponse::Lease(Some(lease)), .. }) => user.check_keys(&lease.keys)?,
        Answer::Values(_) | Answer::Contained(_) | Answer::Page(_) | Answer::Found(_) => {}
        _ => return Ok(()),
    }
    if probes::READ_ROLES_CHANGED.finds(!is_same_user()) { Err(changed()) } else { Ok(()) }
}

/// Describes a call for the audit log.
fn kind(call: &Call) -> &'static str {
    if call.read_at().is_some() { "read" } else { "write" }
}

fn record<T>(audit: Option<&Audit>, request: &str, result: &Result<T>) {
    if let Some(audit) = audit {
        audit.check(request, result);
    }
}

#[tonic::async_trait]
impl store::Kv for CheckedKv {
    async fn call(&self, call: Call) -> Result<Answer> {
        let kind = kind(&call);
        let result = async {
            let user = self.caller.data_user()?;
            let claims = check_call(&self.caller, &user, &call, &*self.kv)?;
            let answer = self.kv.call(call).await?;
            check_answer(&user, &answer, || is_same(&self.caller, &user))?;
            claims.map(|claims| claims.confirm(&user, &*self.kv)).transpose()?;
            Ok(answer)
        }
        .await;
        record(self.audit.as_ref(), kind, &result);
        result
    }

    fn pipeline(&self) -> Option<Box<dyn Pipeline>> {
        let pipeline = self.kv.pipeline()?;
        let caller = self.caller.clone();
        let audit = self.audit.clone();
        Some(Box::new(CheckedPipeline {
            caller,
            audit,
            pipeline,
            user: None,
            kv: self.kv.clone(),
            claims: HashMap::new(),
            in_flight: 0,
            rejected: Vec::new(),
        }))
    }

    fn watch(&self, spec: WatchSpec) -> ChangeStream {
        let caller = self.caller.clone();
        let range = spec.range.clone();
        let version = self.caller.version();
        let checked = caller.data_user().and_then(|user| check_watch(&user, &range));
        record(self.audit.as_ref(), "watch", &checked);
        match checked {
            Ok(()) => {
                let changed = Box::pin(caller.clone().changed(version));
                Box::pin(CheckedWatch { caller, range, version, changed, changes: Some(self.kv.watch(spec)) })
            }
            Err(error) => ended_watch(error),
        }
    }

    /// Only the Redis port uses the replica, and it checks each key against the caller's roles.
    fn replica(&self) -> Option<Arc<dyn LocalReplica>> {
        self.kv.replica()
    }
}

/// A pipeline that checks each call against the caller's roles.
struct CheckedPipeline {
    caller: Caller,
    audit: Option<Audit>,
    pipeline: Box<dyn Pipeline>,
    /// The user whose roles authorized all in-flight calls, and the user table version at that time.
    user: Option<(u64, Arc<User>)>,
    in_flight: usize,
    kv: Arc<dyn Kv>,
    /// The claims to check again for reads in flight, by their numbers.
    claims: HashMap<u64, Claims>,
    /// Errors for calls that were rejected before they reached the store.
    rejected: Vec<(u64, Result<Answer>)>,
}

impl CheckedPipeline {
    fn check(&mut self, call: &Call) -> Result<Option<Claims>> {
        self.caller.check_not_removed()?;
        // The version is read before the user, so that the next call notices a change in between.
        let version = self.caller.version();
        if let Some((known, user)) = &self.user
            && *known == version
        {
            return check_call(&self.caller, user, call, &*self.kv);
        }
        let user = self.caller.user()?;
        let claims = check_call(&self.caller, &user, call, &*self.kv)?;
        if self.in_flight > 0 && self.user.as_ref().is_none_or(|(_, known)| *known != user) {
            return Err(changed());
        }
        self.user = Some((version, user));
        Ok(claims)
    }
}

impl Pipeline for CheckedPipeline {
    fn push(&mut self, number: u64, call: Call) {
        let checked = self.check(&call);
        record(self.audit.as_ref(), kind(&call), &checked);
        match checked {
            Ok(claims) => {
                self.claims.extend(claims.map(|claims| (number, claims)));
                self.in_flight += 1;
                self.pipeline.push(number, call);
            }
            Err(error) => self.rejected.push((number, Err(error))),
        }
    }

    fn supports_order(&self) -> bool {
        self.pipeline.supports_order()
    }

    fn submit(&mut self) {
        self.pipeline.submit();
    }

    fn poll_answers(&mut self, cx: &mut Context<'_>, answers: &mut Vec<(u64, Result<Answer>)>) -> Poll<()> {
        if !self.rejected.is_empty() {
            answers.append(&mut self.rejected);
            return Poll::Ready(());
        }
        let before = answers.len();
        ready!(self.pipeline.poll_answers(cx, answers));
        self.in_flight = self.in_flight.saturating_sub(answers.len() - before);
        let Some((version, user)) = &self.user else { return Poll::Ready(()) };
        let is_same = self.caller.version() == *version || is_same(&self.caller, user);
        for (number, answer) in &mut answers[before..] {
            if !self.claims.is_empty()
                && let Some(Err(error)) = self.claims.remove(number).map(|claims| claims.confirm(user, &*self.kv))
            {
                *answer = Err(error);
            }
            if let Ok(unchecked) = answer
                && let Err(error) = check_answer(user, unchecked, || is_same)
            {
                *answer = Err(error);
            }
            // Calls that pass the role check are mostly denied because of ownership.
            record(self.audit.as_ref(), "use a lease, session or snapshot", answer);
        }
        Poll::Ready(())
    }
}

/// A watch that closes once the user may no longer read the watched keys.
struct CheckedWatch {
    caller: Caller,
    range: KeyRange,
    /// The user table version against which the range was checked.
    version: u64,
    /// Completes when the user table changes.
    changed: BoxFuture<'static, ()>,
    /// `None` once the watch has closed.
    changes: Option<ChangeStream>,
}

impl CheckedWatch {
    /// Checks the range again if users have changed.
    fn check(&mut self) -> Result<()> {
        self.caller.check_not_removed()?;
        let version = self.caller.version();
        if version != self.version {
            let checked = self.caller.user().and_then(|user| check_watch(&user, &self.range));
            if probes::WATCH_ROLES_CHANGED.finds(checked.is_err()) {
                return checked;
            }
            self.version = version;
            self.changed = Box::pin(self.caller.clone().changed(version));
        }
        Ok(())
    }
}

impl Stream for CheckedWatch {
    type Item = Result<Changes>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Changes>>> {
        loop {
            let Some(changes) = &mut self.changes else { return Poll::Ready(None) };
            let next = changes.as_mut().poll_next(cx);
            // The store publishes user changes before later key changes. Checking any earlier could miss a role change
            // that precedes these changes.
            if let Err(error) = self.check() {
                self.changes = None;
                return Poll::Ready(Some(Err(error)));
            }
            match next {
                Poll::Pending => ready!(self.changed.as_mut().poll(cx)),
                ready => return ready,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use bytes::Bytes;
    use coracle::level::{
        MemoryKv, ReadAt, Revision, Step,
        auth::{UserChange, UserCommand, UserRole},
        store::KvPipeline,
    };
    use futures_util::{StreamExt, stream};

    use super::{super::AccessControl, *};

    /// Adds the first user. Unauthenticated clients then lose access.
    async fn add_user(access: &AccessControl) {
        let change =
            UserChange { roles: Some(vec![UserRole::Admin]), has_certificate: Some(true), ..UserChange::default() };
        access.users().unwrap().administer(UserCommand::Set { name: "ada".to_owned(), change }).await.unwrap();
    }

    fn read() -> Call {
        Call::GetMany { at: ReadAt::Linearizable, keys: vec![Bytes::from("k")] }
    }

    async fn answers(pipeline: &mut CheckedPipeline) -> Vec<(u64, Result<Answer>)> {
        let mut answers = Vec::new();
        poll_fn(|cx| pipeline.poll_answers(cx, &mut answers)).await;
        answers
    }

    #[tokio::test]
    async fn calls_in_flight_are_checked_again_after_a_change_of_the_user() {
        let kv = Arc::new(MemoryKv::new());
        let access = AccessControl::new(kv.clone(), None).unwrap();
        let inner = Box::new(KvPipeline::new(kv.clone()));
        let mut pipeline = CheckedPipeline {
            caller: access.anyone(),
            audit: None,
            pipeline: inner,
            kv,
            claims: HashMap::new(),
            user: None,
            in_flight: 0,
            rejected: Vec::new(),
        };
        pipeline.push(1, read());
        assert!(matches!(answers(&mut pipeline).await[..], [(1, Ok(Answer::Values(_)))]));

        pipeline.push(2, read());
        pipeline.push(3, Call::write(vec![Step::put("k", "")], None));
        add_user(&access).await;
        pipeline.push(4, read());
        assert!(matches!(answers(&mut pipeline).await[..], [(4, Err(Error::Unauthenticated(_)))]));
        let mut rest = Vec::new();
        while rest.len() < 2 {
            rest.extend(answers(&mut pipeline).await);
        }
        rest.sort_by_key(|(number, _)| *number);
        let is_expected = matches!(rest[..], [(2, Err(Error::Unavailable(_))), (3, Ok(Answer::Committed(_)))]);
        assert!(is_expected, "{rest:?}");
    }

    #[tokio::test]
    async fn watch_does_not_return_changes_after_the_loss_of_access() {
        let access = AccessControl::new(Arc::new(MemoryKv::new()), None).unwrap();
        let caller = access.anyone();
        let version = access.version();
        let changed = Box::pin(caller.clone().changed(version));
        // The user loses access while the watch is fetching the changes.
        let changes = stream::once(async move {
            add_user(&access).await;
            Ok::<_, Error>(Changes { revision: Revision(2), changes: Vec::new() })
        });
        let changes: Option<ChangeStream> = Some(Box::pin(changes));
        let mut watch = CheckedWatch { caller, range: KeyRange::all(), version, changed, changes };
        assert!(matches!(watch.next().await, Some(Err(Error::Unauthenticated(_)))));
    }
}
