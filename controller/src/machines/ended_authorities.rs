//! The CAs of revoked and removed gateways, for the controller's TLS listeners.
//!
//! A CA has *ended* when the replicated state says that its key is revoked, or that its gateway is revoked or removed.
//! A listener loads its CAs from files, and the daemon that updates those files may fail to. So the listener also asks
//! [`EndedAuthorities::have_issued`] about each certificate.

use std::collections::BTreeSet;

use dmux_wire::GatewayId;
use ring::signature::{ED25519, UnparsedPublicKey};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use x509_parser::parse_x509_certificate;

use super::Issuer;
use crate::internal::machines::MachinesView;
use crate::internal::model::{Fingerprint, Model};
use crate::registration::chain::certificate_fingerprint;

/// The certificate of a CA.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Authority {
    /// In DER. A chain is valid only if it has exactly that name as an issuer.
    subject: Vec<u8>,
    public_key: Vec<u8>,
    fingerprint: Fingerprint,
}

impl Authority {
    /// The readable certificates of a PEM file.
    pub fn all_in(pem: &[u8]) -> Vec<Self> {
        CertificateDer::pem_slice_iter(pem).flatten().filter_map(|der| Self::parse(&der)).collect()
    }

    fn parse(der: &[u8]) -> Option<Self> {
        let (_, certificate) = parse_x509_certificate(der).ok()?;
        Some(Self {
            subject: certificate.subject().as_raw().to_vec(),
            public_key: certificate.public_key().subject_public_key.data.to_vec(),
            fingerprint: certificate_fingerprint(der).ok()?.0,
        })
    }

    /// The two CAs of a gateway.
    fn of(issuer: &Issuer) -> impl Iterator<Item = Self> {
        [&issuer.machines_authority, &issuer.controllers_authority]
            .into_iter()
            .flat_map(|pem| Self::all_in(pem.as_bytes()))
    }
}

/// The CAs whose certificates are refused. A certificate names its issuer only by name, so they are known by their
/// names.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct EndedAuthorities {
    /// Their names, in DER.
    subjects: BTreeSet<Vec<u8>>,
    /// The trusted CAs with one of these names. Their certificates stay valid, or a gateway could publish the CA of
    /// another as its own, and end that CA by being removed.
    namesakes: Vec<Authority>,
}

impl EndedAuthorities {
    /// The CAs that the controller of gateway `own` refuses.
    pub fn of(model: &Model, own: GatewayId) -> Self {
        Self::with_revoked(model, own, &[])
    }

    /// The same with those of a listener's CAs whose keys are revoked.
    pub fn with_revoked(model: &Model, own: GatewayId, of_listener: &[Authority]) -> Self {
        let is_revoked = |authority: &Authority| model.revoked(&[authority.fingerprint]).is_some();
        let mut ended: Vec<_> = MachinesView(model).ended_issuers(own).into_iter().flat_map(Authority::of).collect();
        ended.extend(of_listener.iter().filter(|authority| is_revoked(authority)).cloned());
        if ended.is_empty() {
            return Self::default();
        }

        let subjects: BTreeSet<_> = ended.iter().map(|authority| authority.subject.clone()).collect();
        let mut namesakes: Vec<_> = model.issuers().flat_map(|(_, issuer)| Authority::of(issuer)).collect();
        // The file may still have a CA that has ended.
        namesakes.extend(of_listener.iter().filter(|authority| !ended.contains(authority)).cloned());
        namesakes.retain(|authority| subjects.contains(&authority.subject) && !is_revoked(authority));
        Self { subjects, namesakes }
    }

    /// Whether a certificate in DER names one of these CAs as its issuer, and no trusted CA of that name has signed it.
    pub fn have_issued(&self, der: &[u8]) -> bool {
        let Ok((_, certificate)) = parse_x509_certificate(der) else { return false };
        let signed = certificate.tbs_certificate.as_ref();
        let signature = &certificate.signature_value.data;
        let has_signed =
            |ca: &Authority| UnparsedPublicKey::new(&ED25519, &ca.public_key).verify(signed, signature).is_ok();
        self.subjects.contains(certificate.issuer().as_raw()) && !self.namesakes.iter().any(has_signed)
    }
}
