//! Certificates for the simulated routers, created once for all runs.

use std::sync::OnceLock;

use dmux_controller::model::GroupAddress;
use dmux_controller::registration::Authorities;
use dmux_host::credentials::Credentials;
use ed25519_dalek::SigningKey;
use ed25519_dalek::pkcs8::EncodePrivateKey;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, PKCS_ED25519, SanType, date_time_ymd};

use crate::topology::{MAX_ROUTERS, address, protocol, provider};

/// Seed of the CA's key.
const AUTHORITY: u8 = 1;

/// The CA and all certificates.
struct Certificates {
    authority: Vec<u8>,
    routers: Vec<Credentials>,
}

static PKI: OnceLock<Result<Certificates, String>> = OnceLock::new();

fn pki() -> Result<&'static Certificates, String> {
    PKI.get_or_init(|| make().map_err(|e| format!("the certificates cannot be made: {e}")))
        .as_ref()
        .map_err(Clone::clone)
}

/// The CAs that may certify providers.
pub fn authorities() -> Result<Authorities, String> {
    Authorities::from_der(std::slice::from_ref(&pki()?.authority)).map_err(|e| e.to_string())
}

/// Credentials of the `n`th router.
pub fn router(n: usize) -> Result<Credentials, String> {
    pki()?.routers.get(n).cloned().ok_or_else(|| format!("there is no router {n}"))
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

fn make() -> Result<Certificates, Failed> {
    let of_authority = authority_params();
    let (_, pair) = key(AUTHORITY)?;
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
    Ok(Certificates { authority, routers })
}
