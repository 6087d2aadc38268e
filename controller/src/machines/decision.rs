//! What a gateway answers to a machine. Pure: the listener in `api/machines/` and the simulation both call it.
//!
//! A *machine* is a computer that joins the network with a token, and is known by its key from then on. Its *agent* is
//! the daemon that keeps its tunnels, and repeats the request from time to time. Its *grants* are the roles that its
//! tokens have given it: gateway, router, member of a group, client, LAN endpoint or operator.
//!
//! A gateway is a switch with its controller, and runs on a machine too. The messages call it a `Site`. It has a CA for
//! machines, and the fields named `issuer` have the fingerprint of that CA's key. An `Issue` records how a machine's
//! certificates were made: by which CA, for which grants and host, and when they are due for renewal.
//!
//! An operator can undo the *revocation* of a machine's key, but not the *removal* of a machine.
//!
//! ```text
//!  request with a token ──▶ decide_join ──▶ command for the cluster
//!  every request ─────────▶ Responder::decide ──▶ the network, and the certificates to keep or to issue
//! ```

use std::net::{IpAddr, SocketAddrV4};
use std::ops::Bound;
use std::time::Duration;

use thiserror::Error;

use super::issuer::renewal_time;
use super::{Grant, Issue, Join, Machine, MachineChange, MachineRefusal, Network, Refused, Request, Site};
use crate::internal::Ipv6View;
use crate::internal::machines::{MachinesView, Standing};
use crate::internal::model::{Command, Fingerprint, GroupAddress, Model, Transport};
use crate::peering::Token;

/// Maximum error of the clock of a machine that joins, in seconds.
const MAX_CLOCK_ERROR_S: u64 = 60;
/// Maximum number of public groups in an answer. It exceeds the agent's `MAX_PUBLIC_PORTS`, so that the agent sees
/// when there are too many, and reports it.
const MAX_PUBLIC_GROUPS: usize = 1024;
/// The start of the refusal of a removed machine, by which that machine knows it.
pub(super) const REMOVED: &str = "this machine was removed from the network";

/// The sender of a request. The TLS handshake has proved that it has this key, and nothing else.
#[derive(Debug, Clone, Copy)]
pub struct Applicant {
    /// The fingerprint of `public_key`.
    pub key: Fingerprint,
    pub public_key: [u8; 32],
    pub source: IpAddr,
}

/// The reason why a machine is not served.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum Denial {
    #[error("{REMOVED}, and its key is revoked for good; join again with a new token, or run `dmux leave`")]
    Removed,
    #[error(
        "the gateway {name} has the address {host}; if this machine replaces it, run `dmux machine remove {name}` on \
         another gateway, and then ask for a new token"
    )]
    AddressInUse { name: String, host: String },
    #[error(
        "gateways and operators need IPv4, and this machine has reached the gateway only over IPv6; check its IPv4 \
         route and the gateway's firewall, and repeat the command"
    )]
    NeedsIpv4,
    #[error(transparent)]
    Refused(#[from] MachineRefusal),
    #[error("this machine's clock is {error_s} s off; set it (`timedatectl set-ntp true`), and repeat the command")]
    WrongClock { error_s: u64 },
    #[error("the cluster does not know this machine; join with a new token")]
    Unknown,
    /// The answering gateway is not among the trusted ones: it is new, or revoked.
    #[error("this gateway has not joined its cluster yet; repeat the command")]
    UntrustedResponder,
}

impl From<Denial> for Refused {
    fn from(denial: Denial) -> Self {
        let text = denial.to_string();
        match denial {
            Denial::Removed | Denial::AddressInUse { .. } | Denial::Refused(_) | Denial::WrongClock { .. } => {
                Self::Final(text)
            }
            // Another address of the token may be reached over IPv4.
            Denial::NeedsIpv4 => Self::Unavailable(text),
            // This replica may be behind, so the machine should ask the other gateways.
            Denial::Unknown | Denial::UntrustedResponder => Self::Unavailable(text),
        }
    }
}

/// What a valid token requires.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JoinStep {
    /// The machine has the token's grants already.
    Done,
    /// The cluster has to apply `command`, which is expected to result in `machine`.
    Propose { command: Box<Command>, machine: Machine },
}

