//! Applies the roles for a renamed collection's current key to the rows that are still under a former key.

use std::ops::Bound;

use coracle::level::{
    Error, KeyRange, ReadAt, Result, Revision,
    auth::{User, UserRole},
    procedure::{ClaimCheck, Reach},
    store::{Call, Kv},
};

use crate::internal::probes;

/// Number of claims per read.
const PAGE_LEN: usize = 1024;

/// The claims that authorize a call.
///
/// A read is checked before and after it runs, because a claim may appear or disappear in between.
pub(super) struct Claims {
    checks: Vec<ClaimCheck>,
    /// The pinned revision that the call reads.
    at: Option<Revision>,
    /// The roles that the claims have granted, if the user's own roles do not cover the call.
    granted: Vec<UserRole>,
}

impl Claims {
    /// Returns `None` if the user's roles alone decide, as for almost all calls.
    pub(super) fn of(user: &User, call: &Call) -> Result<Option<Claims>> {
        if user.writes_everything() {
            return Ok(None);
        }
        probes::CALL_ROLES_READ.widen();
        let mut reach = Reach::new(user);
        reach.add_call(call);
        let checks = reach.into_checks()?;
        let at = if let Some(ReadAt::Revision(revision)) = call.read_at() { Some(revision) } else { None };
        Ok((!checks.is_empty()).then_some(Claims { checks, at, granted: Vec::new() }))
    }

    /// Checks a call against the user's roles and the claims.
    pub(super) fn authorize(&mut self, user: &User, call: &Call, kv: &dyn Kv) -> Result<()> {
        let granted = self.check(user, kv)?;
        if user.check_call(call).is_ok() {
            return Ok(());
        }
        self.granted = granted;
        User { roles: [&user.roles[..], &self.granted].concat(), ..user.clone() }.check_call(call)
    }

    /// Checks that the claims still authorize a read that has its answer.
    pub(super) fn confirm(&self, user: &User, kv: &dyn Kv) -> Result<()> {
        let granted = self.check(user, kv)?;
        if self.granted.is_empty() || self.granted == granted {
            return Ok(());
        }
        // Without their claim, the rows belong to the key in their names again.
        Err(Error::PermissionDenied("a Redis collection's rows have moved during the read".to_owned()))
    }

    /// Checks the claims in the local replica. Returns the roles for the rows that they let the user read.
    fn check(&self, user: &User, kv: &dyn Kv) -> Result<Vec<UserRole>> {
        // Only a store with a replica renames a collection without copying it.
        let Some(state) = kv.replica().map(|replica| replica.state()) else { return Ok(Vec::new()) };
        let behind = || Error::Unavailable("cannot check permissions: the node is catching up".to_owned());
        let epoch = state.epoch().filter(|_| self.at <= Some(state.applied())).ok_or_else(behind)?;
        let mut roles = Vec::new();
        for claims in &self.checks {
            let mut rest = claims.rows.clone();
            while !rest.is_empty() {
                let page = state.page(&rest, false, PAGE_LEN, self.at)?;
                for (row, value) in &page.entries {
                    roles.extend(claims.check(user, row, value)?);
                }
                let Some((last, _)) = page.entries.last().filter(|_| page.more) else { break };
                rest.from = Bound::Excluded(last.clone());
            }
        }
        if state.epoch() == Some(epoch) { Ok(roles) } else { Err(behind()) }
    }
}

/// Checks that the user may watch a range.
pub(super) fn check_watch(user: &User, range: &KeyRange) -> Result<()> {
    user.check_range(range)?;
    let mut reach = Reach::new(user);
    reach.add_history(range);
    reach.into_checks().map(drop)
}

#[cfg(test)]
mod tests {
    use std::{future::poll_fn, sync::Arc, time::Duration};

    use bytes::Bytes;
    use coracle::{
        client::Credentials,
        level::{
            Level, MemoryKv, Step,
            auth::{UserChange, UserCommand},
            history::{EventQuery, Position, RangeQuery},
            procedure::{CollectionHead, claim_row, elements_prefix},
            store::ReadRequest,
        },
        testing::TestCluster,
    };

    use super::*;
    use crate::{
        auth::{AccessControl, secret::hash_token},
        listener::Peer,
    };

    async fn log_in(access: &AccessControl, name: &str, role: UserRole) -> Arc<dyn Kv> {
        let token = name.repeat(16);
        let change = UserChange { roles: Some(vec![role]), token: Some(hash_token(&token)), ..UserChange::default() };
        access.users().unwrap().administer(UserCommand::Set { name: name.to_owned(), change }).await.unwrap();
        access.log_in(&Peer::with(false, None), Some(&Credentials::Token(token))).await.unwrap().kv()
    }

