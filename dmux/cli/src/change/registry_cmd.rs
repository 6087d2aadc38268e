//! `dmux revoke`, and `dmux router drain`, `undrain` and `clear-penalty`: the `Registry` service.

use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, bail};
use clap::Args;
use dmux_api::v1::revoke_request::Key;
use dmux_api::v1::{
    ClearPenaltyRequest, DrainRequest, GetRequest, RegistrationName, RevokeReply, RevokeRequest, Router,
    UnrevokeRequest,
};
use dmux_controller::model::Fingerprint;
use dmux_controller::registration::chain::certificate_fingerprint;
use dmux_wire::ProtocolId;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use tonic::Code;

use super::machine_cmd::{print_withdrawn, warn_of_ways_back};
use crate::api_client::{ChangeArgs, status_error};
use crate::input::read_text;
use crate::listing::{Listing, Resource};
use crate::machine_names::{self, Found};
use crate::names::{HostRef, Named, only};
use crate::output::print_line;

const REVOKE_EXAMPLES: &str = "\
Examples:
  dmux revoke --cert r1/router.crt     a router whose key was stolen
  dmux revoke --machine laptop         shut out a joined machine; `dmux machine remove` does that for good
  dmux revoke --machine laptop --undo  admit that machine again";

/// Revoke the key of a router, provider, endpoint, server, operator or machine at all gateways.
///
/// All certificates for the key become invalid. Registrations and metalinks that depend on it end at once, and new ones
/// are refused. The tokens that the key's holder has made or joined with become invalid, too; for a gateway, all open
/// tokens do. `dmux get revocations` lists revoked keys.
#[derive(Debug, Args)]
#[command(after_help = REVOKE_EXAMPLES)]
pub struct RevokeArgs {
    /// PEM file whose first certificate has the key: router.crt for a router, ca.crt for a provider.
    #[arg(long, value_name = "FILE", required_unless_present_any = ["fingerprint", "machine"], conflicts_with = "fingerprint")]
    cert: Option<PathBuf>,
    /// SHA-256 fingerprint of the certificate's SubjectPublicKeyInfo (64 hexadecimal digits), instead of --cert.
    #[arg(long, value_name = "HEX")]
    fingerprint: Option<Fingerprint>,
    /// Name of a machine in `dmux get machines`, instead of --cert.
    #[arg(long, value_name = "NAME", conflicts_with_all = ["cert", "fingerprint"])]
    machine: Option<String>,
    /// Note for other operators, at most 128 bytes [default: the certificate's name].
    #[arg(long, default_value = "", hide_default_value = true)]
    note: String,
    /// Undo the revocation. Tokens that became invalid with the key stay invalid.
    #[arg(long)]
    undo: bool,
    #[command(flatten)]
    api: ChangeArgs,
}

/// A router as an argument, or by the flag of earlier releases.
#[derive(Debug, Args)]
pub struct RouterArgs {
    /// Name of the router, or its address and port.
    #[arg(value_name = "ROUTER", required = true)]
    router: Option<HostRef>,
    #[arg(long = "router", hide = true, conflicts_with = "router")]
    flag: Option<HostRef>,
    /// Number of the protocol [default: all for which the router is registered].
    #[arg(long, value_name = "ID")]
    protocol: Option<ProtocolId>,
    #[command(flatten)]
    api: ChangeArgs,
}

impl RouterArgs {
    /// The router's registrations, also those that are suppressed.
    async fn registrations(&self) -> anyhow::Result<Vec<RegistrationName>> {
        let given = self.router.as_ref().or(self.flag.as_ref()).context("give a router")?;
        let protocol = self.protocol.map(|protocol| u32::from(protocol.0));
        if let (Named::Id(address), Some(protocol)) = (given, protocol) {
            return Ok(vec![RegistrationName { protocol, router: address.to_string() }]);
        }
        let given = given.to_string();
        let listing = Listing::read(&self.api, Resource::Routers, GetRequest::default(), None).await?;
        let is_meant = |router: &&Router| {
            [&router.name, &router.address].contains(&&given)
                && protocol.is_none_or(|protocol| protocol == router.protocol)
        };
        let found: Vec<_> = listing.objects::<Router>().iter().filter(is_meant).collect();
        only("router", &given, "routers", found.iter().map(|router| &router.address).collect())?;
        Ok(found
            .iter()
            .map(|router| RegistrationName { protocol: router.protocol, router: router.address.clone() })
            .collect())
    }
}

fn shown(RegistrationName { protocol, router }: &RegistrationName) -> String {
    format!("router {router} of protocol {protocol}")
}

/// Reset a router's flap penalty, so that it is no longer dampened.
///
/// `dmux get routers` shows which routers are dampened. A registered router gets clients again at once; another one
/// is accepted at its next attempt to register, within a minute.
#[derive(Debug, Args)]
pub struct ClearPenaltyArgs {
    #[command(flatten)]
    router: RouterArgs,
}

/// Drain a router: it keeps its clients and gets no new ones.
#[derive(Debug, Args)]
pub struct DrainArgs {
    #[command(flatten)]
    router: RouterArgs,
    #[arg(long, hide = true)]
    undo: bool,
}

