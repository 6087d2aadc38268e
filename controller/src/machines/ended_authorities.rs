//! The CAs of revoked and removed gateways, for the controller's TLS listeners.
//!
//! A listener loads its CAs from files, which an agent may fail to update. So it also refuses every certificate whose
//! issuer has ended according to the replicated state.

use std::collections::BTreeSet;

use dmux_wire::GatewayId;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use x509_parser::parse_x509_certificate;

use super::Issuer;
use crate::internal::machines::MachinesView;
use crate::model::Model;

/// CAs by their subject names in DER. A chain is valid only if it has exactly that name as an issuer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct EndedAuthorities(BTreeSet<Vec<u8>>);

impl EndedAuthorities {
    /// The CAs that the controller of gateway `own` refuses.
    pub fn of(model: &Model, own: GatewayId) -> Self {
        let mut ended: BTreeSet<_> = MachinesView(model).ended_issuers(own).into_iter().flat_map(subjects).collect();
        if ended.is_empty() {
            return Self::default();
        }

        // A gateway cannot take another gateway's CA with it by publishing that CA as its own.
        for trusted in model.issuers().flat_map(|(_, issuer)| subjects(issuer)) {
            ended.remove(&trusted);
        }
        Self(ended)
    }

    /// Whether a certificate in DER names one of these CAs as its issuer.
    pub fn have_issued(&self, der: &[u8]) -> bool {
        parse_x509_certificate(der).is_ok_and(|(_, certificate)| self.0.contains(certificate.issuer().as_raw()))
    }
}

fn subjects(issuer: &Issuer) -> Vec<Vec<u8>> {
    let mut subjects = Vec::new();
    for pem in [&issuer.machines_authority, &issuer.controllers_authority] {
        for der in CertificateDer::pem_slice_iter(pem.as_bytes()).flatten() {
            if let Ok((_, certificate)) = parse_x509_certificate(&der) {
                subjects.push(certificate.subject().as_raw().to_vec());
            }
        }
    }
    subjects
}
