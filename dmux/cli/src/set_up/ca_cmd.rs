//! `dmux ca`: certificate authorities, and certificates for providers, routers, endpoints, servers, operators,
//! controllers and switches.
//!
//! The contents of the certificates are documented in `dmux_controller::routers::chain`.

mod issuer;
mod new_files;
mod renewal;

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use clap::{Args, Subcommand};
use dmux_controller::certificates::Role;
use dmux_controller::model::{GroupAddress, Ipv4Prefix};
use dmux_controller::registration::chain::{PROTOCOL_URN, PROVIDER_URN, endpoint_urn, group_urn};
use dmux_host_base::credentials::{
    CERTIFICATE_FILE, ENDPOINT_CERTIFICATE_FILE, ENDPOINT_KEY_FILE, KEY_FILE, MEMBER_CERTIFICATE_FILE, MEMBER_KEY_FILE,
};
use dmux_wire::{MacAddr, ProtocolId, ProviderId};
use rcgen::{
    BasicConstraints, CertificateParams, CidrSubnet, GeneralSubtree, IsCa, KeyUsagePurpose, NameConstraints, SanType,
};

use self::issuer::{CertificateIssuer, new_key, params};
pub use self::new_files::write_new;
use self::new_files::write_pair;
use crate::output::print_line;

/// Certificate of a CA. A provider's file also contains its issuers' certificates, without the root's.
pub const CA_CERTIFICATE_FILE: &str = "ca.crt";
/// Private key of a CA.
const CA_KEY_FILE: &str = "ca.key";
/// Maximum validity: a hundred years.
const MAX_DAYS: u32 = 36_500;
const AUTHORITY_DAYS: u32 = 3650;
const PROVIDER_DAYS: u32 = 1095;
const ROUTER_DAYS: u32 = 365;
const ENDPOINT_DAYS: u32 = 365;
const MEMBER_DAYS: u32 = 365;
const OPERATOR_DAYS: u32 = 365;
const CONTROLLER_DAYS: u32 = 1095;
/// Certificate of an operator.
pub const OPERATOR_CERTIFICATE_FILE: &str = "operator.crt";
/// Private key of an operator.
pub const OPERATOR_KEY_FILE: &str = "operator.key";
/// Certificate of a controller.
pub const CONTROLLER_CERTIFICATE_FILE: &str = "controller.crt";
/// Private key of a controller.
pub const CONTROLLER_KEY_FILE: &str = "controller.key";
/// DNS name in every controller's certificate.
pub const CONTROLLERS: &str = "controllers.dmux";
/// DNS name in every switch's certificate.
const SWITCHES: &str = "switches.dmux";

/// Purposes of CAs. Each needs its own CA, because a certificate for one purpose must not be accepted for another.
const PURPOSES: &str = "  \
  providers, endpoints, members   `dmux ca provider`, `endpoint`, `member`; each controller has ca.crt as `authority`
  controllers                     `dmux ca controller`, which copies ca.crt beside the certificate, for [cluster.tls]
  operators                       `dmux ca operator`; each controller has ca.crt as `ca` of [api.remote]
  switches                        `dmux ca switch`; each controller has ca.crt as `ca` of [switch.tls]";

/// Create certificate authorities (CAs), and issue certificates.
///
/// Providers, routers, endpoints, servers, operators, controllers and switches have certificates.
#[derive(Debug, Args)]
pub struct CaArgs {
    #[command(subcommand)]
    command: CaCommand,
}

