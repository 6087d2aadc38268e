//! Whom a controller serves, with the certificates of real issuers.

use std::time::Duration;

use dmux_wire::{GatewayId, ProtocolId, ProviderId};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;

use super::decision::{Applicant, Certificates, Decision, Denial, Responder};
use super::operators::OperatorRefusal;
use super::*;
use crate::certificates::Operator;
use crate::internal::authorities_without;
use crate::internal::machines::MachinesView;
use crate::internal::model::Fingerprint;
use crate::internal::model::{Command, Gateway, Level};
use crate::registration::chain::certificate_fingerprint;
use crate::registration::{Authorities, ChainError};

const NOW: Duration = Duration::from_secs(1_800_000_000);
const LIFETIME_S: u32 = 3_600;
/// The machines, by their numbers. Those of gateways are also the gateways' ids.
const BERLIN: u8 = 1;
const PARIS: u8 = 2;
const DESK: u8 = 3;
const STRANGER: u8 = 4;

/// The state at berlin, in a network of two gateways and an operator with the role `read`.
struct Cluster {
    model: Model,
    issuers: [SiteIssuer; 2],
}

fn new_issuer(host: &str) -> SiteIssuer {
    let dir = tempfile::tempdir().unwrap();
    let config = serde_json::json!({ "host": host, "authorities": dir.path(), "certificate_lifetime_s": LIFETIME_S });
    SiteIssuer::create(&serde_json::from_value(config).unwrap()).unwrap()
}

impl Cluster {
    fn new() -> Self {
        let mut cluster = Self { model: Model::new(), issuers: ["berlin", "paris"].map(new_issuer) };
        cluster.apply(Command::RaiseLevel { level: Level::NEWEST });
        for n in [BERLIN, PARIS] {
            let id = GatewayId(n.into());
            let unicast = inner_gateway_address(id);
            let gateway = Gateway { id, name: n.to_string(), unicast, api: String::new(), node: n.into() };
            cluster.apply(Command::PutGateway { at: 0, gateway });
            cluster.apply(MachineChange::PutIssuer { gateway: id, issuer: cluster.issuer(n).public.clone() }.at(0));
        }
        for (n, grant) in [(BERLIN, "site 1"), (PARIS, "site 2"), (DESK, "operator read")] {
            let id = Fingerprint([n; 32]);
            let invitation = MachineInvitation { grants: [grant.parse().unwrap()].into(), expires_at: 1, uses_left: 1 };
            cluster.apply(MachineChange::Invite { id, invitation }.at(0));
            cluster
                .apply(MachineChange::Join { id, key: cluster.key(n), public_key: [n; 32], name: n.to_string() }.at(0));
        }
        cluster
    }

    fn apply(&mut self, command: Command) {
        assert_eq!(self.model.apply_command(self.model.applied() + 1, &command).refusal(), None);
    }

    fn revoke(&mut self, machine: u8) {
        self.apply(Command::Revoke { at: 0, fingerprint: self.key(machine), note: String::new() });
    }

    fn remove(&mut self, machine: u8) {
        self.apply(Command::RemoveMachine { at: 0, key: self.key(machine) });
    }

    fn issuer(&self, gateway: u8) -> &SiteIssuer {
        &self.issuers[usize::from(gateway - BERLIN)]
    }

    /// A certificate with any grant, whatever the state says. For a gateway it is that of the controller.
    fn certificate(&self, by: u8, machine: u8, grant: &str) -> CertificateDer<'static> {
        let grants = [grant.parse().unwrap()].into();
        let machine = Machine { name: "m".into(), number: machine.into(), public_key: [machine; 32], grants };
        let (_, mut files) = self.issuer(by).issue(&machine, "host".into(), NOW.as_secs()).unwrap();
        let (_, pem) = files.pop().unwrap();
        CertificateDer::from_pem_slice(pem.as_bytes()).unwrap()
    }

    fn key(&self, machine: u8) -> Fingerprint {
        certificate_fingerprint(&self.certificate(BERLIN, machine, "client")).unwrap().0
    }

    /// What a machine holds after a renewal at paris.
    fn issue_of_paris(&self, machine: u8, host: &str) -> Issue {
        self.issuer(PARIS).issue(&self.model.machines()[&self.key(machine)], host.into(), NOW.as_secs()).unwrap().0
    }

    fn ask(&self, machine: u8, held: Option<&Issue>, now: Duration) -> Result<Decision, Denial> {
        let issuer = self.issuer(BERLIN).public.fingerprint;
        let responder = Responder { issuer, certificate_lifetime_s: LIFETIME_S, is_established: true };
        let applicant = Applicant { key: self.key(machine), public_key: [machine; 32], source: [192, 0, 2, 1].into() };
        responder.decide(&self.model, &applicant, &Request { held: held.cloned(), ..Request::default() }, now)
    }

    fn renews(&self, machine: u8, held: &Issue, now: Duration) -> bool {
        matches!(self.ask(machine, Some(held), now).unwrap().certificates, Certificates::Issue { .. })
    }

    fn admit_operator(&self, certificate: CertificateDer<'_>) -> Result<(), OperatorRefusal> {
        let operator = Operator::read(&certificate).unwrap();
        check_operator(&self.model, GatewayId(BERLIN.into()), &[], &operator, &[certificate])
    }
}

