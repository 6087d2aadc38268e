//! Explains failed handshakes to the operator who has to fix them.

use std::io;

use rustls::{AlertDescription, CertificateError, Error};

/// The reason why the server or the client aborted the handshake. `None`: the client closed the connection.
pub(crate) fn refused(error: &io::Error) -> Option<String> {
    let tls = error.get_ref()?.downcast_ref::<Error>()?;
    Some(match tls {
        Error::NoCertificatesPresented => "it presented no certificate".into(),
        Error::InvalidCertificate(why) => certificate(why),
        Error::AlertReceived(alert) => alerted(*alert),
        Error::InvalidMessage(_) => "it does not speak TLS".into(),
        other => other.to_string(),
    })
}

fn certificate(why: &CertificateError) -> String {
    match why {
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => "its certificate has expired".into(),
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            "its certificate is not valid yet; are the clocks right?".into()
        }
        // BadSignature: CAs may have the same name, and then only the signature differs.
        CertificateError::UnknownIssuer | CertificateError::BadSignature => "its certificate is from another CA".into(),
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            "its certificate was not issued for clients".into()
        }
        other => format!("its certificate is not accepted: {other}"),
    }
}

fn alerted(alert: AlertDescription) -> String {
    match alert {
        // DecryptError: the CAs have the same name, and only the signature differs.
        AlertDescription::UnknownCA | AlertDescription::DecryptError => {
            "it trusts another CA than that of this server's certificate".into()
        }
        AlertDescription::CertificateExpired => {
            "it rejected this server's certificate as expired; are the clocks right?".into()
        }
        AlertDescription::BadCertificate | AlertDescription::CertificateUnknown => {
            "it rejected this server's certificate; does it expect another name?".into()
        }
        other => format!("it ended the handshake: {other:?}"),
    }
}
