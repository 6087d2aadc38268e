//! Certificates for the simulated routers, servers and controllers. Each key is made from a fixed byte, so the
//! certificates are the same in all runs, and most are created only once.
//!
//! ```text
//!  a cluster's CA ─┬─ provider n ── router n
//!                  ├─ controller, for peering
//!                  └─ server n of an anycast group
//! ```
//!
//! A *provider* is an organisation that runs routers, and its certificate names the protocols that they may serve.
//! *Peering* is the connection between the controllers of two clusters.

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

/// The seeds of the first key of each kind. The number of the cluster, router or server is added.
const AUTHORITY_KEYS: u8 = 1;
const CONTROLLER_KEYS: u8 = 20;
const PROVIDER_KEYS: u8 = 50;
const ROUTER_KEYS: u8 = 100;
const SERVER_KEYS: u8 = 150;

/// The CA of one cluster, and all its certificates.
struct Certificates {
    authority: Vec<u8>,
    routers: Vec<Credentials>,
    /// The chain of a controller, with the CA's certificate.
    controller: Vec<Vec<u8>>,
}

/// The certificates of each cluster, which all runs of the process share.
static PKI: OnceLock<Result<Vec<Certificates>, String>> = OnceLock::new();

fn pki(cluster: usize) -> Result<&'static Certificates, String> {
    let make_all = || (0..MAX_CLUSTERS as u8).map(make_cluster).collect::<Result<_, _>>();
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

/// The fingerprints of the `n`th router's key and of its provider's, which are the same with every CA.
pub fn router_keys(n: usize) -> Vec<Fingerprint> {
    let Ok(certificates) = pki(0) else { return Vec::new() };
    let fingerprints = certificates.routers[n].chain.iter().filter_map(|der| certificate_fingerprint(der).ok());
    fingerprints.map(|(fingerprint, _)| fingerprint).collect()
}

/// What a cluster's controllers need for peering: the chain that they present to other clusters, and the description of
/// their listener at `address`.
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
    make_server(n, group).map_err(|e| format!("a server's certificate cannot be made: {e}"))
}

type Failed = Box<dyn std::error::Error>;

/// The key of a seed, in the forms of `ed25519-dalek` and of `rcgen`.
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

fn make_cluster(cluster: u8) -> Result<Certificates, Failed> {
    let params_of_authority = authority_params();
    let (_, authority_key) = key(AUTHORITY_KEYS + cluster)?;
    let authority = params_of_authority.self_signed(&authority_key)?.der().to_vec();
    let issuer = Issuer::new(params_of_authority, authority_key);

    let routers = (0..MAX_ROUTERS).map(|n| make_router(n, &issuer)).collect::<Result<_, _>>()?;
    let (_, controller_key) = key(CONTROLLER_KEYS + cluster)?;
    let controller = params("controller").signed_by(&controller_key, &issuer)?.der().to_vec();
    Ok(Certificates { controller: vec![controller, authority.clone()], authority, routers })
}

/// Each router has a provider's certificate of its own, so that a revocation of that affects only this router.
fn make_router(n: usize, authority: &Issuer<'_, KeyPair>) -> Result<Credentials, Failed> {
    let number = u8::try_from(n)?;
    let mut of_provider = params(&format!("provider {n}"));
    of_provider.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    of_provider.subject_alt_names = vec![
        uri(&format!("urn:dmux:provider:{}", provider(n).0))?,
        uri(&format!("urn:dmux:protocol:{}", protocol(n).0))?,
    ];
    let (_, provider_key) = key(PROVIDER_KEYS + number)?;
    let provider_der = of_provider.signed_by(&provider_key, authority)?.der().to_vec();
    let issuer = Issuer::new(of_provider, provider_key);

    let mut of_router = params(&format!("router-{n}"));
    of_router.subject_alt_names = vec![SanType::IpAddress((*address(n).ip()).into())];
    let (signing, pair) = key(ROUTER_KEYS + number)?;
    let der = of_router.signed_by(&pair, &issuer)?.der().to_vec();
    Ok(Credentials { key: signing, chain: vec![der, provider_der] })
}

fn make_server(n: usize, group: GroupAddress) -> Result<Credentials, Failed> {
    let (_, authority_key) = key(AUTHORITY_KEYS)?;
    let issuer = Issuer::new(authority_params(), authority_key);

    let mut of_server = params(&format!("server-{n}"));
    of_server.subject_alt_names =
        vec![SanType::IpAddress((*address(n).ip()).into()), uri(&format!("urn:dmux:group:{group}"))?];
    let (signing, pair) = key(SERVER_KEYS + u8::try_from(n)?)?;
    Ok(Credentials { key: signing, chain: vec![of_server.signed_by(&pair, &issuer)?.der().to_vec()] })
}

fn uri(text: &str) -> Result<SanType, Failed> {
    Ok(SanType::URI(text.try_into()?))
}