/// Runs `dmux revoke`.
pub(crate) async fn revoke(args: RevokeArgs) -> anyhow::Result<()> {
    if let Some(name) = &args.machine {
        return revoke_machine(&args, name).await;
    }

    let (fingerprint, subject) = match &args.cert {
        Some(path) => named(path)?,
        None => (args.fingerprint.context("give --cert, --fingerprint or --machine")?, String::new()),
    };
    if args.undo {
        return undo_revocation(&args, fingerprint).await;
    }
    revoke_key(&args, fingerprint, &subject).await.map(drop)
}

async fn revoke_machine(args: &RevokeArgs, name: &str) -> anyhow::Result<()> {
    let list = machine_names::current_list(&args.api).await?;
    let machine = match machine_names::find(&list, name)? {
        Found::Removed(_) if !args.undo => return print_line(format_args!("machine {name} is removed already")),
        // The cluster refuses to undo a removal, and says why.
        Found::Listed(machine) | Found::Removed(machine) => machine,
    };

    let fingerprint = machine.fingerprint.parse()?;
    if args.undo {
        return undo_revocation(args, fingerprint).await;
    }
    let withdrawn = revoke_key(args, fingerprint, &machine.name).await?;
    warn_of_ways_back(&list, machine, &withdrawn);
    Ok(())
}

/// Returns the invitations that have ended with the key.
async fn revoke_key(args: &RevokeArgs, fingerprint: Fingerprint, holder: &str) -> anyhow::Result<Vec<String>> {
    let note = if args.note.is_empty() { holder } else { &args.note };
    let request = RevokeRequest { key: Some(Key::Fingerprint(fingerprint.to_string())), note: note.to_owned() };
    let reply = args.api.registry().await?.revoke(request).await.map_err(status_error)?.into_inner();

    let RevokeReply { fingerprint, registrations, metalinks, invitations } = reply;
    print_line(format_args!("revoked {fingerprint}; registrations removed: {registrations}, metalinks: {metalinks}"))?;
    print_withdrawn(&invitations)?;
    Ok(invitations)
}

async fn undo_revocation(args: &RevokeArgs, fingerprint: Fingerprint) -> anyhow::Result<()> {
    let request = UnrevokeRequest { fingerprint: fingerprint.to_string() };
    args.api.registry().await?.unrevoke(request).await.map_err(status_error)?;
    print_line(format_args!("{fingerprint} is no longer revoked"))
}

/// Runs `dmux router drain`.
pub async fn drain(args: DrainArgs) -> anyhow::Result<()> {
    set_draining(args.router, !args.undo).await
}

/// Starts or ends the draining of a router.
pub async fn set_draining(args: RouterArgs, draining: bool) -> anyhow::Result<()> {
    for registration in args.registrations().await? {
        let router = shown(&registration);
        let request = DrainRequest { registration: Some(registration), draining };
        args.api.registry().await?.drain(request).await.map_err(|status| match status.code() {
            Code::NotFound => anyhow!("there is no {router}; `dmux get routers` lists all, with their ports"),
            _ => status_error(status),
        })?;
        let what = if draining { "keeps its clients and gets no new ones" } else { "gets new clients again" };
        print_line(format_args!("{router} {what}"))?;
    }
    Ok(())
}

/// Runs `dmux router clear-penalty`.
pub async fn clear_penalty(ClearPenaltyArgs { router: args }: ClearPenaltyArgs) -> anyhow::Result<()> {
    for registration in args.registrations().await? {
        let router = shown(&registration);
        let request = ClearPenaltyRequest { registration: Some(registration) };
        match args.api.registry().await?.clear_penalty(request).await.map_err(status_error)?.into_inner().penalty {
            0 => print_line(format_args!("{router} had no penalty"))?,
            penalty => print_line(format_args!("{router}: its penalty of {penalty} is reset"))?,
        }
    }
    Ok(())
}

fn named(path: &Path) -> anyhow::Result<(Fingerprint, String)> {
    let pem = read_text(path).with_context(|| format!("--cert {}: cannot be read", path.display()))?;
    let certificate = CertificateDer::pem_slice_iter(pem.as_bytes()).next();
    let Some(Ok(certificate)) = certificate else {
        bail!("--cert {}: holds no certificate in PEM; give the file that `dmux ca` wrote", path.display());
    };
    certificate_fingerprint(&certificate)
        .with_context(|| format!("--cert {}: its first certificate is not X.509", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_of_dmux_ca_names_the_key_of_its_first_certificate() {
        let dir = tempfile::tempdir().unwrap();
        let (authority, provider, router) = (dir.path().join("a"), dir.path().join("p"), dir.path().join("r"));
        crate::set_up::ca_cmd::make_authority(&authority, "authority").unwrap();
        let id = dmux_wire::ProviderId(7);
        crate::set_up::ca_cmd::issue_provider(&authority, &provider, id, &[ProtocolId(41)], "Example Net").unwrap();
        crate::set_up::ca_cmd::issue_router(&provider, &router, "203.0.113.1".parse().unwrap(), "r1").unwrap();
        let (of_router, subject) = named(&router.join("router.crt")).unwrap();
        assert_eq!(subject, "r1");
        let (of_provider, subject) = named(&provider.join("ca.crt")).unwrap();
        assert_eq!(subject, "Example Net");
        assert_ne!(of_router, of_provider);
        let key = named(&router.join("router.key")).unwrap_err().to_string();
        assert!(key.contains("holds no certificate"), "{key}");
    }
}
