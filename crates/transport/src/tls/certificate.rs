//! Reads certificate names and validity periods.

use std::{
    fmt,
    net::{Ipv4Addr, Ipv6Addr},
    path::PathBuf,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use rustls::pki_types::{CertificateDer, ServerName};
use tokio_rustls::TlsStream;
use webpki::EndEntityCert;
use x509_parser::{certificate::X509Certificate, extensions::GeneralName, prelude::FromDer};

/// Maximum number of names in an error message.
const NAMES_SHOWN_MAX: usize = 8;

/// A certificate presented on a connection and verified against the CA.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerCertificate(CertificateDer<'static>);

impl PeerCertificate {
    /// Takes a chain's leaf certificate. An empty chain yields a certificate without names.
    pub(crate) fn new(chain: &[CertificateDer<'_>]) -> PeerCertificate {
        PeerCertificate(chain.first().map_or_else(|| Vec::new().into(), |first| first.clone().into_owned()))
    }

    /// Returns the remote certificate, or `None` if there is none, which [`Tls`](crate::tls::Tls) does not allow
    /// between nodes.
    pub fn of<S>(stream: &TlsStream<S>) -> Option<PeerCertificate> {
        stream.get_ref().1.peer_certificates().map(PeerCertificate::new)
    }

    /// Returns the certificate's DNS names and IP addresses, truncated if there are many.
    pub fn names(&self) -> Vec<String> {
        names(&self.0)
    }

    /// Returns the subject's common name, which identifies the user in a client certificate.
    pub fn common_name(&self) -> Option<String> {
        let (_, certificate) = X509Certificate::from_der(&self.0).ok()?;
        let name = certificate.subject().iter_common_name().next()?;
        name.as_str().ok().map(str::to_owned)
    }
}

/// Returns whether the certificate is valid for at least one of these host names or IP addresses.
pub fn names_fit(certificate: &PeerCertificate, hosts: &[impl AsRef<str>]) -> bool {
    let Ok(certificate) = EndEntityCert::try_from(&certificate.0) else { return false };
    let fits = |host: &str| {
        ServerName::try_from(host).is_ok_and(|name| certificate.verify_is_valid_for_subject_name(&name).is_ok())
    };
    hosts.iter().any(|host| fits(host.as_ref()))
}

/// Returns the names and IP addresses in a certificate, or none if it is malformed.
pub(crate) fn names(certificate: &CertificateDer<'_>) -> Vec<String> {
    let Ok((_, certificate)) = X509Certificate::from_der(certificate) else { return Vec::new() };
    let Ok(Some(extension)) = certificate.subject_alternative_name() else { return Vec::new() };
    extension.value.general_names.iter().filter_map(readable).take(NAMES_SHOWN_MAX).collect()
}

fn readable(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(name) | GeneralName::URI(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(*bytes).map(|bytes| Ipv4Addr::from(bytes).to_string());
            v4.or_else(|_| <[u8; 16]>::try_from(*bytes).map(|bytes| Ipv6Addr::from(bytes).to_string())).ok()
        }
        _ => None,
    }
}

/// Returns whether the certificate allows server authentication, as every node certificate does. User certificates are
/// for clients only.
pub(crate) fn is_for_servers(certificate: &CertificateDer<'_>) -> bool {
    let Ok((_, certificate)) = X509Certificate::from_der(certificate) else { return false };
    certificate.extended_key_usage().is_ok_and(|usage| usage.is_none_or(|usage| usage.value.server_auth))
}

/// Returns a certificate's first and last valid second as Unix time, or `None` if it is malformed.
pub(crate) fn validity(certificate: &CertificateDer<'_>) -> Option<(u64, u64)> {
    let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
    let validity = certificate.validity();
    let not_before = validity.not_before.timestamp();
    let not_after = validity.not_after.timestamp();
    Some((u64::try_from(not_before).ok()?, u64::try_from(not_after).ok()?))
}

/// A certificate's expiry date.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Expiry {
    /// The certificate's file.
    pub file: PathBuf,
    /// The last second in which the certificate is valid.
    pub not_after: SystemTime,
}

impl Expiry {
    pub(crate) fn is_within(&self, time: Duration) -> bool {
        SystemTime::now().checked_add(time).is_none_or(|limit| self.not_after <= limit)
    }
}

impl fmt::Display for Expiry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let since = self.not_after.duration_since(UNIX_EPOCH).unwrap_or_default();
        write!(f, "the certificate in {} expires on {}", self.file.display(), date(since.as_secs()))
    }
}

/// Formats a Unix timestamp as a date and time.
pub(crate) fn date(seconds: u64) -> String {
    let days = seconds / 86_400;
    let second = seconds % 86_400;
    let (year, month, day) = civil(days);
    format!("{year}-{month:02}-{day:02} {:02}:{:02} UTC", second / 3600, second % 3600 / 60)
}

/// Converts days since 1970 to a Gregorian year, month and day. Years are counted from March, so that a leap day comes
/// last in its year. 400 years have 146,097 days.
fn civil(days: u64) -> (u64, u64, u64) {
    let shifted = days.saturating_add(719_468);
    let era = shifted / 146_097;
    let day_of_era = shifted % 146_097;
    let year_of_era = (day_of_era - day_of_era / 1460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let month_from_march = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * month_from_march + 2) / 5 + 1;
    let month = if month_from_march < 10 { month_from_march + 3 } else { month_from_march - 9 };
    (year_of_era + era * 400 + u64::from(month <= 2), month, day)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_match_the_calendar() {
        for (seconds, expected) in [
            (0, "1970-01-01 00:00 UTC"),
            (951_782_399, "2000-02-28 23:59 UTC"),
            (951_782_400, "2000-02-29 00:00 UTC"),
            (951_868_800, "2000-03-01 00:00 UTC"),
            (1_798_761_599, "2026-12-31 23:59 UTC"),
            (4_107_542_400, "2100-03-01 00:00 UTC"),
        ] {
            assert_eq!(date(seconds), expected);
        }
    }

    #[test]
    fn names_are_readable_and_limited() {
        let certificate = |names: Vec<String>| {
            let params = rcgen::CertificateParams::new(names).unwrap();
            params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap()
        };
        let some = certificate(["a.example", "10.0.0.1", "::1"].map(str::to_owned).to_vec());
        assert_eq!(names(some.der()), ["a.example", "10.0.0.1", "::1"]);
        let many = certificate((0..20).map(|number| format!("{number}.example")).collect());
        assert_eq!(names(many.der()).len(), NAMES_SHOWN_MAX);
    }
}
