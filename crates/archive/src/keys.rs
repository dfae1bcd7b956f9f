//! Encrypts objects in the age format.

use std::{
    fmt,
    fs::{self, File},
    io::{self, ErrorKind, Read, Write},
    iter,
    path::Path,
    str::FromStr,
    sync::Arc,
};

use age::{DecryptError, Decryptor, Encryptor, Identity, IdentityFile, Recipient, pq, secrecy::ExposeSecret};
use coracle::storage::files;
use parking_lot::Mutex;

/// Maximum size of a key file, which is room for hundreds of keys.
const FILE_BYTES_MAX: u64 = 1 << 20;
const FINGERPRINT_CHARS: usize = 16;
/// The start of every age file.
pub(crate) const AGE_MAGIC: &[u8] = b"age-encryption.org/";

/// The secret keys of an [encrypted](crate::Archive::encrypted) archive. Cloning is cheap.
///
/// They come from an [age](https://age-encryption.org) identity file, with one key per line. The first key encrypts new
/// objects, and the others only decrypt older ones.
///
/// ```
/// use coracle_archive::Keys;
///
/// # let folder = tempfile::tempdir()?;
/// # let path = folder.path().join("archive.key");
/// Keys::create(&path)?;
/// let keys = Keys::read(&path)?;
/// # Ok::<(), std::io::Error>(())
/// ```
#[derive(Clone)]
pub struct Keys {
    recipient: Arc<Mutex<Box<dyn Recipient + Send>>>,
    identities: Arc<[Box<dyn Identity + Send + Sync>]>,
    /// The end of each key's public half, as `age-keygen -y` prints it.
    fingerprints: Arc<[String]>,
}

impl Keys {
    /// Generates a key, and saves it in a new file that only its owner can read.
    ///
    /// # Errors
    /// Fails if the file exists, or cannot be written.
    pub fn create(path: impl AsRef<Path>) -> io::Result<Keys> {
        let path = path.as_ref();
        let key = pq::Identity::generate().to_string();
        let text = format!("# The archive cannot be restored without this key.\n{}\n", key.expose_secret());
        let file = files::private_file().create_new(true).open(path);
        let saved = file.and_then(|file| save(file, path, &text).inspect_err(|_| drop(fs::remove_file(path))));
        saved.map_err(|error| named("create", path, &error))?;
        key.expose_secret().parse()
    }

    /// Reads a key file. For keys from elsewhere, such as a secret manager, use [`str::parse`].
    ///
    /// # Errors
    /// Fails if the file cannot be read, has no key, or has a line that is neither a key nor a comment.
    pub fn read(path: impl AsRef<Path>) -> io::Result<Keys> {
        let read = || {
            let mut content = Vec::new();
            File::open(&path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut content)?;
            if content.len() as u64 > FILE_BYTES_MAX {
                return Err(invalid("it is too large"));
            }
            // Comments may be in any encoding.
            String::from_utf8_lossy(&content).parse()
        };
        read().map_err(|error| named("read", path.as_ref(), &error))
    }

    /// Returns the fingerprint of the key that encrypts.
    pub(crate) fn fingerprint(&self) -> &str {
        self.fingerprints.first().map_or("", String::as_str)
    }

    pub(crate) fn has(&self, fingerprint: &str) -> bool {
        self.fingerprints.iter().any(|own| own == fingerprint)
    }

    pub(crate) fn encrypt(&self, plaintext: &[u8]) -> io::Result<Vec<u8>> {
        let encryptor = Encryptor::with_recipients(iter::once(&**self.recipient.lock() as &dyn Recipient));
        // The header and the tags take less room than this adds.
        let ciphertext = Vec::with_capacity(plaintext.len() + plaintext.len() / 1024 + 4096);
        let mut writer = encryptor.map_err(io::Error::other)?.wrap_output(ciphertext)?;
        writer.write_all(plaintext)?;
        writer.finish()
    }

    pub(crate) fn decrypt(&self, ciphertext: &[u8]) -> Result<Vec<u8>, DecryptError> {
        let identities = self.identities.iter().map(|identity| &**identity as &dyn Identity);
        let mut plaintext = Vec::with_capacity(ciphertext.len());
        Decryptor::new_buffered(ciphertext)?.decrypt(identities)?.read_to_end(&mut plaintext)?;
        Ok(plaintext)
    }
}

