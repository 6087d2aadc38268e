//! The time from which the controller warns that a certificate expires.
//!
//! The warning should leave time to issue a certificate by hand, but not fire for a short-lived certificate whose
//! automatic renewal is not yet overdue.

use x509_parser::certificate::X509Certificate;

/// The prefix of the common name of a site's own CA. The agents on the machines that have joined the site renew its
/// certificates automatically.
pub const SITE_AUTHORITY: &str = "dmux site ";
/// Longest lead time of a warning in seconds, because issuing certificates by hand takes some weeks.
pub(crate) const WARN_BEFORE_S: u64 = 30 * 86_400;

/// A certificate chain that a gateway has accepted. Times are in seconds since the Unix epoch.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SeenCertificate {
    /// The start of the warnings.
    pub warn_from: u64,
    /// The expiry.
    pub not_after: u64,
    /// The router, member or endpoint that has the chain, as text for the warning.
    pub holder: String,
}

/// Whether a site's own CA has issued the certificate.
pub fn is_of_site(certificate: &X509Certificate<'_>) -> bool {
    certificate.issuer().iter_common_name().any(|name| name.as_str().is_ok_and(|name| name.starts_with(SITE_AUTHORITY)))
}

/// The start of the warnings about a certificate, in seconds since the Unix epoch. That is 30 days before its expiry,
/// or later for a short-lived certificate.
pub fn warn_from(certificate: &X509Certificate<'_>) -> u64 {
    let validity = certificate.validity();
    let not_before = u64::try_from(validity.not_before.timestamp()).unwrap_or(0);
    let not_after = u64::try_from(validity.not_after.timestamp()).unwrap_or(0);
    let lifetime = not_after.saturating_sub(not_before);

    // An automatic renewal is overdue in the last third of the lifetime. The agents, which renew the certificates of a
    // site's CA, only begin then, so they get half of that third.
    let overdue_part = if is_of_site(certificate) { lifetime / 6 } else { lifetime / 3 };
    not_after - overdue_part.min(WARN_BEFORE_S)
}
