//! Tickets: short-lived tokens for protocols that exchange a password for one, and then use it on any node.
//!
//! A ticket is a user's name and their encrypted credential, which a node decrypts and checks like any other. A
//! signature would not do: a backup contains everything that the nodes share, so its holder could sign tickets.
//!
//! The encryption key is derived from a cluster secret and the credential's stored hash. The secret is a key that
//! expires, after which new connections need new tickets. A client that can read that key still lacks the hash.

use std::time::Duration;

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use coracle::{
    client::Credentials,
    level::{
        Condition, Error, Expiry, HandleOptions, Outcome, ReadAt, Result, Step, StepResult, Transaction,
        handle::Sessions, store::WriteRequest,
    },
};
use ring::{aead, hkdf};

use super::{
    AccessControl, Caller,
    caller::{Login, Proof},
    denied,
    secret::{new_token, random},
};
use crate::listener::Peer;

const SECRET_KEY: &str = "!etcd!secret";
const SECRET_TTL: Duration = Duration::from_secs(3600);
const PREFIX: &str = "ticket.";
const SALT_BYTES: usize = 16;

/// Derives a ticket's key. The random salt makes each key unique, so the nonce can be constant.
fn cipher(secret: &[u8], credential_hash: &str, salt: &[u8]) -> Option<(aead::LessSafeKey, aead::Nonce)> {
    let extracted = hkdf::Salt::new(hkdf::HKDF_SHA256, secret).extract(credential_hash.as_bytes());
    let key = aead::UnboundKey::from(extracted.expand(&[salt], &aead::CHACHA20_POLY1305).ok()?);
    Some((aead::LessSafeKey::new(key), aead::Nonce::assume_unique_for_key([0; aead::NONCE_LEN])))
}

pub(super) fn seal(secret: &[u8], credential_hash: &str, name: &str, password: &str) -> Option<String> {
    let (salt, mut sealed) = (random::<SALT_BYTES>().ok()?, password.as_bytes().to_vec());
    let (key, nonce) = cipher(secret, credential_hash, &salt)?;
    key.seal_in_place_append_tag(nonce, aead::Aad::empty(), &mut sealed).ok()?;
    sealed.extend(salt);
    let [name, sealed] = [name.as_bytes(), &sealed[..]].map(|part| BASE64_URL_SAFE_NO_PAD.encode(part));
    Some(format!("{PREFIX}{name}.{sealed}"))
}

fn open(secret: &[u8], credential_hash: &str, mut sealed: Vec<u8>) -> Option<String> {
    let (encrypted, salt) = sealed.split_last_chunk_mut::<SALT_BYTES>()?;
    let (key, nonce) = cipher(secret, credential_hash, &salt[..])?;
    String::from_utf8(key.open_in_place(nonce, aead::Aad::empty(), encrypted).ok()?.to_vec()).ok()
}

impl AccessControl {
    /// Checks a password, and returns a ticket. Returns `None` if the cluster has no users.
    pub(crate) async fn issue_ticket(&self, peer: &Peer, name: &str, password: &str) -> Result<Option<String>> {
        let credentials = Credentials::Password { user: name.to_owned(), password: password.to_owned() };
        let caller = self.log_in(peer, Some(&credentials)).await?;
        let Login::User { name, proof: Proof::Password(hash) | Proof::Token(hash), .. } = caller.login() else {
            return Ok(None);
        };
        let ticket = seal(&self.secret().await?, hash, name, password);
        ticket.map(Some).ok_or_else(|| Error::Unavailable("cannot create a token".to_owned()))
    }

    /// Returns the secret, and creates it if necessary.
    pub(super) async fn secret(&self) -> Result<bytes::Bytes> {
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
        let Some((name, sealed)) = token.and_then(|token| token.strip_prefix(PREFIX)?.split_once('.')) else {
            return self.log_in(peer, token.map(|token| Credentials::Token(token.to_owned())).as_ref()).await;
        };
        peer.check_tls()?;
        let [name, sealed] = [name, sealed].map(|part| BASE64_URL_SAFE_NO_PAD.decode(part).unwrap_or_default());
        let name = String::from_utf8(name).unwrap_or_default();
        // This node may not have applied the secret or the user yet.
        for at in [ReadAt::Stale, ReadAt::Linearizable] {
            let read =
                Sessions::retry(&HandleOptions::default(), || self.kv.get_many(at, vec![SECRET_KEY.into()])).await;
            let (Some(secret), Some(user)) = (read?.value.pop().flatten(), self.table().get(&name).cloned()) else {
                continue;
            };
            let mut hashes = user.password.iter().chain(&user.token);
            if let Some(password) = hashes.find_map(|hash| open(&secret.value, hash, sealed.clone())) {
                return self.log_in(peer, Some(&Credentials::Password { user: name, password })).await;
            }
        }
        if self.table().is_empty() {
            // Authentication was disabled after the ticket was issued.
            return self.log_in(peer, None).await;
        }
        let error = denied("invalid or expired token");
        self.audit.of(peer, self.table().contains_key(&name).then_some(name.as_str())).check_login(&error);
        Err(error)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn only_an_intact_ticket_opens(password in ".*", garbage in any::<Vec<u8>>(), at in any::<prop::sample::Index>()) {
            let ticket = seal(b"secret", "hash", "ada", &password).unwrap();
            let mut sealed = BASE64_URL_SAFE_NO_PAD.decode(ticket.rsplit('.').next().unwrap()).unwrap();
            prop_assert_eq!(open(b"secret", "hash", sealed.clone()), Some(password));
            prop_assert_eq!(open(b"later", "hash", sealed.clone()), None);
            prop_assert_eq!(open(b"secret", "guess", sealed.clone()), None);
            *at.get_mut(&mut sealed) ^= 1;
            prop_assert_eq!((open(b"secret", "hash", sealed), open(b"secret", "hash", garbage)), (None, None));
        }
    }
}
