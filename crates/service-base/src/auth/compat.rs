//! Version 0.1.2's etcd tokens, the only kind that its nodes accept during a rolling upgrade.
//!
//! Such a token is a user's name and their encrypted credential, which is decrypted and checked like any other. The
//! encryption key is derived from the credential's stored hash and a secret in an ordinary key.

use std::{sync::Arc, time::Duration};

use aws_lc_rs::{aead, hkdf};
use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use coracle::{
    client::Credentials,
    level::store::KvExt,
    level::{Condition, Expiry, HandleOptions, ReadAt, Result, Step, StepResult, Transaction, internal::retry},
};
use tokio::time::sleep;

use super::{
    AccessControl,
    secret::{new_token, random},
};
use crate::admin::LocalNode;

pub(super) const PREFIX: &str = "ticket.";
const SECRET_KEY: &str = "!etcd!secret";
const SECRET_TTL: Duration = Duration::from_secs(3600);
const SALT_BYTES: usize = 16;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Derives a token's key. The random salt makes each key unique, so the nonce can be constant.
fn cipher(secret: &[u8], credential_hash: &str, salt: &[u8]) -> Option<(aead::LessSafeKey, aead::Nonce)> {
    let extracted = hkdf::Salt::new(hkdf::HKDF_SHA256, secret).extract(credential_hash.as_bytes());
    let key = aead::UnboundKey::from(extracted.expand(&[salt], &aead::CHACHA20_POLY1305).ok()?);
    Some((aead::LessSafeKey::new(key), aead::Nonce::assume_unique_for_key([0; aead::NONCE_LEN])))
}

fn open(secret: &[u8], credential_hash: &str, mut sealed: Vec<u8>) -> Option<String> {
    let (encrypted, salt) = sealed.split_last_chunk_mut::<SALT_BYTES>()?;
    let (key, nonce) = cipher(secret, credential_hash, &salt[..])?;
    String::from_utf8(key.open_in_place(nonce, aead::Aad::empty(), encrypted).ok()?.to_vec()).ok()
}

/// Returns a token, or `None` if there is no secret and the store cannot accept one.
pub(super) async fn encrypt(local: &LocalNode, credential_hash: &str, name: &str, password: &str) -> Option<String> {
    let value = new_token("").ok()?.into();
    let get = Step::Get(SECRET_KEY.into());
    let put = Step::Put { key: SECRET_KEY.into(), value, expiry: Expiry::After(SECRET_TTL) };
    let conditions = vec![Condition::Exists(SECRET_KEY.into())];
    let get_or_create = Transaction { conditions, then: vec![get.clone()], otherwise: vec![put, get] };
    let outcome = local.node.db().transact(get_or_create).await.ok()?;
    let Some(StepResult::Value(Some(secret))) = outcome.results.last() else { return None };
    let salt = random::<SALT_BYTES>().ok()?;
    let mut sealed = password.as_bytes().to_vec();
    let (key, nonce) = cipher(&secret.value, credential_hash, &salt)?;
    key.seal_in_place_append_tag(nonce, aead::Aad::empty(), &mut sealed).ok()?;
    sealed.extend(salt);
    let [name, sealed] = [name.as_bytes(), &sealed[..]].map(|part| BASE64_URL_SAFE_NO_PAD.encode(part));
    Some(format!("{PREFIX}{name}.{sealed}"))
}

/// Returns the credentials in a token, which is given without its prefix.
pub(super) async fn decrypt(access: &AccessControl, token: &str) -> Result<Option<Credentials>> {
    let Some((name, sealed)) = token.split_once('.') else { return Ok(None) };
    let [name, sealed] = [name, sealed].map(|part| BASE64_URL_SAFE_NO_PAD.decode(part).unwrap_or_default());
    let name = String::from_utf8(name).unwrap_or_default();
    // This node may not have applied the secret or the user yet.
    for at in [ReadAt::Stale, ReadAt::Linearizable] {
        let read = retry(&HandleOptions::default(), || access.kv.get_many(at, vec![SECRET_KEY.into()])).await;
        let (Some(secret), Some(user)) = (read?.value.pop().flatten(), access.table().get(&name).cloned()) else {
            continue;
        };
        let mut hashes = user.password.iter().chain(&user.token);
        if let Some(password) = hashes.find_map(|hash| open(&secret.value, hash, sealed.clone())) {
            return Ok(Some(Credentials::Password { user: name, password }));
        }
    }
    Ok(None)
}

/// Deletes the secret once no member needs it. It expires by itself, unless a client has made it permanent.
pub(crate) async fn delete_secret(local: Arc<LocalNode>) {
    let db = local.node.db();
    let delete = async || -> Result<()> {
        if db.get(SECRET_KEY).await?.is_some() {
            db.del(SECRET_KEY).await?;
            tracing::info!("deleted {SECRET_KEY}, which only the etcd tokens of version 0.1.2 needed");
        }
        Ok(())
    };
    while !local.all_members_sign_tokens() || delete().await.is_err() {
        sleep(RETRY_INTERVAL).await;
    }
}
