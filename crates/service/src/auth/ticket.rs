//! Tickets: short-lived tokens for protocols that exchange a password for one, and then use it on any node.
//!
//! A ticket is a user's name and an expiry time, signed with a key that exists only in the issuing process's memory. A
//! shared secret would not do, because a backup contains all replicated data. The signature also covers the user's ID
//! and the credential's stored hash, which the ticket omits, so it no longer verifies once either has changed.

use std::{
    io,
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use aws_lc_rs::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};
use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use coracle::{
    client::Credentials,
    level::{
        Result,
        auth::{UserId, UserTable},
    },
};
use prost::Message;
use tokio::time::sleep;

use super::{
    AccessControl, Caller, REFRESH_TIMEOUT,
    caller::{Login, Proof},
    denied,
    secret::random,
};
use crate::{admin::LocalNode, listener::Peer};

const PREFIX: &str = "signed.";
const TTL: Duration = Duration::from_secs(3600);
const KEY_ID_BYTES: usize = 8;

/// A process's key for signing tickets.
pub(crate) struct SigningKey(Ed25519KeyPair);

impl SigningKey {
    pub(crate) fn generate() -> io::Result<SigningKey> {
        let pair = Ed25519KeyPair::from_seed_unchecked(&random::<32>()?);
        pair.map(SigningKey).map_err(|error| io::Error::other(format!("cannot create a signing key: {error}")))
    }

    pub(crate) fn public(&self) -> &[u8] {
        self.0.public_key().as_ref()
    }

    fn sign(&self, name: &str, id: UserId, credential_hash: &str, now: SystemTime) -> Ticket {
        let key_id = self.public()[..KEY_ID_BYTES].to_vec();
        let mut ticket =
            Ticket { name: name.to_owned(), expiry: unix_seconds(now + TTL), key_id, signature: Vec::new() };
        ticket.signature = self.0.sign(&ticket.signed_bytes(id, credential_hash)).as_ref().to_vec();
        ticket
    }
}

#[derive(Clone, Message)]
struct Ticket {
    #[prost(string, tag = "1")]
    name: String,
    /// Unix time in seconds.
    #[prost(uint64, tag = "2")]
    expiry: u64,
    /// The public key's first bytes. With the whole key, a ticket holder could test guesses at the credential's hash.
    #[prost(bytes = "vec", tag = "3")]
    key_id: Vec<u8>,
    #[prost(bytes = "vec", tag = "4")]
    signature: Vec<u8>,
}

impl Ticket {
    fn to_text(&self) -> String {
        format!("{PREFIX}{}", BASE64_URL_SAFE_NO_PAD.encode(self.encode_to_vec()))
    }

    /// Parses a ticket, unless it has expired.
    fn parse(text: &str, now: SystemTime) -> Option<Ticket> {
        let ticket = Ticket::decode(&BASE64_URL_SAFE_NO_PAD.decode(text.strip_prefix(PREFIX)?).ok()?[..]).ok()?;
        (ticket.key_id.len() == KEY_ID_BYTES && unix_seconds(now) < ticket.expiry).then_some(ticket)
    }

    fn signed_bytes(&self, id: UserId, credential_hash: &str) -> Vec<u8> {
        // User names cannot contain a colon.
        format!("{PREFIX}{}:{}:{}:{credential_hash}", self.expiry, id.0, self.name).into_bytes()
    }

    /// Returns the login if the signature matches one of the user's current credentials.
    fn verify(&self, public: &[u8], table: &UserTable) -> Option<Login> {
        let user = table.get(&self.name)?;
        let key = UnparsedPublicKey::new(&ED25519, public);
        let is_signed = |hash: &String| key.verify(&self.signed_bytes(user.id, hash), &self.signature).is_ok();
        let password = user.password.clone().filter(is_signed).map(Proof::Password);
        let proof = password.or_else(|| user.token.clone().filter(is_signed).map(Proof::Token))?;
        Some(Login::new(&self.name, user, proof))
    }
}

fn unix_seconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

/// Deletes the secret that version 0.1.2 stored for its tokens. It expires by itself, unless a client has made it
/// permanent.
pub(crate) async fn delete_secret(local: Arc<LocalNode>) {
    const KEY: &str = "!etcd!secret";
    const RETRY_INTERVAL: Duration = Duration::from_secs(1);
    let db = local.node.db();
    let delete = async || -> Result<()> {
        if db.get(KEY).await?.is_some() {
            db.del(KEY).await?;
            tracing::info!("deleted {KEY}, which etcd tokens no longer need");
        }
        Ok(())
    };
    while delete().await.is_err() {
        sleep(RETRY_INTERVAL).await;
    }
}

