//! Verification of the other side of a handshake by rules other than the web's. Not for direct use.

use std::fmt;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::verify_tls13_signature;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use crate::provider::crypto_provider;

/// The rules by which the other side is accepted. Certificates are in DER.
pub trait Trust: Send + Sync {
    /// Whether keys stand in place of certificates (RFC 7250).
    const HAS_RAW_KEYS: bool = false;

    fn verify_chain(&self, certificate: &[u8], issuers: &[CertificateDer<'_>], now: UnixTime) -> Result<(), Error>;

    /// Verifies that the other side has the certificate's key. The default accepts the schemes of TLS 1.3.
    fn verify_signature(message: &[u8], certificate: &[u8], signed: &DigitallySignedStruct) -> Result<(), Error> {
        let algorithms = crypto_provider().signature_verification_algorithms;
        verify_tls13_signature(message, &certificate.into(), signed, &algorithms).map(drop)
    }

    fn schemes() -> Vec<SignatureScheme> {
        crypto_provider().signature_verification_algorithms.supported_schemes()
    }
}

/// A verifier of servers or clients for rustls.
pub struct Verifier<T>(pub T);

impl<T> fmt::Debug for Verifier<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(std::any::type_name::<T>())
    }
}

/// The methods that both of rustls's traits have.
macro_rules! common_methods {
    ($($verify:ident),*) => {
        $(fn $verify(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            T::verify_signature(message, certificate, signed).map(|()| HandshakeSignatureValid::assertion())
        })*

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            T::schemes()
        }

        fn requires_raw_public_keys(&self) -> bool {
            T::HAS_RAW_KEYS
        }
    };
}

impl<T: Trust> ServerCertVerifier for Verifier<T> {
    common_methods!(verify_tls12_signature, verify_tls13_signature);

    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.0.verify_chain(certificate, issuers, now).map(|()| ServerCertVerified::assertion())
    }
}

impl<T: Trust> ClientCertVerifier for Verifier<T> {
    common_methods!(verify_tls12_signature, verify_tls13_signature);

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.0.verify_chain(certificate, issuers, now).map(|()| ClientCertVerified::assertion())
    }
}