#[test]
fn only_a_trusted_machine_gets_an_answer() {
    let mut cluster = Cluster::new();
    assert!(cluster.ask(DESK, None, NOW).is_ok());
    assert_eq!(cluster.ask(STRANGER, None, NOW), Err(Denial::Unknown));

    cluster.revoke(DESK);
    assert_eq!(cluster.ask(DESK, None, NOW), Err(MachineRefusal::Revoked.into()));
    cluster.remove(DESK);
    assert_eq!(cluster.ask(DESK, None, NOW), Err(Denial::Removed));
}

#[test]
fn a_revoked_gateway_answers_nobody() {
    let mut cluster = Cluster::new();
    cluster.revoke(BERLIN);
    assert_eq!(cluster.ask(DESK, None, NOW), Err(Denial::UntrustedResponder));
}

#[test]
fn only_a_gateway_learns_of_the_other_machines() {
    let cluster = Cluster::new();
    assert_eq!(cluster.ask(PARIS, None, NOW).unwrap().network.machines.len(), 3);
    assert_eq!(cluster.ask(DESK, None, NOW).unwrap().network.machines, []);
}

#[test]
fn a_certificate_is_kept_until_it_is_due() {
    let cluster = Cluster::new();
    let held = cluster.issue_of_paris(DESK, "");
    assert!(!cluster.renews(DESK, &held, NOW));
    assert!(cluster.renews(DESK, &held, Duration::from_secs(held.renew_at + 1)));
}

#[test]
fn a_certificate_that_is_not_valid_yet_is_replaced_after_the_clock_was_set_back() {
    let cluster = Cluster::new();
    let held = cluster.issue_of_paris(DESK, "");
    let valid_from = Duration::from_secs(held.renew_at - u64::from(LIFETIME_S) * 2 / 3);
    assert!(!cluster.renews(DESK, &held, valid_from));
    assert!(cluster.renews(DESK, &held, valid_from - Duration::from_secs(1)));
}

#[test]
fn a_machine_whose_issuer_has_ended_gets_a_certificate_and_the_remaining_gateways() {
    for shut_out in [Cluster::revoke, Cluster::remove] {
        let mut cluster = Cluster::new();
        let held = cluster.issue_of_paris(DESK, "");
        shut_out(&mut cluster, PARIS);

        assert!(cluster.renews(DESK, &held, NOW));
        let sites = cluster.ask(DESK, Some(&held), NOW).unwrap().network.sites;
        assert_eq!(sites.iter().map(|site| &site.host).collect::<Vec<_>>(), ["berlin"]);
    }
}

#[test]
fn a_gateway_changes_to_its_own_authority_and_stays_with_it() {
    let cluster = Cluster::new();
    assert!(cluster.renews(BERLIN, &cluster.issue_of_paris(BERLIN, "berlin"), NOW));
    assert!(!cluster.renews(PARIS, &cluster.issue_of_paris(PARIS, "paris"), NOW));
}

#[test]
fn a_gateways_certificate_gives_an_operator_no_more_than_the_state_grants() {
    let mut cluster = Cluster::new();
    let granted = cluster.certificate(PARIS, DESK, "operator read");
    assert_eq!(cluster.admit_operator(granted.clone()), Ok(()));
    for machine in [DESK, PARIS, STRANGER] {
        let widened = cluster.certificate(PARIS, machine, "operator admin");
        assert_eq!(cluster.admit_operator(widened), Err(OperatorRefusal::NotGranted));
    }

    cluster.remove(DESK);
    assert_eq!(cluster.admit_operator(granted), Err(OperatorRefusal::Removed));
}

#[test]
fn the_authority_of_an_ended_gateway_certifies_no_controller() {
    for shut_out in [Cluster::revoke, Cluster::remove] {
        let mut cluster = Cluster::new();
        shut_out(&mut cluster, PARIS);

        let ended = EndedAuthorities::of(&cluster.model, GatewayId(BERLIN.into()));
        assert!(ended.have_issued(&cluster.certificate(PARIS, STRANGER, "site 9")));
        assert!(!ended.have_issued(&cluster.certificate(BERLIN, STRANGER, "site 9")));
    }
}

#[test]
fn the_authority_of_an_ended_gateway_certifies_no_router_although_a_file_has_it() {
    for shut_out in [Cluster::revoke, Cluster::remove] {
        let mut cluster = Cluster::new();
        let [file, _] = site_authorities(&cluster.model);
        shut_out(&mut cluster, PARIS);

        let ended = MachinesView(&cluster.model).ended_authorities(GatewayId(BERLIN.into()));
        let trusted = authorities_without(&Authorities::from_pem(&file).unwrap(), &ended);
        for (by, expected) in [(BERLIN, Ok(())), (PARIS, Err(ChainError::UnknownAuthority))] {
            let chain = [cluster.certificate(by, STRANGER, "router 41:2").to_vec()];
            assert_eq!(trusted.verify_router(NOW, &chain, ProviderId(2), ProtocolId(41)), expected);
        }
    }
}