#[derive(Debug, Subcommand)]
enum CaCommand {
    /// Create a CA: a key and a self-signed certificate. Use a separate CA for each purpose: one for providers,
    /// endpoints and servers, one for controllers, one for operators, and one for switches.
    Init(InitArgs),
    /// Issue a CA certificate to a provider, for the protocols that it may serve. The provider issues its routers'
    /// certificates itself.
    Provider(ProviderArgs),
    /// Issue a certificate to a router, for the addresses that it may register.
    Router(RouterArgs),
    /// Issue a certificate to an endpoint, for access links that require one (`dmux access-link create
    /// --authenticate`).
    Endpoint(EndpointArgs),
    /// Issue a certificate to a server, for the anycast groups that it may join.
    Member(MemberArgs),
    /// Issue a certificate to an operator, for remote access to controllers. Use a separate CA for operators.
    Operator(OperatorArgs),
    /// Issue a certificate to a controller, for remote operators (`[api.remote]`) or for other controllers
    /// (`[cluster.tls]`). The latter need a CA that issues certificates to controllers only.
    Controller(MachineArgs),
    /// Issue a certificate to a switch, for P4Runtime with TLS (`[switch.tls]`; `dmux switch --tls-cert`, `--tls-key`
    /// and `--tls-ca`).
    Switch(MachineArgs),
    /// Renew a certificate in place: the same key and contents with a new validity.
    Renew(RenewArgs),
}

#[derive(Debug, Args)]
struct RenewArgs {
    /// Directory of the CA or provider that issued the certificate.
    #[arg(long, value_name = "DIR")]
    ca: PathBuf,
    /// Certificate to renew. Its private key is not needed, and remains valid.
    #[arg(long = "cert", value_name = "FILE")]
    certificate: PathBuf,
    /// Validity in days from now, at most the issuer's [default: the same as before].
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_DAYS)))]
    days: Option<u32>,
}

#[derive(Debug, Args)]
struct OperatorArgs {
    /// Directory of the CA.
    #[arg(long, value_name = "DIR")]
    ca: PathBuf,
    /// Permissions: read; operate (also change routers, endpoints and groups); or admin (everything).
    #[arg(long)]
    role: Role,
    /// Name of the operator, which appears in the audit log (`dmux get changes`).
    #[arg(long)]
    name: String,
    /// Output directory for operator.crt, operator.key and the CA's ca.crt; created if missing.
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
    /// Validity in days, at most the CA's.
    #[arg(long, default_value_t = OPERATOR_DAYS, value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_DAYS)))]
    days: u32,
}

#[derive(Debug, Args)]
struct MachineArgs {
    /// Directory of the CA.
    #[arg(long, value_name = "DIR")]
    ca: PathBuf,
    /// DNS name or IP address of the controller or switch. Repeat for more. The name controllers.dmux or switches.dmux
    /// is always included, for the key `name` in a controller's configuration.
    #[arg(long = "host", value_name = "NAME|ADDRESS")]
    hosts: Vec<String>,
    /// Display name.
    #[arg(long)]
    name: String,
    /// Output directory for controller.crt or switch.crt, its key and the CA's ca.crt; created if missing.
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
    /// Validity in days, at most the CA's.
    #[arg(long, default_value_t = CONTROLLER_DAYS, value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_DAYS)))]
    days: u32,
}

#[derive(Debug, Args)]
struct InitArgs {
    /// Output directory for ca.crt and ca.key; created if missing.
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
    /// Name of the CA.
    #[arg(long, default_value = "dmux authority")]
    name: String,
    /// Validity in days.
    #[arg(long, default_value_t = AUTHORITY_DAYS, value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_DAYS)))]
    days: u32,
}

#[derive(Debug, Args)]
struct ProviderArgs {
    /// Directory of the CA, or of a provider that may delegate.
    #[arg(long, value_name = "DIR")]
    ca: PathBuf,
    /// Number of the provider, at least 2, because 1 means any provider.
    #[arg(long)]
    id: ProviderId,
    /// Number of a protocol that the provider may serve. Repeat for more.
    #[arg(long = "protocol", value_name = "ID", required = true)]
    protocols: Vec<ProtocolId>,
    /// Restrict the provider's routers to addresses in this prefix. Repeat for more.
    #[arg(long = "addresses", value_name = "PREFIX")]
    addresses: Vec<Ipv4Prefix>,
    /// Levels of providers that this provider may certify below itself.
    #[arg(long, default_value_t = 0, value_name = "LEVELS", value_parser = clap::value_parser!(u8).range(0..=2))]
    delegate: u8,
    /// Name of the provider.
    #[arg(long)]
    name: String,
    /// Output directory for ca.crt and ca.key; created if missing.
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
    /// Validity in days, at most the issuer's.
    #[arg(long, default_value_t = PROVIDER_DAYS, value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_DAYS)))]
    days: u32,
}

