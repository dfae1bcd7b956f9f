//! Password and token hashing.
//!
//! A password is stored as `pbkdf2-sha512:ITERATIONS:SALT:HASH`. A token is random and long, so `sha256:HASH` is
//! enough.

use std::{io, num::NonZeroU32};

use aws_lc_rs::{digest, pbkdf2};
use coracle::storage::internal::simulator::limit;

const PASSWORD: &str = "pbkdf2-sha512";
const TOKEN: &str = "sha256";
/// Number of iterations that OWASP recommends for PBKDF2 with HMAC-SHA-512. They take about a tenth of a second.
const ITERATIONS: u32 = 210_000;
/// Maximum number of iterations in a stored hash, so that no check occupies a core for long.
const ITERATIONS_MAX: u32 = 10 * ITERATIONS;
const SALT_BYTES: usize = 16;
/// Password hash length, which is SHA-512's output size.
const HASH_BYTES: usize = 64;
const TOKEN_BYTES: usize = 32;
/// Minimum length for an externally supplied token. A shorter token could be brute-forced from its unsalted hash.
pub(crate) const TOKEN_LEN_MIN: usize = 32;

fn iterations() -> u32 {
    limit(ITERATIONS, 10)
}

/// Returns a new token, which begins with the prefix.
pub fn new_token(prefix: &str) -> io::Result<String> {
    Ok(format!("{prefix}{}", hex::encode(random::<TOKEN_BYTES>()?)))
}

/// Hashes a password with a new salt. This takes as long as verifying one.
pub(crate) fn hash_password(password: &str) -> io::Result<String> {
    let salt = random::<SALT_BYTES>()?;
    let mut hash = [0; HASH_BYTES];
    if let Some(iterations) = NonZeroU32::new(iterations()) {
        pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA512, iterations, &salt, password.as_bytes(), &mut hash);
    }
    Ok(format!("{PASSWORD}:{}:{}:{}", iterations(), hex::encode(salt), hex::encode(hash)))
}

/// Returns a dummy hash that matches no password, but takes as long to check as a real one.
pub(crate) fn unknown_password() -> String {
    format!("{PASSWORD}:{}:{}:{}", iterations(), hex::encode([0; SALT_BYTES]), hex::encode([0; HASH_BYTES]))
}

/// Returns whether a password matches the stored hash. A malformed hash matches nothing.
pub(crate) fn is_password(password: &str, stored: &str) -> bool {
    let mut parts = stored.split(':');
    let (Some(PASSWORD), Some(iterations), Some(salt), Some(hash)) =
        (parts.next(), parts.next(), parts.next(), parts.next())
    else {
        return false;
    };
    let iterations = iterations.parse().ok().filter(|iterations: &NonZeroU32| iterations.get() <= ITERATIONS_MAX);
    let (Some(iterations), Ok(salt), Ok(hash)) = (iterations, hex::decode(salt), hex::decode(hash)) else {
        return false;
    };
    // A truncated hash would otherwise match too.
    hash.len() == HASH_BYTES
        && pbkdf2::verify(pbkdf2::PBKDF2_HMAC_SHA512, iterations, &salt, password.as_bytes(), &hash).is_ok()
}

pub(crate) fn hash_token(token: &str) -> String {
    format!("{TOKEN}:{}", hex::encode(digest::digest(&digest::SHA256, token.as_bytes()).as_ref()))
}

pub(super) fn random<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    // Not from `aws-lc-rs`, which mixes in entropy that the simulator cannot replay.
    getrandom::fill(&mut bytes)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_right_password_has_the_hash() {
        let first = hash_password("pä ss").unwrap();
        let second = hash_password("pä ss").unwrap();
        assert!(first.starts_with("pbkdf2-sha512:210000:") && first != second, "each hash has its own salt");
        assert!(is_password("pä ss", &first) && is_password("pä ss", &second));
        assert!(!is_password("pä s", &first) && !is_password("", &unknown_password()));
        let costly = first.replace("210000", "2100001");
        for stored in ["", "x", "pbkdf2-sha512:0::", "pbkdf2-sha512:1:0g:00", &first[..first.len() - 2], &costly] {
            assert!(!is_password("pä ss", stored), "{stored}");
        }
    }

    #[test]
    fn tokens_are_long_and_have_known_hashes() {
        let first = new_token("a-").unwrap();
        let second = new_token("a-").unwrap();
        assert!(first.starts_with("a-") && first.len() == 66 && first != second);
        assert_eq!(hash_token("abc"), "sha256:ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad");
    }
}