    /// Makes a call alone and in a pipeline.
    async fn is_denied(kv: &Arc<dyn Kv>, call: &Call) -> [bool; 2] {
        let mut pipeline = kv.pipeline().unwrap();
        let mut answers = Vec::new();
        pipeline.push(0, call.clone());
        pipeline.submit();
        poll_fn(|cx| pipeline.poll_answers(cx, &mut answers)).await;
        [kv.call(call.clone()).await, answers.remove(0).1].map(|answer| match answer {
            Err(Error::PermissionDenied(_)) => true,
            answer => answer.map(|_| false).unwrap(),
        })
    }

    fn reader(prefixes: &[&'static str]) -> User {
        User { roles: prefixes.iter().map(|prefix| UserRole::Read((*prefix).into())).collect(), ..User::anyone() }
    }

    fn count(prefix: &[u8]) -> Call {
        Call::Lookup { at: ReadAt::Linearizable, lookup: ReadRequest::Count(KeyRange::prefix(prefix)) }
    }

    #[test]
    fn user_without_the_role_causes_no_scan_of_the_claims() {
        let scans = |prefix| Claims::of(&reader(&[prefix]), &count(b"!redis!s+3:old")).unwrap().is_some();
        assert_eq!(["old", "other"].map(scans), [true, false]);
    }

    #[tokio::test]
    async fn read_that_depends_on_a_claim_is_denied_once_the_claim_is_gone() {
        let db = Level::new(Arc::new(MemoryKv::new()));
        let call = count(&elements_prefix(b"old", 7));
        for (user, is_allowed) in [(reader(&["new"]), false), (reader(&["old", "new"]), true)] {
            db.put(claim_row(b"old", 7), CollectionHead { version: 7, body: b"new" }.encode()).await.unwrap();
            let mut claims = Claims::of(&user, &call).unwrap().unwrap();
            claims.authorize(&user, &call, &**db.kv()).unwrap();
            // The collection has been renamed back, and has settled.
            db.del(claim_row(b"old", 7)).await.unwrap();
            assert_eq!(claims.confirm(&user, &**db.kv()).is_ok(), is_allowed);
        }
    }

    #[tokio::test]
    async fn rights_follow_the_current_key_of_a_renamed_collection() {
        // In this format, the state machine does not check claims.
        let cluster = TestCluster::start_with(1, |_, node| node.options(|it| it.replica.format_max = 15)).await;
        let db = Level::new(cluster.node(0).kv());
        let rows = KeyRange::prefix(elements_prefix(b"old", 7));
        let row = Bytes::from([&elements_prefix(b"old", 7)[..], b"ef"].concat());
        let head = CollectionHead { version: 7, body: b"new" }.encode();
        db.put(claim_row(b"old", 7), head.clone()).await.unwrap();
        db.put(&row, "secret").await.unwrap();
        let access = AccessControl::new(cluster.node(0).kv(), None).unwrap();
        log_in(&access, "root", UserRole::Admin).await;
        let old = log_in(&access, "old", UserRole::Write("old".into())).await;
        let new = log_in(&access, "new", UserRole::Read("new".into())).await;

        let get = |at| Call::GetMany { at, keys: vec![row.clone()] };
        let lookup = |lookup| Call::Lookup { at: ReadAt::Linearizable, lookup };
        let range =
            |revision| lookup(ReadRequest::Range(Box::new(RangeQuery { revision, ..RangeQuery::new(rows.clone()) })));
        for read in [get(ReadAt::Stale), range(None), lookup(ReadRequest::Count(rows.clone()))] {
            assert_eq!(
                [is_denied(&old, &read).await, is_denied(&new, &read).await],
                [[true; 2], [false; 2]],
                "{read:?}"
            );
        }
        for step in [Step::put(&row, ""), Step::get(&row), Step::clear(rows.clone()), Step::put("old", &head)] {
            assert_eq!(is_denied(&old, &Call::write(vec![step], None)).await, [true; 2]);
        }
        let scan = async || Level::new(old.clone()).prefix("!redis!s+3:old").collect_all().await;
        assert!(matches!(scan().await, Err(Error::PermissionDenied(_))));

        // The history remains inaccessible after the rows have moved.
        let pinned = old.call(Call::Snapshot { hold: Duration::from_secs(600) }).await.unwrap().try_into().unwrap();
        db.del(&row).await.unwrap();
        db.del(claim_row(b"old", 7)).await.unwrap();
        assert_eq!(scan().await, Ok(Vec::new()));
        let events = EventQuery { range: rows.clone(), from: Position::before(pinned), values: true, previous: true };
        for read in [get(ReadAt::Revision(pinned)), range(Some(pinned)), lookup(ReadRequest::Events(events))] {
            assert_eq!(is_denied(&old, &read).await, [true; 2], "{read:?}");
        }
        assert!(matches!(Level::new(old).watch(rows).await, Err(Error::PermissionDenied(_))));
    }
}
