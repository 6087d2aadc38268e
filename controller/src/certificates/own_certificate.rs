//! The certificate of a daemon itself. Peers verify it, so a faulty one causes a warning and does not stop the daemon.
//!
//! A daemon calls [`OwnCertificate::replace`] each time it has read and checked its certificate file:
//!
//! | the new certificate | no good one is in use | a good one is in use |
//! | --- | --- | --- |
//! | good | used | used |
//! | not valid yet | used with a warning, and counts as good | the same |
//! | no certificate, no key, or for TLS the wrong key | refused | refused |
//! | any other fault | used with a warning | refused |

use super::{CertificateError, Span};

/// The purpose of a certificate, which decides the peers that verify it and the command that issues a new one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CertificateUse {
    /// Certificate of a switch, verified by controllers.
    Switch,
    /// Certificate of a controller, verified by the other controllers.
    Cluster,
    /// Certificate of a controller, verified by its switch.
    SwitchClient,
    /// Certificate of a controller, verified by remote operators.
    Operators,
    /// Certificate of a router, verified by gateways.
    Router,
    /// Certificate of an endpoint, verified by gateways.
    Endpoint,
    /// Certificate of a group member, verified by gateways.
    Member,
}

impl CertificateUse {
    /// The consequence of a bad certificate at the verifying peer, and the subcommand of `dmux ca` that issues a new
    /// one.
    fn refusal(self) -> (&'static str, &'static str) {
        match self {
            Self::Switch => ("controllers that verify it refuse to connect to this switch", "switch"),
            Self::Cluster => ("the other controllers refuse connections with this one", "controller"),
            Self::SwitchClient => ("a switch that asks for certificates refuses this controller", "controller"),
            Self::Operators => ("operators elsewhere refuse to connect to this controller", "controller"),
            Self::Router => ("gateways refuse this router's registrations", "router"),
            Self::Endpoint => ("access links that ask for certificates refuse this endpoint", "endpoint"),
            Self::Member => ("gateways refuse this server as a member", "member"),
        }
    }

    /// Whether the certificate is unusable even with peers that do not verify it: TLS rejects a key that does not
    /// belong to the certificate.
    fn is_unusable(self, fault: &CertificateError) -> bool {
        match fault {
            CertificateError::NoCertificate(_) | CertificateError::NoKey(_) => true,
            CertificateError::OtherKey { .. } => !matches!(self, Self::Router | Self::Endpoint | Self::Member),
            _ => false,
        }
    }

    /// The warning about a faulty certificate that is in use.
    fn warning(self, fault: &CertificateError) -> String {
        let (refusal, command) = self.refusal();
        let until = match fault {
            CertificateError::NotYetValid { in_time, .. } => {
                format!("for {} if their clocks agree with this one", Span(*in_time))
            }
            _ => "until it is replaced".into(),
        };
        let effect = if matches!(fault, CertificateError::Unusable { .. }) { "So" } else { "In use all the same:" };
        format!("{fault}. {effect} {refusal} {until}. `dmux ca {command}` issues another; copy it over this one")
    }
}

/// The validity of the certificate in use. A bad certificate is accepted at the start and after another bad one, but
/// never replaces a good one.
#[derive(Debug)]
pub struct OwnCertificate {
    usage: CertificateUse,
    is_good: bool,
}

impl OwnCertificate {
    /// The state before the first certificate.
    #[must_use]
    pub fn new(usage: CertificateUse) -> Self {
        Self { usage, is_good: false }
    }

    /// Decides whether to use a new certificate, from the result of its check. Returns a warning if it is faulty.
    ///
    /// # Errors
    /// The certificate is unusable, or the one in use is better.
    pub fn replace(&mut self, checked: Result<(), CertificateError>) -> Result<Option<String>, CertificateError> {
        let Err(fault) = checked else {
            self.is_good = true;
            return Ok(None);
        };
        // This machine's clock may be behind, which makes every new certificate look not yet valid.
        let is_early = matches!(fault, CertificateError::NotYetValid { .. });
        if self.usage.is_unusable(&fault) || (self.is_good && !is_early) {
            return Err(fault);
        }
        self.is_good = is_early;
        Ok(Some(self.usage.warning(&fault)))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn expired() -> CertificateError {
        CertificateError::Expired { file: "s.crt".into(), subject: "s".into(), ago: Duration::from_secs(7200) }
    }

    fn early() -> CertificateError {
        CertificateError::NotYetValid { file: "s.crt".into(), subject: "s".into(), in_time: Duration::from_secs(7200) }
    }

    #[test]
    fn a_bad_certificate_is_used_with_a_warning_but_never_replaces_a_good_one() {
        let mut own = OwnCertificate::new(CertificateUse::Switch);
        let warning = own.replace(Err(expired())).unwrap().unwrap();
        for words in ["s.crt", "expired 2 hours ago", "refuse to connect", "until it is replaced", "`dmux ca switch`"] {
            assert!(warning.contains(words), "{warning}");
        }
        assert!(own.replace(Err(expired())).unwrap().is_some(), "another bad one changes nothing");
        assert_eq!(own.replace(Ok(())), Ok(None));
        assert_eq!(own.replace(Err(expired())), Err(expired()));
        assert_eq!(own.replace(Ok(())), Ok(None));
    }

    #[test]
    fn a_slow_clock_does_not_reject_a_renewed_certificate() {
        let mut own = OwnCertificate::new(CertificateUse::Router);
        assert_eq!(own.replace(Ok(())), Ok(None));
        let warning = own.replace(Err(early())).unwrap().unwrap();
        assert!(warning.contains("for 2 hours if their clocks agree"), "{warning}");
        assert_eq!(own.replace(Err(expired())), Err(expired()), "that one is taken for good");
    }

    #[test]
    fn tls_rejects_a_key_of_another_certificate() {
        let other = CertificateError::OtherKey { key: "s.key".into(), file: "s.crt".into() };
        assert_eq!(OwnCertificate::new(CertificateUse::Cluster).replace(Err(other.clone())), Err(other.clone()));
        assert!(
            OwnCertificate::new(CertificateUse::Endpoint).replace(Err(other)).is_ok(),
            "not every link asks for one"
        );
    }
}