/// Issues a node's tickets, and verifies tickets from any member.
pub(crate) struct Tickets {
    pub(crate) access: AccessControl,
    pub(crate) local: Arc<LocalNode>,
    pub(crate) key: SigningKey,
}

impl Tickets {
    /// Checks a password, and returns a ticket. Returns `None` if the cluster has no users.
    pub(crate) async fn issue(&self, peer: &Peer, name: &str, password: &str) -> Result<Option<String>> {
        let credentials = Credentials::Password { user: name.to_owned(), password: password.to_owned() };
        let caller = self.access.log_in(peer, Some(&credentials)).await?;
        let Login::User { name, id, proof: Proof::Password(hash) | Proof::Token(hash) } = caller.login() else {
            return Ok(None);
        };
        Ok(Some(self.key.sign(name, *id, hash, SystemTime::now()).to_text()))
    }

    /// Like [`AccessControl::log_in`], with a ticket or a user's own token.
    pub(crate) async fn log_in(&self, peer: &Peer, token: Option<&str>) -> Result<Caller> {
        let access = &self.access;
        let Some(text) = token.filter(|token| token.starts_with(PREFIX)) else {
            return access.log_in(peer, token.map(|token| Credentials::Token(token.to_owned())).as_ref()).await;
        };
        access.admit(peer).await?;
        let ticket = Ticket::parse(text, SystemTime::now());
        if let Some(ticket) = &ticket
            && let Some(login) = self.verify(ticket).await
        {
            return Ok(access.caller(peer, login));
        }
        let table = access.table();
        if table.is_empty() {
            // Authentication was disabled after the ticket was issued.
            return access.log_in(peer, None).await;
        }
        let error = denied("invalid or expired token");
        let name = ticket.map(|ticket| ticket.name).filter(|name| table.contains_key(name));
        access.audit.of(peer, name.as_deref()).check_login(&error);
        Err(error)
    }

    async fn verify(&self, ticket: &Ticket) -> Option<Login> {
        let verify = async || ticket.verify(&self.local.token_key(&ticket.key_id).await?, &self.access.table());
        if let Some(login) = verify().await {
            return Some(login);
        }
        // This node may not have applied the credential, or the issuer's membership.
        self.access.refresh(REFRESH_TIMEOUT).await;
        verify().await
    }
}

#[cfg(test)]
mod tests {
    use coracle::level::auth::User;
    use proptest::prelude::*;

    use super::*;

    const ID: UserId = UserId(7);

    fn table(id: UserId, password: &str) -> UserTable {
        let user = Arc::new(User { id, password: Some(password.to_owned()), ..User::anyone() });
        [("ada".to_owned(), user.clone()), ("bob".to_owned(), user)].into()
    }

    #[test]
    fn ticket_is_bound_to_its_key_user_credential_and_expiry() {
        let key = SigningKey::generate().unwrap();
        let users = table(ID, "hash");
        let ticket = key.sign("ada", ID, "hash", UNIX_EPOCH);
        assert!(ticket.verify(key.public(), &users).is_some());
        for changed in [table(ID, "new hash"), table(UserId(8), "hash"), UserTable::new()] {
            assert!(ticket.verify(key.public(), &changed).is_none());
        }
        // A backup holds the user's ID and hash, but no signing key.
        let signature = SigningKey::generate().unwrap().sign("ada", ID, "hash", UNIX_EPOCH).signature;
        for forged in [
            Ticket { signature, ..ticket.clone() },
            Ticket { expiry: ticket.expiry + 1, ..ticket.clone() },
            Ticket { name: "bob".to_owned(), ..ticket.clone() },
        ] {
            assert!(forged.verify(key.public(), &users).is_none());
        }
        let is_valid_at = |age| Ticket::parse(&ticket.to_text(), UNIX_EPOCH + age).is_some();
        assert!(is_valid_at(TTL - Duration::from_secs(1)) && !is_valid_at(TTL));
    }

    proptest! {
        #[test]
        fn altered_ticket_is_rejected(at in any::<prop::sample::Index>(), flipped in 1..=u8::MAX) {
            let key = SigningKey::generate().unwrap();
            let mut bytes = key.sign("ada", ID, "hash", UNIX_EPOCH).encode_to_vec();
            *at.get_mut(&mut bytes) ^= flipped;
            let ticket = Ticket::parse(&format!("{PREFIX}{}", BASE64_URL_SAFE_NO_PAD.encode(bytes)), UNIX_EPOCH);
            let ticket = ticket.filter(|ticket| key.public().starts_with(&ticket.key_id));
            prop_assert!(ticket.and_then(|ticket| ticket.verify(key.public(), &table(ID, "hash"))).is_none());
        }
    }
}
