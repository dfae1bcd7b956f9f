//! Reads certificates and keys.

use std::{
    fs::File,
    io::{self, Read},
    path::{Path, PathBuf},
    slice,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use rustls::{
    crypto::aws_lc_rs::default_provider,
    pki_types::{CertificateDer, PrivateKeyDer, TrustAnchor, UnixTime, pem, pem::PemObject},
    sign::CertifiedKey,
};
use webpki::{EndEntityCert, KeyUsage};

use super::certificate::{Expiry, date, validity};

/// Explains a certificate whose signature cannot be checked.
pub(super) const UNSUPPORTED_SIGNATURE: &str = "its CA uses an unsupported signature algorithm, such as Ed448 or SHA-1; use ECDSA on P-256, P-384 or P-521, Ed25519, or RSA with at least 2048 bits";
/// Maximum size of a certificate or key file.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Paths to a node's certificate, private key and CA certificate, all PEM-encoded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    /// The CA certificate, or several during a CA rotation.
    pub ca: PathBuf,
    /// The node's certificate, followed by any intermediates.
    pub certificate: PathBuf,
    /// The node's private key.
    pub key: PathBuf,
}

/// The reason the TLS files cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TlsFileError {
    /// A file cannot be read.
    #[error("cannot read {}: {source}", file.display())]
    Unreadable {
        /// The file.
        file: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// The private key's file does not exist. Its name is omitted, because it may be the key itself.
    #[error("cannot read the private key: no such file; pass the file's path, not its content")]
    KeyNotFound,
    /// A file is not PEM.
    #[error("{} is not PEM: {reason}; expected a line like \"-----BEGIN ...-----\"", file.display())]
    NotPem {
        /// The file.
        file: PathBuf,
        /// The parse error.
        reason: String,
    },
    /// A file lacks the expected PEM section.
    #[error("no {expected} found in {}", file.display())]
    Nothing {
        /// The file.
        file: PathBuf,
        /// The expected content.
        expected: &'static str,
    },
    /// A certificate is corrupt or not valid for this purpose.
    #[error("the certificate in {} cannot be used: {reason}", file.display())]
    Certificate {
        /// The file.
        file: PathBuf,
        /// The reason.
        reason: String,
    },
    /// The key is corrupt or unsupported.
    #[error("the key in {} cannot be used: {reason}", file.display())]
    Key {
        /// The file.
        file: PathBuf,
        /// The reason.
        reason: String,
    },
    /// The key does not match the certificate.
    #[error("the key in {} does not match the certificate in {}", key.display(), certificate.display())]
    KeyMismatch {
        /// The key's file.
        key: PathBuf,
        /// The certificate's file.
        certificate: PathBuf,
    },
    /// The node's certificate is signed by a different CA.
    #[error("the certificate in {} is not signed by the CA in {}", certificate.display(), ca.display())]
    Issuer {
        /// The certificate's file.
        certificate: PathBuf,
        /// The CA's file.
        ca: PathBuf,
    },
    /// A certificate has expired.
    #[error("the certificate in {} expired on {on}", file.display())]
    Expired {
        /// The file.
        file: PathBuf,
        /// When it expired.
        on: String,
    },
    /// A certificate is not valid yet.
    #[error("the certificate in {} is not valid before {until}: check the clock and the certificate's start date", file.display())]
    NotYet {
        /// The file.
        file: PathBuf,
        /// When it becomes valid.
        until: String,
    },
}

impl TlsFiles {
    pub(super) fn unusable(&self, reason: &str) -> TlsFileError {
        TlsFileError::Certificate { file: self.certificate.clone(), reason: reason.to_owned() }
    }
}

/// The validated file contents.
pub(super) struct Identity {
    pub(super) anchors: Vec<TrustAnchor<'static>>,
    pub(super) chain: Vec<CertificateDer<'static>>,
    pub(super) key: PrivateKeyDer<'static>,
    pub(super) expiries: Vec<Expiry>,
}

