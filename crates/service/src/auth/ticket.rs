//! Tickets: short-lived tokens for protocols that exchange a password for one, and then use it on any node.
//!
//! A ticket is a user's name, signed with both a cluster secret and the stored hash of the user's credential. The
//! secret is a key that expires, after which new connections need new tickets. A client that can read or write that key
//! still lacks the hash.

use std::time::Duration;

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use coracle::{
    client::Credentials,
    level::{
        Condition, Error, Expiry, HandleOptions, Outcome, ReadAt, Result, Step, StepResult, Transaction,
        handle::Sessions, store::WriteRequest,
    },
};
use ring::hmac;

use super::{
    AccessControl, Caller,
    caller::{Login, Proof},
    denied,
    secret::new_token,
};
use crate::listener::Peer;

const SECRET_KEY: &str = "!etcd!secret";
const SECRET_TTL: Duration = Duration::from_secs(3600);
const PREFIX: &str = "ticket.";

fn signing_key(credential_hash: &str) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, credential_hash.as_bytes())
}

impl AccessControl {
    /// Checks a password, and returns a ticket. Returns `None` if the cluster has no users.
    pub(crate) async fn issue_ticket(&self, peer: &Peer, name: &str, password: &str) -> Result<Option<String>> {
        let credentials = Credentials::Password { user: name.to_owned(), password: password.to_owned() };
        let caller = self.log_in(peer, Some(&credentials)).await?;
        let Login::User { name, proof: Proof::Password(hash) | Proof::Token(hash), .. } = caller.login() else {
            return Ok(None);
        };
        let signature = hmac::sign(&signing_key(hash), &self.secret().await?);
        let [name, signature] = [name.as_bytes(), signature.as_ref()].map(|part| BASE64_URL_SAFE_NO_PAD.encode(part));
        Ok(Some(format!("{PREFIX}{name}.{signature}")))
    }

    /// Returns the secret, and creates it if necessary.
    async fn secret(&self) -> Result<bytes::Bytes> {
        let value = new_token("").map_err(|error| Error::Unavailable(error.to_string()))?.into();
        let put = Step::Put { key: SECRET_KEY.into(), value, expiry: Expiry::After(SECRET_TTL) };
        let (conditions, get) = (vec![Condition::Exists(SECRET_KEY.into())], Step::Get(SECRET_KEY.into()));
        let update =
            WriteRequest::Transaction(Transaction { conditions, then: vec![get.clone()], otherwise: vec![put, get] });
        let response = Sessions::retry(&HandleOptions::default(), || self.kv.update(update.clone(), None)).await?;
        match Outcome::try_from(response)?.results.pop() {
            Some(StepResult::Value(Some(secret))) => Ok(secret.value),
            _ => Err(Error::Protocol("unexpected response type".to_owned())),
        }
    }

    /// Like [`AccessControl::log_in`], with a ticket or a user's own token.
    pub(crate) async fn log_in_with_ticket(&self, peer: &Peer, token: Option<&str>) -> Result<Caller> {
        let Some((name, signature)) = token.and_then(|token| token.strip_prefix(PREFIX)?.split_once('.')) else {
            return self.log_in(peer, token.map(|token| Credentials::Token(token.to_owned())).as_ref()).await;
        };
        peer.check_tls()?;
        let [name, signature] = [name, signature].map(|part| BASE64_URL_SAFE_NO_PAD.decode(part).unwrap_or_default());
        let name = String::from_utf8(name).unwrap_or_default();
        // This node may not have applied the secret or the user yet.
        for at in [ReadAt::Stale, ReadAt::Linearizable] {
            let read =
                Sessions::retry(&HandleOptions::default(), || self.kv.get_many(at, vec![SECRET_KEY.into()])).await;
            let (Some(secret), Some(user)) = (read?.value.pop().flatten(), self.table().get(&name).cloned()) else {
                continue;
            };
            let is_signer = |hash: &String| hmac::verify(&signing_key(hash), &secret.value, &signature).is_ok();
            let password = user.password.clone().filter(is_signer).map(Proof::Password);
            if let Some(proof) = password.or_else(|| user.token.clone().filter(is_signer).map(Proof::Token)) {
                return Ok(Caller::new(self.clone(), Login::new(&name, &user, proof)));
            }
        }
        Err(denied("invalid or expired token"))
    }
}