impl FromStr for Keys {
    type Err = io::Error;

    /// Parses a key file's content. An error never quotes it.
    fn from_str(text: &str) -> io::Result<Keys> {
        // Editors add byte order marks and spaces, which age rejects.
        let lines = Vec::from_iter(text.lines().map(|line| line.trim_start_matches('\u{feff}').trim()));
        let file = IdentityFile::from_buffer(lines.join("\n").as_bytes())
            .map_err(|error| invalid(format!("{error}; expected UTF-8 lines that start with AGE-SECRET-KEY-")))?;
        let first = file.to_recipients().map_err(io::Error::other)?.into_iter().next();
        let recipient = Arc::new(Mutex::new(first.ok_or_else(|| invalid("no key found"))?));
        let mut public = Vec::new();
        file.write_recipients_file(&mut public).map_err(io::Error::other)?;
        let fingerprint = |key: &str| key.chars().skip(key.len().saturating_sub(FINGERPRINT_CHARS)).collect();
        Ok(Keys {
            recipient,
            fingerprints: String::from_utf8_lossy(&public).lines().map(fingerprint).collect(),
            identities: file.into_identities().map_err(io::Error::other)?.into(),
        })
    }
}

impl fmt::Debug for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Keys").finish_non_exhaustive()
    }
}

fn save(mut file: File, path: &Path, text: &str) -> io::Result<()> {
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    let absolute = std::path::absolute(path)?;
    files::sync_dir(absolute.parent().unwrap_or(&absolute)).map_err(io::Error::other)
}

fn invalid(why: impl Into<String>) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, why.into())
}

fn named(operation: &str, path: &Path, error: &io::Error) -> io::Error {
    let path = path.display().to_string();
    // The key itself is easily given in place of its file.
    let path = if path.contains("AGE-SECRET-KEY-") { "(a key instead of a path)" } else { &path };
    io::Error::new(error.kind(), format!("cannot {operation} the key file {path}: {error}"))
}

#[cfg(test)]
mod tests {
    use age::x25519;

    use super::*;

    #[test]
    fn first_key_encrypts_and_all_keys_decrypt() {
        #[expect(deprecated, reason = "`age-keygen` creates such keys")]
        let classic = x25519::Identity::generate().to_string().expose_secret().to_owned();
        let hybrid = pq::Identity::generate().to_string().expose_secret().to_owned();
        for [new, old] in [[&classic, &hybrid], [&hybrid, &classic]] {
            let both: Keys = format!("\u{feff}# new\r\n{new} \r\n\r\n{old}").parse().unwrap();
            let [new, old] = [new, old].map(|key| key.parse::<Keys>().unwrap());
            assert_eq!(both.decrypt(&old.encrypt(b"old").unwrap()).unwrap(), b"old");
            let ciphertext = both.encrypt(b"new").unwrap();
            assert_eq!(new.decrypt(&ciphertext).unwrap(), b"new");
            assert!(matches!(old.decrypt(&ciphertext), Err(DecryptError::NoMatchingKeys)));
        }
    }

    #[test]
    fn key_file_is_never_replaced_and_errors_never_quote_a_key() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("archive.key");
        let ciphertext = Keys::create(&path).unwrap().encrypt(b"data").unwrap();
        assert_eq!(Keys::create(&path).unwrap_err().kind(), ErrorKind::AlreadyExists);
        assert_eq!(Keys::read(&path).unwrap().decrypt(&ciphertext).unwrap(), b"data");

        let text = fs::read_to_string(&path).unwrap();
        let key = text.lines().last().unwrap();
        assert!(!Keys::read(key).unwrap_err().to_string().contains(&key[20..40]));
        for (content, reason) in [(&text[..text.len() - 2], "line 2"), ("# none\n", "no key")] {
            fs::write(&path, content).unwrap();
            let error = Keys::read(&path).unwrap_err().to_string();
            assert!(error.contains(reason) && !error.contains(&key[20..40]), "{error}");
        }
    }
}