/// Checks a token. `now` is the time since the Unix epoch.
pub fn decide_join(model: &Model, applicant: &Applicant, join: &Join, now: Duration) -> Result<JoinStep, Denial> {
    let Applicant { key, public_key, .. } = *applicant;
    if MachinesView(model).standing(&key) == Standing::Removed {
        return Err(Denial::Removed);
    }

    let at = u64::try_from(now.as_millis()).unwrap_or(u64::MAX);
    // The cluster stores a token only as an invitation, under an id that is derived from the secret.
    let id = Token::invitation_of(&join.secret);
    // `None` is a repeated join, which adds no grant.
    let Some(machine) = model.check_join(at, id, key, (public_key, &join.name))? else {
        return Ok(JoinStep::Done);
    };

    // Only a client works without valid certificates.
    let needs_clock = machine.grants.iter().any(|grant| *grant != Grant::Client);
    let error_s = join.unix_s.abs_diff(now.as_secs());
    if needs_clock && error_s > MAX_CLOCK_ERROR_S {
        return Err(Denial::WrongClock { error_s });
    }

    let command = MachineChange::Join { id, key, public_key, name: join.name.clone() }.at(at);
    Ok(JoinStep::Propose { command: Box::new(command), machine })
}

/// Refuses a machine that could not work without IPv4, before its token is used up.
pub fn check_family(applicant: &Applicant, request: &Request, joining: &Machine) -> Result<(), Denial> {
    // `host` is the address or name that a new gateway states for itself. It is not checked here.
    let has_shown_ipv4 = applicant.source.is_ipv4() || request.host.is_some();
    if !has_shown_ipv4 && joining.grants.iter().any(needs_ipv4) {
        return Err(Denial::NeedsIpv4);
    }
    Ok(())
}

/// Raft and the remote API listen on IPv4. All other machines need only their tunnels.
fn needs_ipv4(grant: &Grant) -> bool {
    matches!(grant, Grant::Site { .. } | Grant::Operator { .. })
}

/// Refuses a gateway at the address of another one, before its token is used up. Raft would never admit it there.
pub fn check_new_gateway(
    model: &Model,
    applicant: &Applicant,
    request: &Request,
    joining: &Machine,
) -> Result<(), Denial> {
    let Some(gateway) = joining.gateway() else { return Ok(()) };
    // Several gateways may share a DNS name.
    let host = request.host.clone().unwrap_or_else(|| applicant.source.to_string());
    if host.parse::<IpAddr>().is_err() {
        return Ok(());
    }

    match trusted_gateways(model).into_iter().find(|site| site.host == host && site.machine.gateway() != Some(gateway))
    {
        Some(site) => Err(Denial::AddressInUse { name: site.machine.name, host }),
        None => Ok(()),
    }
}

/// The gateway that answers.
#[derive(Debug, Clone, Copy)]
pub struct Responder {
    /// The fingerprint of the key of its CA for machines.
    pub issuer: Fingerprint,
    pub certificate_lifetime_s: u32,
    /// All controllers have had the time to load its CAs. Before that, it replaces no certificate that still works.
    pub is_established: bool,
}

/// What a trusted machine gets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Decision {
    pub network: Network,
    pub certificates: Certificates,
}

/// The certificates of a machine after an answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Certificates {
    /// Those that it holds, which this record describes.
    Keep(Issue),
    /// New ones. `host` is the address or name of a gateway, and empty for other machines.
    Issue { host: String },
}

impl Responder {
    /// Decides about a request, after its join if it has one. `now` is the time since the Unix epoch.
    pub fn decide(
        &self,
        model: &Model,
        applicant: &Applicant,
        request: &Request,
        now: Duration,
    ) -> Result<Decision, Denial> {
        let machine = match MachinesView(model).standing(&applicant.key) {
            Standing::Trusted(machine) => machine,
            Standing::Revoked => return Err(MachineRefusal::Revoked.into()),
            Standing::Removed => return Err(Denial::Removed),
            Standing::Unknown => return Err(Denial::Unknown),
        };

        let network = self.network(model, machine);
        // Other gateways would refuse a certificate of a CA that the cluster does not list.
        if !is_trusted_ca(&network, self.issuer) {
            return Err(Denial::UntrustedResponder);
        }

        let host = certified_host(&network, request, applicant.source);
        let certificates = match &request.held {
            Some(held) if !self.needs_new_certificates(held, &network, &host, now) => Certificates::Keep(held.clone()),
            _ => Certificates::Issue { host },
        };
        Ok(Decision { network, certificates })
    }

