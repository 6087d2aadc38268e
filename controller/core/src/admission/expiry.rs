//! The time from which a certificate's expiry is a problem.

use x509_parser::certificate::X509Certificate;

/// The start of the names of the sites' own authorities, whose certificates renew themselves.
pub const SITE_AUTHORITY: &str = "dmux site ";
/// Longest lead time of a warning in seconds, because issuing certificates by hand takes some weeks.
pub(crate) const WARN_BEFORE_S: u64 = 30 * 86_400;

/// A certificate chain that a gateway has accepted. Times are in seconds since the Unix epoch.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SeenCertificate {
    pub warn_from: u64,
    pub not_after: u64,
    pub holder: String,
}

pub fn is_of_site(certificate: &X509Certificate<'_>) -> bool {
    certificate.issuer().iter_common_name().any(|name| name.as_str().is_ok_and(|name| name.starts_with(SITE_AUTHORITY)))
}

/// Seconds since the Unix epoch. A short certificate is renewed by a program, which is late in the last third. An agent
/// only begins then.
pub fn warn_from(certificate: &X509Certificate<'_>) -> u64 {
    let validity = certificate.validity();
    let [from, until] =
        [validity.not_before, validity.not_after].map(|time| u64::try_from(time.timestamp()).unwrap_or(0));
    let fraction = if is_of_site(certificate) { 6 } else { 3 };
    until - WARN_BEFORE_S.min(until.saturating_sub(from) / fraction)
}
