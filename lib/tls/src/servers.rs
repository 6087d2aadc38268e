//! The refusal of servers whose keys are revoked.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::{CertificateError, Error, RootCertStore};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use crate::provider::crypto_provider;
use crate::recheck::IsRevoked;
use crate::verifier::{Trust, Verifier};
use crate::{Unusable, certificates};

/// The servers that a client has called.
#[derive(Clone, Default)]
pub struct Servers(Arc<Mutex<Known>>);

#[derive(Default)]
struct Known {
    /// The last verified certificates at each address, in DER.
    chains: BTreeMap<String, Vec<Vec<u8>>>,
    is_revoked: Option<IsRevoked>,
}

impl Servers {
    /// A verifier of the server at an address, by the web's rules and the revocations. `authorities` are in PEM.
    pub fn verifier(
        &self,
        address: &str,
        name: &str,
        authorities: &[u8],
    ) -> Result<Arc<dyn ServerCertVerifier>, Unusable> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates("servers' CA", authorities)?);
        Ok(Arc::new(Verifier(Server {
            web: WebPkiServerVerifier::builder_with_provider(roots.into(), crypto_provider().into()).build()?,
            name: name.to_owned().try_into().map_err(|_| Error::General(format!("{name:?} is not a DNS name")))?,
            address: address.to_owned(),
            all: self.clone(),
        })))
    }

    /// Returns the addresses whose open connections have to end.
    pub fn set_revoked(&self, is_revoked: &IsRevoked) -> BTreeSet<String> {
        let mut known = self.0.lock();
        known.is_revoked = Some(is_revoked.clone());
        let found = known.chains.iter().filter(|(_, chain)| chain.iter().any(|der| is_revoked(der)));
        found.map(|(address, _)| address.clone()).collect()
    }

    /// The last verified certificates at an address, in DER.
    pub fn chain(&self, address: &str) -> Option<Vec<Vec<u8>>> {
        self.0.lock().chains.get(address).cloned()
    }

    /// Records the certificates, in PEM, of a server that needs no call.
    pub fn set_chain(&self, address: &str, pem: &[u8]) {
        let chain = certificates("certificate", pem).into_iter().flatten().map(|der| der.to_vec());
        self.0.lock().chains.insert(address.to_owned(), chain.collect());
    }
}

struct Server {
    web: Arc<WebPkiServerVerifier>,
    name: ServerName<'static>,
    address: String,
    all: Servers,
}

impl Trust for Server {
    fn verify_chain(&self, certificate: &[u8], issuers: &[CertificateDer<'_>], now: UnixTime) -> Result<(), Error> {
        self.web.verify_server_cert(&certificate.into(), issuers, &self.name, &[], now)?;

        let chain: Vec<_> = issuers.iter().map(|der| der.to_vec()).chain([certificate.to_vec()]).collect();
        let mut known = self.all.0.lock();
        let is_revoked = known.is_revoked.as_ref().is_some_and(|is_revoked| chain.iter().any(|der| is_revoked(der)));
        known.chains.insert(self.address.clone(), chain);
        if is_revoked { Err(CertificateError::Revoked.into()) } else { Ok(()) }
    }
}