#[derive(Debug, Args)]
struct RouterArgs {
    /// Directory of the provider.
    #[arg(long = "ca", alias = "issuer", value_name = "DIR")]
    issuer: PathBuf,
    /// IPv4 address of the router. Repeat for more.
    #[arg(long = "address", value_name = "ADDRESS", required = true)]
    addresses: Vec<Ipv4Addr>,
    /// Name of the router.
    #[arg(long)]
    name: String,
    /// Output directory for router.crt and router.key; created if missing.
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
    /// Validity in days, at most the issuer's.
    #[arg(long, default_value_t = ROUTER_DAYS, value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_DAYS)))]
    days: u32,
}

#[derive(Debug, Args)]
struct EndpointArgs {
    /// Directory of the CA.
    #[arg(long, value_name = "DIR")]
    ca: PathBuf,
    /// MAC address of the endpoint.
    #[arg(long)]
    mac: MacAddr,
    /// Name of the endpoint.
    #[arg(long)]
    name: String,
    /// Output directory for endpoint.crt and endpoint.key; created if missing.
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
    /// Validity in days, at most the CA's.
    #[arg(long, default_value_t = ENDPOINT_DAYS, value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_DAYS)))]
    days: u32,
}

#[derive(Debug, Args)]
struct MemberArgs {
    /// Directory of the CA.
    #[arg(long, value_name = "DIR")]
    ca: PathBuf,
    /// Address of a group that the server may join. Repeat for more.
    #[arg(long = "group", value_name = "ADDRESS:PORT/PROTOCOL", required = true)]
    groups: Vec<GroupAddress>,
    /// IPv4 address of the server. Repeat for more.
    #[arg(long = "address", value_name = "ADDRESS", required = true)]
    addresses: Vec<Ipv4Addr>,
    /// Name of the server.
    #[arg(long)]
    name: String,
    /// Output directory for member.crt and member.key; created if missing.
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
    /// Validity in days, at most the CA's.
    #[arg(long, default_value_t = MEMBER_DAYS, value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_DAYS)))]
    days: u32,
}

