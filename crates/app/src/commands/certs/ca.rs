//! Creates or loads a cluster's CA.

use std::{
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose};

use super::{CLOCK_TOLERANCE_DAYS, files::StagedFiles, not_created};
use crate::common::{
    exit::{Code, Failure, Outcome},
    input,
};

/// Base name for the CA's files.
pub(super) const FILE_NAME: &str = "ca";
pub(super) const CERTIFICATE: &str = "ca.pem";
pub(super) const KEY: &str = "ca.key";
/// Minimum validity. Replacing a CA affects all nodes, so it is more work than replacing one node's certificate.
const DAYS: u32 = 3650;
const DAY: Duration = Duration::from_secs(86_400);

pub(super) struct Ca {
    pub(super) issuer: Issuer<'static, KeyPair>,
    /// The certificate's current path, which is temporary for a new certificate.
    pub(super) file: PathBuf,
    pub(super) is_new: bool,
}

impl Ca {
    /// Loads the CA in this directory, or creates one if there is none. An existing CA is never replaced, because nodes
    /// with certificates from different CAs reject each other.
    pub(super) fn load_or_create(folder: &Path, days: u32, staged: &mut StagedFiles) -> Outcome<Ca> {
        let certificate = input::text_if_exists(&folder.join(CERTIFICATE))?;
        let key = input::text_if_exists(&folder.join(KEY))?;
        match (certificate, key) {
            (Some(certificate), Some(key)) => Ca::load(folder, &certificate, &key),
            (None, None) => Ca::create(folder, days, staged),
            (Some(_), None) => Err(incomplete(folder, CERTIFICATE, KEY)),
            (None, Some(_)) => Err(incomplete(folder, KEY, CERTIFICATE)),
        }
    }

    fn load(folder: &Path, certificate: &str, key: &str) -> Outcome<Ca> {
        let unusable = |name: &str, error: rcgen::Error| {
            let file = folder.join(name);
            // The parser's errors quote the file.
            let reason =
                if let rcgen::Error::PemError(_) = error { "it is not PEM".to_owned() } else { error.to_string() };
            Failure::new(Code::Configuration, format!("invalid CA file {}: {reason}", file.display()))
        };
        let key = KeyPair::from_pem(key).map_err(|error| unusable(KEY, error))?;
        let issuer = Issuer::from_ca_cert_pem(certificate, key).map_err(|error| unusable(CERTIFICATE, error))?;
        Ok(Ca { issuer, file: folder.join(CERTIFICATE), is_new: false })
    }

    fn create(folder: &Path, days: u32, staged: &mut StagedFiles) -> Outcome<Ca> {
        let create = || {
            let key = KeyPair::generate()?;
            let mut params = CertificateParams::default();
            // Each CA has a unique name. Otherwise another CA's certificate would look like a forgery.
            let number = hex::encode(key.public_key_raw().rchunks(4).next().unwrap_or_default());
            params.distinguished_name.push(DnType::CommonName, format!("Coracle CA {number}"));
            params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
            params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
            set_validity(&mut params, days.max(DAYS));
            let certificate = params.self_signed(&key)?.pem();
            let secret = key.serialize_pem();
            Ok::<_, rcgen::Error>((Issuer::new(params, key), certificate, secret))
        };
        let (issuer, certificate, secret) = create().map_err(|error| not_created("the CA", &error))?;
        staged.write_secret(&folder.join(KEY), &secret)?;
        let file = staged.write(&folder.join(CERTIFICATE), &certificate)?;
        Ok(Ca { issuer, file, is_new: true })
    }
}

/// Makes a certificate valid for this many days, backdated slightly.
pub(super) fn set_validity(params: &mut CertificateParams, days: u32) {
    let now = SystemTime::now();
    params.not_before = (now - DAY * CLOCK_TOLERANCE_DAYS).into();
    params.not_after = (now + DAY * days).into();
}

fn incomplete(folder: &Path, present: &str, missing: &str) -> Failure {
    let text = format!("{} contains {present} but not {missing}", folder.display());
    Failure::new(Code::Configuration, text)
        .hint("Restore the missing file, or use --dir to create a new CA in another directory.")
}
