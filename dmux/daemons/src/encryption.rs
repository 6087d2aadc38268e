//! `--encrypt`: encryption between clients and routers.

use std::hash::RandomState;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::ValueEnum;
use dmux_cli::input::read_text;
use dmux_controller::registration::chain::{Authorities, ChainError, certificate_fingerprint};
use dmux_host_base::credentials::Credentials;
use dmux_host_client::{ClientEncryption, IPV6};
use dmux_host_encryption::CheckChain;
use dmux_host_router::RouterEncryption;
use dmux_wire::{ProtocolId, ProviderId};

/// Whether packets between clients and routers are encrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Encrypt {
    /// If both sides support it.
    Auto,
    /// Always: packets in the clear are neither sent nor accepted.
    Require,
    /// Never.
    No,
}

/// Encryption of a client; `None` without. `authority`: file with the certificates of the authorities that certify
/// routers. Without it, any router is accepted.
pub fn of_client(
    encrypt: Encrypt,
    authority: Option<&Path>,
    protocol: ProtocolId,
    provider: ProviderId,
) -> anyhow::Result<Option<ClientEncryption>> {
    if encrypt == Encrypt::No {
        ensure!(authority.is_none(), "--ca-cert: it is for encryption; give --encrypt require or auto as well");
        return Ok(None);
    }
    ensure!(protocol == IPV6, "--encrypt: only IPv6 ({IPV6}) can be encrypted, not --protocol {protocol}");
    let check = authority.map(|path| router_check(path, protocol, provider)).transpose()?;
    let encryption = ClientEncryption::new(encrypt == Encrypt::Require, check, rand::random());
    encryption.map(Some).context("--encrypt: encryption cannot be initialised")
}

/// The check of a router's certificate, which returns the router's name.
fn router_check(path: &Path, protocol: ProtocolId, provider: ProviderId) -> anyhow::Result<Arc<CheckChain>> {
    let pem = read_text(path).with_context(|| format!("--ca-cert {}: cannot be read", path.display()))?;
    let authorities = Authorities::from_pem(&pem).with_context(|| format!("--ca-cert {}", path.display()))?;
    let name = move |unix: Duration, chain: &[Vec<u8>]| {
        authorities.verify_router(unix, chain, provider, protocol)?;
        let router = chain.first().ok_or(ChainError::Length(0))?;
        certificate_fingerprint(router).map(|(_, name)| name)
    };
    Ok(Arc::new(move |unix: Duration, chain: &[Vec<u8>]| name(unix, chain).map_err(|error| rejection(&error))))
}

/// Why a client rejects a router's certificate. Gateways have accepted it, so the likely fault is on this host, while the
/// error's own text advises the certificate's holder.
fn rejection(error: &ChainError) -> String {
    const REMEDY: &str = "set it, for example with `timedatectl set-ntp true`";
    match error {
        ChainError::NotYetValid(_) => {
            format!("this host's clock is behind, so the router's certificate seems not valid yet; {REMEDY}")
        }
        ChainError::Expired(_) => {
            format!("the router's certificate has expired by this host's clock; if that is ahead, {REMEDY}")
        }
        ChainError::UnknownAuthority => {
            "the certificate is not from the CA of --ca-cert; give the ca.crt of this network".into()
        }
        other => other.to_string(),
    }
}

/// Encryption of a router; `None` without.
pub fn of_router(
    encrypt: Encrypt,
    protocols: &[ProtocolId],
    credentials: &Credentials,
) -> anyhow::Result<Option<RouterEncryption>> {
    let is_ipv6 = protocols == [IPV6];
    ensure!(
        is_ipv6 || encrypt != Encrypt::Require,
        "--encrypt require: only IPv6 can be encrypted, so --protocol {IPV6} must be the only protocol"
    );
    if !is_ipv6 || encrypt == Encrypt::No {
        return Ok(None);
    }
    match RouterEncryption::new(encrypt == Encrypt::Require, credentials, RandomState::new()) {
        Ok(encryption) => Ok(Some(encryption)),
        Err(error) if encrypt == Encrypt::Auto => {
            tracing::warn!(%error, "clients' packets cannot be encrypted: the certificate is not usable for it");
            Ok(None)
        }
        Err(error) => Err(error).context("--encrypt require: the certificate is not usable for encryption"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dmux_cli::input::unix_now;
    use dmux_cli::set_up::ca_cmd::{CA_CERTIFICATE_FILE, issue_provider, issue_router, make_authority};

    const PROVIDER: ProviderId = ProviderId(7);

    #[test]
    fn options_that_cannot_be_fulfilled_are_refused() {
        let client = |encrypt, authority: Option<&str>, protocol| {
            let result = of_client(encrypt, authority.map(Path::new), ProtocolId(protocol), PROVIDER);
            result.map(|encryption| encryption.is_some()).map_err(|error| error.to_string())
        };
        assert_eq!(client(Encrypt::No, None, 42), Ok(false));
        assert_eq!(client(Encrypt::Auto, None, 41), Ok(true));
        assert!(client(Encrypt::Require, None, 42).unwrap_err().contains("only IPv6"));
        assert!(client(Encrypt::No, Some("ca.crt"), 41).unwrap_err().contains("--encrypt require"));
        assert!(client(Encrypt::Auto, Some("does/not/exist"), 41).unwrap_err().contains("cannot be read"));
    }

    #[test]
    fn only_certified_routers_are_accepted() {
        let dir = tempfile::tempdir().unwrap();
        let [authority, other, provider, router] = ["a", "b", "p", "r"].map(|name| dir.path().join(name));
        make_authority(&authority, "authority").unwrap();
        make_authority(&other, "authority").unwrap();
        issue_provider(&authority, &provider, PROVIDER, &[IPV6], "provider").unwrap();
        issue_router(&provider, &router, "203.0.113.1".parse().unwrap(), "router").unwrap();
        let credentials = Credentials::load(&router).unwrap();
        assert!(of_router(Encrypt::Require, &[IPV6], &credentials).unwrap().is_some());
        assert!(of_router(Encrypt::Auto, &[IPV6, ProtocolId(42)], &credentials).unwrap().is_none());
        assert!(of_router(Encrypt::Require, &[IPV6, ProtocolId(42)], &credentials).is_err());
        let verify = |authority: &Path, protocol, provider| {
            let file = authority.join(CA_CERTIFICATE_FILE);
            router_check(&file, ProtocolId(protocol), ProviderId(provider)).unwrap()(unix_now(), &credentials.chain)
        };
        let accepted = Ok("router".to_owned());
        assert_eq!([verify(&authority, 41, 7), verify(&authority, 41, 1)], [accepted.clone(), accepted]);
        for (authority, protocol, provider) in [(&other, 41, 7), (&authority, 42, 7), (&authority, 41, 8)] {
            assert!(verify(authority, protocol, provider).is_err(), "{protocol} {provider}");
        }
        let check = router_check(&authority.join(CA_CERTIFICATE_FILE), IPV6, PROVIDER).unwrap();
        let month = Duration::from_secs(30 * 86_400);
        let late = check(unix_now() - month, &credentials.chain).unwrap_err();
        assert!(late.starts_with("this host's clock is behind"), "{late}");
    }
}