    /// Whether a machine gets new certificates in place of those that it holds.
    fn needs_new_certificates(&self, held: &Issue, network: &Network, host: &str, now: Duration) -> bool {
        let asking_machine = &network.own;
        let is_outdated = held.grants != asking_machine.grants || held.host != host;
        if is_outdated || !is_trusted_ca(network, held.issuer) {
            return true;
        }
        // The held certificates still work, and other controllers may not accept this gateway's CAs yet.
        if !self.is_established {
            return false;
        }

        // A gateway changes to its own CA, so that the removal of another gateway cannot cut it off from the cluster.
        let asks_own_gateway = gateway_on_asking_machine(network).is_some_and(|site| site.issuer == self.issuer);
        if asks_own_gateway && held.issuer != self.issuer {
            return true;
        }

        // A renewal time is too late if a certificate that begins now would have an earlier one. Then the lifetime has
        // been shortened, or the signer's clock was ahead and the certificate is not valid yet.
        let is_due = held.renew_at < now.as_secs();
        let is_too_late = held.renew_at > renewal_time(now.as_secs(), self.certificate_lifetime_s);
        is_due || is_too_late
    }

    /// The part of the state that the asking machine, `own`, may know.
    fn network(&self, model: &Model, own: &Machine) -> Network {
        let config = model.config();
        let mut network = Network {
            own: own.clone(),
            prefix: config.dmux_prefix,
            ipv6_prefix: Ipv6View(model).prefix(),
            // The anycast address to which clients send. A machine learns only the first one.
            service: config.services.values().next().copied().unwrap_or(config.registration),
            registration: config.registration,
            certificate_lifetime_s: self.certificate_lifetime_s,
            sites: trusted_gateways(model),
            last_ports: Vec::new(),
            public_groups: Vec::new(),
            machines: Vec::new(),
        };

        let is_gateway = own.gateway().is_some();
        // A group is a load-balanced address and port. `last_ports` has the ends of those groups that are port ranges.
        for (&group, &last_port) in model.last_ports() {
            if is_gateway || own.grants.contains(&Grant::Member { group }) {
                network.last_ports.push((group, last_port));
            }
        }

        // A gateway's agent keeps tunnels for exactly these machines.
        if is_gateway {
            network.machines = model.trusted_machines().cloned().collect();
            network.public_groups = public_groups(model);
        }
        network
    }
}

/// Whether a trusted gateway has the CA with this fingerprint.
fn is_trusted_ca(network: &Network, ca: Fingerprint) -> bool {
    network.sites.iter().any(|site| site.issuer == ca)
}

/// The gateway that runs on the asking machine, once that gateway has published its CAs.
fn gateway_on_asking_machine(network: &Network) -> Option<&Site> {
    network.sites.iter().find(|site| site.machine == network.own)
}

/// The address or name in the certificate of a gateway's controller. Empty for other machines.
///
/// Once the gateway has published a host with its CAs, the cluster's record decides, whatever the request says.
fn certified_host(network: &Network, request: &Request, source: IpAddr) -> String {
    if network.own.gateway().is_none() {
        return String::new();
    }
    if let Some(published) = gateway_on_asking_machine(network) {
        return published.host.clone();
    }
    if let Some(wanted) = &request.host {
        return wanted.clone();
    }
    if let Some(held) = &request.held
        && !held.host.is_empty()
    {
        return held.host.clone();
    }
    source.to_string()
}

/// The gateways that have published CAs, and have a trusted machine.
fn trusted_gateways(model: &Model) -> Vec<Site> {
    let machines: Vec<_> = model.trusted_machines().filter(|machine| machine.gateway().is_some()).collect();
    let mut sites = Vec::new();
    for (id, published) in model.issuers() {
        let Some(&machine) = machines.iter().find(|machine| machine.gateway() == Some(id)) else { continue };
        let Some(gateway) = model.gateway(id) else { continue };
        sites.push(Site {
            machine: machine.clone(),
            host: published.host.clone(),
            issuer: published.fingerprint,
            gateway: gateway.unicast,
            has_one_address: published.has_one_address,
            is_drained: model.is_gateway_drained(id),
        });
    }
    sites
}

/// The anycast groups that are offered at the public address of a gateway's own machine. In the replicated state, they
/// all have one reserved address.
fn public_groups(model: &Model) -> Vec<GroupAddress> {
    let address = model.public_group_address();
    let first = GroupAddress { address: SocketAddrV4::new(address, 0), transport: Transport::Tcp };
    let from_there = model.groups_from(Bound::Included(first)).map(|group| group.address);
    from_there.take_while(|group| *group.address.ip() == address).take(MAX_PUBLIC_GROUPS).collect()
}