pub(super) fn read(files: &TlsFiles) -> Result<Identity, TlsFileError> {
    let (anchors, ca_expiries) = read_ca(&files.ca)?;
    let chain = read_certificates(&files.certificate)?;
    let expiry = check_validity(&files.certificate, &chain)?;
    let key = read_key(&files.key)?;
    check_key(files, &chain, &key)?;
    check_chain(files, &chain, &anchors)?;
    // Other CAs in the bundle do not keep this certificate valid, however late they expire.
    let is_issuer = |anchor| check_chain(files, &chain, slice::from_ref(anchor)).is_ok();
    let issuers = anchors.iter().zip(ca_expiries).filter_map(|(anchor, expiry)| is_issuer(anchor).then_some(expiry));
    let expiries = [expiry].into_iter().chain(issuers.max_by_key(|expiry| expiry.not_after)).collect();
    Ok(Identity { anchors, chain, key, expiries })
}

/// Reads the CA certificates that are valid now, and their expiries. During a CA rotation, the old certificate may have
/// expired.
fn read_ca(file: &Path) -> Result<(Vec<TrustAnchor<'static>>, Vec<Expiry>), TlsFileError> {
    let mut found = Vec::new();
    let mut outdated = None;
    for certificate in read_certificates(file)? {
        let anchor = webpki::anchor_from_trusted_cert(&certificate).map_err(|error| damaged(file, &error))?.to_owned();
        match check_validity(file, slice::from_ref(&certificate)) {
            Ok(expiry) => found.push((anchor, expiry)),
            Err(error) => outdated = Some(error),
        }
    }
    match outdated {
        Some(error) if found.is_empty() => Err(error),
        _ => Ok(found.into_iter().unzip()),
    }
}

fn read_certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, TlsFileError> {
    let bytes = read_file(file)?;
    let found: Result<Vec<_>, pem::Error> = CertificateDer::pem_slice_iter(&bytes).collect();
    let found = found.map_err(|error| not_pem(file, &error))?;
    if found.is_empty() { Err(nothing(file, &bytes, "certificate")) } else { Ok(found) }
}

fn read_key(file: &Path) -> Result<PrivateKeyDer<'static>, TlsFileError> {
    if file.metadata().is_err_and(|error| error.kind() != io::ErrorKind::PermissionDenied) {
        return Err(TlsFileError::KeyNotFound);
    }
    let bytes = read_file(file)?;
    match PrivateKeyDer::from_pem_slice(&bytes) {
        Ok(key) => Ok(key),
        Err(pem::Error::NoItemsFound) => Err(nothing(file, &bytes, "private key")),
        Err(error) => Err(not_pem(file, &error)),
    }
}

fn read_file(file: &Path) -> Result<Vec<u8>, TlsFileError> {
    let read = || {
        let mut bytes = Vec::new();
        File::open(file)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
        if bytes.len() as u64 > FILE_BYTES_MAX {
            return Err(io::Error::new(
                io::ErrorKind::FileTooLarge,
                format!("it is larger than {FILE_BYTES_MAX} bytes"),
            ));
        }
        if bytes.starts_with(b"\xff\xfe") || bytes.starts_with(b"\xfe\xff") {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "it is encoded in UTF-16; save it as UTF-8"));
        }
        Ok(bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&bytes).to_vec())
    };
    read().map_err(|source| TlsFileError::Unreadable { file: file.to_owned(), source })
}

/// Returns the error for a file that lacks the expected content, because it holds something else or is not PEM.
fn nothing(file: &Path, bytes: &[u8], expected: &'static str) -> TlsFileError {
    const BEGIN: &[u8] = b"-----BEGIN ";
    if bytes.windows(BEGIN.len()).any(|window| window == BEGIN) {
        return TlsFileError::Nothing { file: file.to_owned(), expected };
    }
    TlsFileError::NotPem { file: file.to_owned(), reason: "no PEM section found".to_owned() }
}

