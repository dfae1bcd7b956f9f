//! Checks a restricted user's writes against the claims of renamed collections, from cluster format 19 on.
//!
//! The client's node checks them too, but its roles and claims may be older than those at the entry.

use coracle_core::ClusterFormat::V0_1_4;
use coracle_kv::{WriteRequest, reach::Reach};

use crate::{LevelMachine, command::Request, layout, owners::Actor, transaction::Fallible};

impl LevelMachine {
    /// Fails if a request reaches the rows of a collection whose current key the actor's roles do not cover.
    pub(crate) fn check_claims(&mut self, request: &Request<'_>) -> Fallible<()> {
        let Actor::Limited(id) = self.actor else { return Ok(()) };
        let Some(user) = self.users.get(id).filter(|_| self.format >= V0_1_4) else { return Ok(()) };
        let mut reach = Reach::new(user);
        match request {
            Request::Update(WriteRequest::Transaction(transaction), _) => reach.add_transaction(transaction),
            Request::Plain(steps, _) => steps.iter().for_each(|step| reach.add_step(step)),
            Request::Put(key, value, _) => reach.add_put(key, value),
            Request::Update(..) | Request::OpenSession(_) | Request::CloseSession(_) => {}
        }
        let checks = reach.into_checks()?;
        if checks.is_empty() {
            return Ok(());
        }
        let user = user.clone();
        for claims in checks {
            let mut verdict = Ok(None);
            if let Some(row) = claims.rows.single_key() {
                verdict =
                    self.current(row, true, |it| it.map_or(Ok(None), |(_, value)| claims.check(&user, row, value)))?;
            } else {
                self.write_pending()?;
                self.values().visit((&claims.rows, false), layout::FIRST_SCAN_ROWS, true, |row, _, value| {
                    verdict = claims.check(&user, layout::user_key(row), value);
                    verdict.is_ok()
                })?;
            }
            verdict?;
            self.meter.check()?;
        }
        Ok(())
    }
}
