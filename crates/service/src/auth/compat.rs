//! The etcd tokens of version 0.1.2, which its nodes keep issuing during a rolling upgrade.
//!
//! Such a token is a user's name and their encrypted credential, which is decrypted and checked like any other. The
//! encryption key is derived from the credential's stored hash and a secret in an ordinary key.

use std::{sync::Arc, time::Duration};

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use coracle::{
    client::Credentials,
    level::{HandleOptions, ReadAt, Result, handle::Sessions},
};
use ring::{aead, hkdf};
use tokio::time::sleep;

use super::AccessControl;
use crate::admin::LocalNode;

pub(super) const PREFIX: &str = "ticket.";
const SECRET_KEY: &str = "!etcd!secret";
const SALT_BYTES: usize = 16;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

fn open(secret: &[u8], credential_hash: &str, mut sealed: Vec<u8>) -> Option<String> {
    let (encrypted, salt) = sealed.split_last_chunk_mut::<SALT_BYTES>()?;
    let extracted = hkdf::Salt::new(hkdf::HKDF_SHA256, secret).extract(credential_hash.as_bytes());
    let key = aead::LessSafeKey::new(extracted.expand(&[&salt[..]], &aead::CHACHA20_POLY1305).ok()?.into());
    let nonce = aead::Nonce::assume_unique_for_key([0; aead::NONCE_LEN]);
    String::from_utf8(key.open_in_place(nonce, aead::Aad::empty(), encrypted).ok()?.to_vec()).ok()
}

/// Returns the credentials in a token, which is given without its prefix.
pub(super) async fn decrypt(access: &AccessControl, token: &str) -> Result<Option<Credentials>> {
    let Some((name, sealed)) = token.split_once('.') else { return Ok(None) };
    let [name, sealed] = [name, sealed].map(|part| BASE64_URL_SAFE_NO_PAD.decode(part).unwrap_or_default());
    let name = String::from_utf8(name).unwrap_or_default();
    // This node may not have applied the secret or the user yet.
    for at in [ReadAt::Stale, ReadAt::Linearizable] {
        let read = Sessions::retry(&HandleOptions::default(), || access.kv.get_many(at, vec![SECRET_KEY.into()])).await;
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