fn not_pem(file: &Path, error: &pem::Error) -> TlsFileError {
    // The parser's own text quotes the line, which is the whole key if the line breaks were lost.
    let reason = match error {
        pem::Error::Base64Decode(_) => "invalid Base64",
        _ => "a section is incomplete, or has lost its line breaks",
    };
    TlsFileError::NotPem { file: file.to_owned(), reason: reason.to_owned() }
}

fn damaged(file: &Path, error: &webpki::Error) -> TlsFileError {
    TlsFileError::Certificate { file: file.to_owned(), reason: error.to_string() }
}

/// Checks that the certificates are currently valid, and returns the earliest expiry.
fn check_validity(file: &Path, certificates: &[CertificateDer<'_>]) -> Result<Expiry, TlsFileError> {
    let now = UnixTime::now().as_secs();
    let mut first = u64::MAX;
    for certificate in certificates {
        // The verifier supports fewer certificates than the parser.
        EndEntityCert::try_from(certificate).map_err(|error| damaged(file, &error))?;
        let (not_before, not_after) = validity(certificate).ok_or_else(|| damaged(file, &webpki::Error::BadDer))?;
        if now > not_after {
            return Err(TlsFileError::Expired { file: file.to_owned(), on: date(not_after) });
        }
        if now < not_before {
            return Err(TlsFileError::NotYet { file: file.to_owned(), until: date(not_before) });
        }
        first = first.min(not_after);
    }
    let not_after = UNIX_EPOCH.checked_add(Duration::from_secs(first)).unwrap_or_else(SystemTime::now);
    Ok(Expiry { file: file.to_owned(), not_after })
}

fn check_key(
    files: &TlsFiles,
    chain: &[CertificateDer<'static>],
    key: &PrivateKeyDer<'static>,
) -> Result<(), TlsFileError> {
    let signer = default_provider().key_provider.load_private_key(key.clone_key());
    let signer = signer.map_err(|error| TlsFileError::Key {
        file: files.key.clone(),
        reason: format!("{error}; use an ECDSA P-256, P-384 or P-521, Ed25519 or RSA key"),
    })?;
    match CertifiedKey::new(chain.to_vec(), signer).keys_match() {
        Err(rustls::Error::InconsistentKeys(_)) => {
            Err(TlsFileError::KeyMismatch { key: files.key.clone(), certificate: files.certificate.clone() })
        }
        Err(error) => Err(files.unusable(&error.to_string())),
        Ok(()) => Ok(()),
    }
}

/// Checks that the node's certificate is signed by the CA and valid for both client and server authentication.
fn check_chain(
    files: &TlsFiles,
    chain: &[CertificateDer<'static>],
    anchors: &[TrustAnchor<'static>],
) -> Result<(), TlsFileError> {
    let file = &files.certificate;
    let Some((first, intermediates)) = chain.split_first() else { return Err(nothing(file, b"", "certificate")) };
    let certificate = EndEntityCert::try_from(first).map_err(|error| damaged(file, &error))?;
    let algorithms = default_provider().signature_verification_algorithms.all;
    for (usage, only) in [(KeyUsage::server_auth(), "clients, such as a user"), (KeyUsage::client_auth(), "servers")] {
        match certificate.verify_for_usage(algorithms, anchors, intermediates, UnixTime::now(), usage, None, None) {
            Ok(_) => {}
            Err(webpki::Error::UnknownIssuer | webpki::Error::InvalidSignatureForPublicKey) => {
                return Err(TlsFileError::Issuer { certificate: file.clone(), ca: files.ca.clone() });
            }
            Err(
                webpki::Error::UnsupportedSignatureAlgorithmContext(_)
                | webpki::Error::UnsupportedSignatureAlgorithmForPublicKeyContext(_),
            ) => return Err(files.unusable(UNSUPPORTED_SIGNATURE)),
            Err(webpki::Error::RequiredEkuNotFoundContext(_)) => {
                return Err(
                    files.unusable(&format!("it is only for {only}, but a node acts as both client and server"))
                );
            }
            Err(error) => return Err(damaged(file, &error)),
        }
    }
    Ok(())
}
