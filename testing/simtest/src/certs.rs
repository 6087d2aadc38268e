//! Certificates for the simulated routers, created once for all runs.

use std::sync::OnceLock;

use dmux_controller::model::peering::Listener;
use dmux_controller::model::{Fingerprint, GroupAddress};
use dmux_controller::registration::Authorities;
use dmux_controller::registration::chain::certificate_fingerprint;
use dmux_host::credentials::Credentials;
use ed25519_dalek::SigningKey;
use ed25519_dalek::pkcs8::EncodePrivateKey;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, PKCS_ED25519, SanType, date_time_ymd};

use crate::topology::{MAX_CLUSTERS, MAX_ROUTERS, address, protocol, provider};

/// Seed of the first cluster's CA.
const AUTHORITY: u8 = 1;

/// The CA of one cluster, and all its certificates.
struct Certificates {
    authority: Vec<u8>,
    routers: Vec<Credentials>,
    /// The chain of a controller, with the CA's certificate.
    controller: Vec<Vec<u8>>,
}

static PKI: OnceLock<Result<Vec<Certificates>, String>> = OnceLock::new();

fn pki(cluster: usize) -> Result<&'static Certificates, String> {
    let make_all = || (0..MAX_CLUSTERS as u8).map(make).collect::<Result<_, _>>();
    let all = PKI.get_or_init(|| make_all().map_err(|e| format!("the certificates cannot be made: {e}")));
    Ok(&all.as_ref()?[cluster])
}

/// The CAs that may certify providers.
pub fn authorities(cluster: usize) -> Result<Authorities, String> {
    Authorities::from_der(std::slice::from_ref(&pki(cluster)?.authority)).map_err(|e| e.to_string())
}

/// Credentials of the `n`th router, from a cluster's CA.
pub fn router(n: usize, cluster: usize) -> Result<Credentials, String> {
    pki(cluster)?.routers.get(n).cloned().ok_or_else(|| format!("there is no router {n}"))
}

/// The keys of the `n`th router's chain, which are the same with every CA.
pub fn router_keys(n: usize) -> Vec<Fingerprint> {
    let chain = pki(0).iter().flat_map(|pki| &pki.routers[n].chain).collect::<Vec<_>>();
    chain.into_iter().filter_map(|der| Some(certificate_fingerprint(der).ok()?.0)).collect()
}

/// The chain that a cluster's controllers present to peers, and their listener at an address.
pub fn peering(cluster: usize, address: String) -> Result<(Vec<Vec<u8>>, Listener), String> {
    let Certificates { authority, controller, .. } = pki(cluster)?;
    let (key, _) = certificate_fingerprint(authority).map_err(|e| e.to_string())?;
    let listener = Listener {
        address,
        name: format!("cluster{cluster}"),
        controller_authorities: [key].into(),
        router_authorities: [(key, authority.clone())].into(),
    };
    Ok((controller.clone(), listener))
}

/// Credentials of an anycast group's server at the address of the `n`th router.
pub fn server(n: usize, group: GroupAddress) -> Result<Credentials, String> {
    let make = || -> Result<Credentials, Failed> {
        let (_, pair) = key(AUTHORITY)?;
        let issuer = Issuer::new(authority_params(), pair);
        let mut of_server = params(&format!("server-{n}"));
        let uri = format!("urn:dmux:group:{group}");
        of_server.subject_alt_names =
            vec![SanType::IpAddress((*address(n).ip()).into()), SanType::URI(uri.as_str().try_into()?)];
        let (signing, pair) = key(150 + u8::try_from(n)?)?;
        Ok(Credentials { key: signing, chain: vec![of_server.signed_by(&pair, &issuer)?.der().to_vec()] })
    };
    make().map_err(|e| format!("a server's certificate cannot be made: {e}"))
}

type Failed = Box<dyn std::error::Error>;

fn key(seed: u8) -> Result<(SigningKey, KeyPair), Failed> {
    let key = SigningKey::from_bytes(&[seed; 32]);
    let der = key.to_pkcs8_der()?;
    let pair = KeyPair::from_pkcs8_der_and_sign_algo(&der.as_bytes().into(), &PKCS_ED25519)?;
    Ok((key, pair))
}

fn params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = date_time_ymd(2026, 1, 1);
    params.not_after = date_time_ymd(2028, 1, 1);
    params
}

fn authority_params() -> CertificateParams {
    let mut params = params("authority");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params
}

fn make(cluster: u8) -> Result<Certificates, Failed> {
    let of_authority = authority_params();
    let (_, pair) = key(AUTHORITY + cluster)?;
    let authority = of_authority.self_signed(&pair)?.der().to_vec();
    let issuer = Issuer::new(of_authority, pair);
    let mut routers = Vec::new();
    for n in 0..MAX_ROUTERS {
        let number = u8::try_from(n)?;
        let mut of_provider = params(&format!("provider {n}"));
        of_provider.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        let uri = |text: String| -> Result<SanType, Failed> { Ok(SanType::URI(text.as_str().try_into()?)) };
        of_provider.subject_alt_names = vec![
            uri(format!("urn:dmux:provider:{}", provider(n).0))?,
            uri(format!("urn:dmux:protocol:{}", protocol(n).0))?,
        ];
        let (_, provider_pair) = key(50 + number)?;
        let provider_der = of_provider.signed_by(&provider_pair, &issuer)?.der().to_vec();
        let provider_issuer = Issuer::new(of_provider, provider_pair);
        let mut of_router = params(&format!("router-{n}"));
        of_router.subject_alt_names = vec![SanType::IpAddress((*address(n).ip()).into())];
        let (signing, router_pair) = key(100 + number)?;
        let der = of_router.signed_by(&router_pair, &provider_issuer)?.der().to_vec();
        routers.push(Credentials { key: signing, chain: vec![der, provider_der] });
    }
    let controller = params("controller").signed_by(&key(20 + cluster)?.1, &issuer)?.der().to_vec();
    Ok(Certificates { controller: vec![controller, authority.clone()], authority, routers })
}