/// Runs `dmux ca`.
pub(crate) async fn run(args: CaArgs) -> anyhow::Result<()> {
    match args.command {
        CaCommand::Init(args) => {
            init(&args.out, &args.name, args.days)?;
            let dir = args.out.display();
            print_line(format_args!(
                "CA {:?} in {dir}: keep {dir}/{CA_KEY_FILE} secret and offline. Use the CA for one of these purposes:\n{PURPOSES}",
                args.name
            ))?;
        }
        CaCommand::Provider(args) => {
            provider(&args)?;
            let dir = args.out.display();
            print_line(format_args!(
                "provider {} ({}) in {dir}: issue certificates to its routers with `dmux ca router --ca {dir} …`",
                args.id, args.name
            ))?;
        }
        CaCommand::Router(args) => {
            router(&args)?;
            let dir = args.out.display();
            print_line(format_args!(
                "router {} in {dir}: start it with `dmux router --credentials {dir} …`",
                args.name
            ))?;
        }
        CaCommand::Endpoint(args) => {
            endpoint(&args)?;
            print_line(format_args!("endpoint {} ({}) in {}", args.mac, args.name, args.out.display()))?;
        }
        CaCommand::Member(args) => {
            member(&args)?;
            let dir = args.out.display();
            print_line(format_args!("server {} in {dir}: start `dmux member --credentials {dir} …` on it", args.name))?;
        }
        CaCommand::Operator(args) => {
            let (issuer, mut params) = load_root(&args.ca, "operators", &args.name, args.days)?;
            params.subject_alt_names.push(SanType::URI(args.role.urn().try_into()?));
            issuer.issue_with_root(&params, &args.out, OPERATOR_KEY_FILE, OPERATOR_CERTIFICATE_FILE)?;
            let dir = args.out.display();
            print_line(format_args!(
                "operator {} ({}) in {dir}: `dmux context create NAME --api HOST:PORT --credentials {dir}`",
                args.name, args.role
            ))?;
        }
        CaCommand::Controller(args) => {
            certify(&args, "controllers", CONTROLLERS, CONTROLLER_KEY_FILE, CONTROLLER_CERTIFICATE_FILE)?;
            let dir = args.out.display();
            print_line(format_args!(
                "controller {} in {dir}: give {dir}/controller.crt, controller.key and ca.crt under [api.remote], [cluster.tls] or [switch.tls]",
                args.name
            ))?;
        }
        CaCommand::Renew(args) => {
            let (days, is_shortened) = renewal::renew(&args.ca, &args.certificate, args.days)?;
            print_line(format_args!(
                "{}: valid for {days} days from now; its key is the same",
                args.certificate.display()
            ))?;
            if is_shortened {
                print_line(format_args!(
                    "it expires with its issuer's certificate; renew {}, and then this one again",
                    args.ca.join(CA_CERTIFICATE_FILE).display()
                ))?;
            }
        }
        CaCommand::Switch(args) => {
            certify(&args, "switches", SWITCHES, "switch.key", "switch.crt")?;
            let dir = args.out.display();
            print_line(format_args!(
                "switch {} in {dir}: `dmux switch --tls-cert {dir}/switch.crt --tls-key {dir}/switch.key --tls-ca {dir}/ca.crt`",
                args.name
            ))?;
        }
    }
    Ok(())
}

/// Issues a certificate to a controller or switch, for its host names and for `all`, a name that all machines of its
/// kind have.
fn certify(args: &MachineArgs, kind: &str, all: &str, key_file: &str, certificate_file: &str) -> anyhow::Result<()> {
    let (issuer, mut params) = load_root(&args.ca, kind, &args.name, args.days)?;
    for host in args.hosts.iter().map(String::as_str).chain([all]) {
        let name = match host.parse() {
            Ok(address) => SanType::IpAddress(address),
            Err(_) => SanType::DnsName(
                host.try_into().with_context(|| format!("--host {host}: is not a DNS name or IP address"))?,
            ),
        };
        params.subject_alt_names.push(name);
    }
    issuer.issue_with_root(&params, &args.out, key_file, certificate_file)
}

/// Creates a CA with default validity.
pub fn make_authority(out: &Path, name: &str) -> anyhow::Result<()> {
    init(out, name, AUTHORITY_DAYS)
}

/// Issues a CA certificate to a provider. For tests, also those of `dmux-daemons`.
pub fn issue_provider(
    authority: &Path,
    out: &Path,
    id: ProviderId,
    protocols: &[ProtocolId],
    name: &str,
) -> anyhow::Result<()> {
    provider(&ProviderArgs {
        ca: authority.to_owned(),
        id,
        protocols: protocols.to_vec(),
        addresses: Vec::new(),
        delegate: 0,
        name: name.to_owned(),
        out: out.to_owned(),
        days: PROVIDER_DAYS,
    })
}

/// Issues a certificate to a router with one address. For the same tests.
pub fn issue_router(issuer: &Path, out: &Path, address: Ipv4Addr, name: &str) -> anyhow::Result<()> {
    router(&RouterArgs {
        issuer: issuer.to_owned(),
        addresses: vec![address],
        name: name.to_owned(),
        out: out.to_owned(),
        days: ROUTER_DAYS,
    })
}

fn init(out: &Path, name: &str, days: u32) -> anyhow::Result<()> {
    let mut params = params(name, days, u64::MAX)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    let (key, key_pem) = new_key()?;
    let certificate = params.self_signed(&key)?;
    write_pair(out, CA_KEY_FILE, &key_pem, CA_CERTIFICATE_FILE, &certificate.pem())
}

