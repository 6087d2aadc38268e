//! When certificates expire, with early warnings: in the log once a day, and for `dmux status` and `--check`. All times
//! are durations since the Unix epoch.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use rustls_pki_types::CertificateDer;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::{CertificateError, Pem, Span, certificates};
use crate::internal::{SeenCertificate, warn_from};

/// The expiry of a certificate file, which is that of its certificate that expires first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Expiry {
    /// The configuration key and the path.
    pub file: String,
    pub at: Duration,
    /// The time from which on to warn.
    warn_from: Duration,
    /// The start of that certificate's validity.
    valid_from: Duration,
}

impl Expiry {
    /// The expiry of a file.
    ///
    /// # Errors
    /// There is no certificate in the file.
    pub fn of(pem: &Pem) -> Result<Self, CertificateError> {
        let all = certificates(pem)?;
        let first = all.iter().filter_map(|der| Self::of_one(&pem.name, der)).min_by_key(|one| (one.at, one.warn_from));
        // A file whose certificates cannot be parsed counts as expired.
        let epoch = Duration::ZERO;
        Ok(first.unwrap_or_else(|| Self { file: pem.name.clone(), at: epoch, warn_from: epoch, valid_from: epoch }))
    }

    fn of_one(file: &str, der: &CertificateDer<'_>) -> Option<Self> {
        let (_, certificate) = X509Certificate::from_der(der).ok()?;
        let validity = certificate.validity();
        Some(Self {
            file: file.to_owned(),
            at: Duration::from_secs(u64::try_from(validity.not_after.timestamp()).unwrap_or(0)),
            warn_from: Duration::from_secs(warn_from(&certificate)),
            valid_from: Duration::from_secs(u64::try_from(validity.not_before.timestamp()).unwrap_or(0)),
        })
    }

    /// The expiry of a certificate that a router, a member, an endpoint or another operator's cluster has shown.
    pub(crate) fn of_seen(SeenCertificate { warn_from, not_after, holder }: SeenCertificate) -> Self {
        Self {
            file: holder,
            at: Duration::from_secs(not_after),
            warn_from: Duration::from_secs(warn_from),
            valid_from: Duration::ZERO,
        }
    }

    /// A warning if the certificate expires soon or has expired.
    pub fn warning(&self, unix: Duration) -> Option<String> {
        self.cause(unix).map(|cause| format!("{cause}; issue a new one in its place"))
    }

    /// A message if the certificate is not valid yet, as after a boot without a clock.
    pub(crate) fn earliness(&self, unix: Duration) -> Option<String> {
        let wait = self.valid_from.checked_sub(unix).filter(|wait| !wait.is_zero())?;
        Some(format!("{}: by this machine's clock, the certificate becomes valid only in {}", self.file, Span(wait)))
    }

    /// The warning without the remedy.
    pub(crate) fn cause(&self, unix: Duration) -> Option<String> {
        if unix < self.warn_from {
            return None;
        }
        let when = match self.at.checked_sub(unix) {
            Some(left) => format!("expires in {}", Span(left)),
            None => format!("expired {} ago", Span(unix.saturating_sub(self.at))),
        };
        Some(format!("{}: the certificate {when}", self.file))
    }
}

/// Expiry of the certificates in use.
pub(crate) type Endings = Arc<RwLock<Vec<Expiry>>>;

/// Logs once a day which certificates expire soon.
pub async fn warn_daily(expiries: impl Fn() -> Vec<Expiry>, unix: impl Fn() -> Duration) {
    let mut days = tokio::time::interval(Duration::from_secs(86_400));
    loop {
        days.tick().await;
        for warning in expiries().iter().filter_map(|expiry| expiry.warning(unix())) {
            tracing::warn!("{warning}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_warning_precedes_the_expiry_of_a_certificate() {
        let expiry = |from| {
            let mut params = rcgen::CertificateParams::new(["controller".to_owned()]).unwrap();
            (params.not_before, params.not_after) = (from, rcgen::date_time_ymd(2027, 3, 1));
            let certificate = params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap();
            Expiry::of(&Pem { name: "api.remote.cert: c.crt".into(), text: certificate.pem() }).unwrap()
        };
        let of_a_week = expiry(rcgen::date_time_ymd(2027, 2, 22));
        let expiry = expiry(rcgen::date_time_ymd(2026, 3, 1));
        let days = |days: u64| expiry.at - Duration::from_secs(days * 86_400);
        assert!(of_a_week.warning(days(3)).is_none() && of_a_week.warning(days(2)).is_some());
        assert_eq!(of_a_week.earliness(days(7)), None);
        let early = of_a_week.earliness(days(10)).unwrap();
        assert!(early.ends_with("becomes valid only in 3 days"), "{early}");
        assert_eq!(expiry.warning(days(31)), None);
        let warning = expiry.warning(days(12)).unwrap();
        assert!(warning.starts_with("api.remote.cert: c.crt: the certificate expires in 12 days"), "{warning}");
        let late = expiry.warning(expiry.at + Duration::from_secs(3 * 86_400)).unwrap();
        assert!(late.contains("expired 3 days ago"), "{late}");
    }
}