fn provider(args: &ProviderArgs) -> anyhow::Result<()> {
    ensure!(args.id.0 > 1, "--id {}: a provider's number is at least 2 (1 means any provider, 0 none)", args.id);
    ensure!(args.protocols.iter().all(|p| p.0 != 0), "--protocol 0: protocol numbers start at 1");
    let issuer = CertificateIssuer::load(&args.ca)?;
    let mut params = params(&args.name, args.days, issuer.not_after)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(args.delegate));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    let urns = std::iter::once(format!("{PROVIDER_URN}{}", args.id))
        .chain(args.protocols.iter().map(|protocol| format!("{PROTOCOL_URN}{protocol}")));
    for urn in urns {
        params.subject_alt_names.push(SanType::URI(urn.try_into()?));
    }
    if !args.addresses.is_empty() {
        let subtree =
            |p: &Ipv4Prefix| GeneralSubtree::IpAddress(CidrSubnet::from_v4_prefix(p.address().octets(), p.length()));
        let permitted_subtrees = args.addresses.iter().map(subtree).collect();
        params.name_constraints = Some(NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() });
    }
    issuer.issue(&params, &args.out, CA_KEY_FILE, CA_CERTIFICATE_FILE)
}

fn router(args: &RouterArgs) -> anyhow::Result<()> {
    let issuer = CertificateIssuer::load(&args.issuer)?;
    ensure!(
        !issuer.is_authority,
        "--ca {}: this is the root CA, and a provider must issue routers' certificates; create one with `dmux ca provider \
         --ca {0} --id … --protocol … --name … --out …`",
        args.issuer.display()
    );
    let mut params = params(&args.name, args.days, issuer.not_after)?;
    params.is_ca = IsCa::NoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    name_addresses(&mut params, &args.addresses)?;
    issuer.issue(&params, &args.out, KEY_FILE, CERTIFICATE_FILE)
}

/// Adds IPv4 addresses to a certificate.
fn name_addresses(params: &mut CertificateParams, addresses: &[Ipv4Addr]) -> anyhow::Result<()> {
    for &address in addresses {
        let unusable =
            address.is_unspecified() || address.is_multicast() || address.is_broadcast() || address.is_loopback();
        ensure!(!unusable, "--address {address}: no host has it; give a unicast address");
        params.subject_alt_names.push(SanType::IpAddress(address.into()));
    }
    Ok(())
}

fn member(args: &MemberArgs) -> anyhow::Result<()> {
    let (issuer, mut params) = load_root(&args.ca, "servers", &args.name, args.days)?;
    name_addresses(&mut params, &args.addresses)?;
    for &group in &args.groups {
        params.subject_alt_names.push(SanType::URI(group_urn(group).try_into()?));
    }
    issuer.issue(&params, &args.out, MEMBER_KEY_FILE, MEMBER_CERTIFICATE_FILE)
}

fn endpoint(args: &EndpointArgs) -> anyhow::Result<()> {
    ensure!(!args.mac.is_multicast() && args.mac != MacAddr::ZERO, "--mac {}: this is not a unicast address", args.mac);
    let (issuer, mut params) = load_root(&args.ca, "endpoints", &args.name, args.days)?;
    params.subject_alt_names.push(SanType::URI(endpoint_urn(args.mac).try_into()?));
    issuer.issue(&params, &args.out, ENDPOINT_KEY_FILE, ENDPOINT_CERTIFICATE_FILE)
}

/// Loads a CA, and the parameters of a certificate that only a root CA may issue.
fn load_root(ca: &Path, hosts: &str, name: &str, days: u32) -> anyhow::Result<(CertificateIssuer, CertificateParams)> {
    let issuer = CertificateIssuer::load(ca)?;
    ensure!(
        issuer.is_authority,
        "--ca {}: this is a provider; only the root CA can issue certificates to {hosts}",
        ca.display()
    );
    let mut params = params(name, days, issuer.not_after)?;
    params.is_ca = IsCa::NoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    Ok((issuer, params))
}

#[cfg(test)]
mod tests;
