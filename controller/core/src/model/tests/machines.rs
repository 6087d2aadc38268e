//! Invitations, joins, revocations and removals of machines.

use dmux_wire::MacAddr;

use super::*;
use crate::model::certified::Certified;
use crate::model::machines::invitations::TokenMaker;
use crate::model::machines::member_grants::MemberGrants;
use crate::model::machines::removal::MAX_REMOVED;
use crate::model::machines::view::{MachinesView, Standing};
use crate::model::machines::{Grant, Issuer, Machine, MachineChange, MachineInvitation, MachineRefusal};

const NOW: u64 = 1_000;
const EXPIRY: u64 = 2_000;
const BERLIN: Fingerprint = Fingerprint([101; 32]);
const PARIS: Fingerprint = Fingerprint([102; 32]);
const LAPTOP: Fingerprint = Fingerprint([103; 32]);
const ADMIN: Fingerprint = Fingerprint([104; 32]);
const NEWCOMER: Fingerprint = Fingerprint([105; 32]);
const AT_BERLIN: Option<TokenMaker> = Some(TokenMaker::Gateway(G1));

fn numbered(number: u64) -> Fingerprint {
    let mut bytes = [0; 32];
    bytes[..8].copy_from_slice(&number.to_be_bytes());
    Fingerprint(bytes)
}

fn issuer(name: &str, key: u64) -> Issuer {
    Issuer {
        host: name.into(),
        fingerprint: numbered(key),
        machines_authority: format!("machines {key}"),
        controllers_authority: format!("controllers {key}"),
        has_one_address: true,
    }
}

fn by_admin() -> Option<TokenMaker> {
    Some(TokenMaker::Operator { key: ADMIN, name: "desk".into() })
}

/// Without a maker, this is the command of 0.1.1.
fn invite(id: Fingerprint, grant: &str, uses_left: u32, maker: Option<TokenMaker>) -> Command {
    let invitation = MachineInvitation { grants: [grant.parse().unwrap()].into(), expires_at: EXPIRY, uses_left };
    match maker {
        Some(maker) => Command::InviteMachine { at: NOW, id, invitation, maker: Box::new(maker) },
        None => MachineChange::Invite { id, invitation }.at(NOW),
    }
}

fn join(id: Fingerprint, key: Fingerprint, name: &str) -> MachineChange {
    MachineChange::Join { id, key, public_key: key.0, name: name.into() }
}

fn revoke(fingerprint: Fingerprint) -> Command {
    Command::Revoke { at: NOW, fingerprint, note: String::new() }
}

fn remove(key: Fingerprint) -> Command {
    Command::RemoveMachine { at: NOW, key }
}

/// The commands that end tokens.
const SHUT_OUT: [fn(Fingerprint) -> Command; 2] = [revoke, remove];

/// The gateways berlin and paris, a laptop and an admin.
struct Network(Log);

impl Network {
    /// In the format version of 0.1.1.
    fn before_upgrade() -> Self {
        let mut net = Self(Log { model: Model::new(), index: 0 });
        net.must(Command::RaiseLevel { level: Level::V24 });
        for (id, key, name) in [(1, BERLIN, "berlin"), (2, PARIS, "paris")] {
            net.must(Command::PutGateway { at: 0, gateway: gateway(id) });
            net.must(MachineChange::PutIssuer { gateway: GatewayId(id), issuer: issuer(name, id.into()) }.at(NOW));
            net.add(key, name, &format!("site {id}"));
        }
        net.add(LAPTOP, "laptop", "client");
        net.add(ADMIN, "desk", "operator admin");
        net
    }

    fn new() -> Self {
        let mut net = Self::before_upgrade();
        net.must(Command::RaiseLevel { level: Level::NEWEST });
        net
    }

    #[track_caller]
    fn must(&mut self, command: Command) -> Reply {
        let reply = self.0.apply(command);
        assert_eq!(reply.refusal(), None);
        reply
    }

    fn refusal(&mut self, command: Command) -> Refusal {
        refused(self.0.apply(command))
    }

    fn token(&mut self, grant: &str, uses: u32, maker: Option<TokenMaker>) -> Fingerprint {
        let id = numbered(self.0.index);
        self.must(invite(id, grant, uses, maker));
        id
    }

    fn add(&mut self, key: Fingerprint, name: &str, grant: &str) -> Machine {
        let token = self.token(grant, 1, None);
        self.must(join(token, key, name).at(NOW));
        self.0.model.machines()[&key].clone()
    }

    /// Whether a new key could join by a token.
    fn admits(&self, token: Fingerprint) -> bool {
        self.0.model.check_join(NOW, token, numbered(u64::MAX), ([0; 32], "new")).is_ok()
    }

    fn view(&self) -> MachinesView<'_> {
        MachinesView(&self.0.model)
    }
}

#[test]
fn a_token_admits_as_many_machines_as_it_has_uses() {
    let mut net = Network::new();
    let token = net.token("client", 2, AT_BERLIN);
    net.must(join(token, numbered(1), "one").at(NOW));
    net.must(join(token, numbered(2), "two").at(NOW));

    net.must(invite(token, "client", 2, AT_BERLIN));
    assert_eq!(net.refusal(join(token, NEWCOMER, "three").at(NOW)), MachineRefusal::UsedToken.into());
}

#[test]
fn an_expired_token_only_repeats_a_join() {
    let mut net = Network::new();
    let token = net.token("client", 2, AT_BERLIN);
    net.must(join(token, numbered(1), "early").at(EXPIRY - 1));

    net.must(join(token, numbered(1), "early").at(EXPIRY));
    assert_eq!(net.refusal(join(token, NEWCOMER, "late").at(EXPIRY)), MachineRefusal::ExpiredToken.into());
}

#[test]
fn a_withdrawn_token_admits_nobody() {
    let mut net = Network::new();
    let id = net.token("client", 1, AT_BERLIN);
    net.must(MachineChange::Withdraw { id }.at(NOW));
    assert_eq!(net.refusal(join(id, NEWCOMER, "new").at(NOW)), MachineRefusal::UnknownToken.into());
}

#[test]
fn a_name_in_use_gets_a_number_that_nobody_can_ask_for() {
    let mut net = Network::new();
    let second = net.add(NEWCOMER, "laptop", "client");
    assert_eq!(second.name, format!("laptop+{}", second.number));

    let token = net.token("client", 1, AT_BERLIN);
    assert_eq!(net.refusal(join(token, numbered(1), "laptop+9").at(NOW)), MachineRefusal::BadName.into());
}

#[test]
fn a_removed_key_returns_neither_by_an_undone_revocation_nor_by_a_token() {
    let mut net = Network::new();
    net.must(revoke(LAPTOP));
    net.must(remove(LAPTOP));

    assert_eq!(net.refusal(Command::Unrevoke { at: NOW, fingerprint: LAPTOP }), Refusal::MachineRemoved);
    let token = net.token("client", 1, AT_BERLIN);
    assert_eq!(net.refusal(join(token, LAPTOP, "laptop").at(NOW)), MachineRefusal::Revoked.into());
    assert_eq!(net.view().standing(&LAPTOP), Standing::Removed);
}

#[test]
fn a_removed_machine_takes_no_place_among_the_revocations() {
    let mut net = Network::new();
    net.must(revoke(LAPTOP));
    net.must(remove(LAPTOP));
    net.must(revoke(LAPTOP));
    assert_eq!(net.0.model.revocations().len(), 0);
}

#[test]
fn a_removal_ends_the_registrations_of_the_key_and_refuses_new_ones() {
    let mut net = Network::new();
    let router = Registration { chain: vec![LAPTOP], ..registration(1, 7, G1, 10) };
    net.0.router(router.clone());

    assert_eq!(net.must(remove(LAPTOP)), Reply::Revoked { registrations: 1, metalinks: 0 });
    assert_eq!(refused(net.0.register(Registration { sequence: 11, ..router })), Refusal::Revoked(LAPTOP));
}

#[test]
fn a_removed_gateway_frees_its_name_but_neither_its_id_nor_its_address() {
    let mut net = Network::new();
    let old = net.add(PARIS, "paris", "router 41:2");
    // The search for a free address then begins at the one that paris had.
    net.add(BERLIN, "berlin", "router 41:2");
    net.must(remove(PARIS));

    let new = net.add(NEWCOMER, "paris", "site");
    assert_eq!(new.name, "paris");
    assert_ne!(new.gateway(), old.gateway());
    assert_ne!(new.address(), old.address());
}

#[test]
fn a_gateway_is_removed_with_all_that_is_attached_to_it() {
    let mut net = Network::new();
    net.0.router(registration(1, 7, G1, 10));
    net.0.router(registration(2, 7, G2, 10));
    let link = LinkKey { gateway: G2, name: "lan".into() };
    let metanet = Destination::any(ProtocolId(41));
    net.must(Command::PutAccessLink { at: 0, link: AccessLink::new(link.clone(), 100) });
    net.must(Command::PutMetanet { at: 0, metanet: Metanet::new(metanet, "m", Admission::Automatic { up_to: 10 }) });
    let endpoint = Endpoint { port: 1, mac: MacAddr([2, 0, 0, 0, 0, 1]) };
    let claim = Claim {
        link,
        endpoint,
        metanet,
        rate: 10,
        lease: LeaseKind::Long,
        request: 1,
        by_operator: false,
        chain: Vec::new(),
    };
    net.must(Command::ClaimMetalink { at: NOW, claim });

    assert_eq!(net.must(remove(PARIS)), Reply::Revoked { registrations: 1, metalinks: 1 });
    assert_eq!(net.0.model.gateway(G2), None);
    assert_eq!(net.0.model.registrations_at(G1).count(), 1);
    assert_eq!(net.0.model.issuers().count(), 1);
    assert_eq!(net.view().ended_issuers(G1), [&issuer("paris", 2)]);
}

#[test]
fn the_last_gateway_and_an_unknown_key_are_not_removed() {
    let mut net = Network::new();
    net.must(remove(PARIS));
    assert_eq!(net.refusal(remove(BERLIN)), Refusal::LastGateway);
    assert_eq!(net.refusal(remove(NEWCOMER)), Refusal::NoSuchMachine);
}

#[test]
fn a_gateway_that_publishes_another_ones_authority_ends_only_its_own() {
    let mut net = Network::new();
    net.must(MachineChange::PutIssuer { gateway: G2, issuer: issuer("berlin", 1) }.at(NOW));
    net.must(remove(PARIS));
    assert_eq!(net.view().ended_authorities(G1), [issuer("paris", 2).fingerprint].into());
}

#[test]
fn all_tokens_end_with_a_gateway_whoever_is_stated_as_their_maker() {
    for shut_out in SHUT_OUT {
        let mut net = Network::new();
        let makers = [Some(TokenMaker::Gateway(G2)), AT_BERLIN, by_admin(), None];
        let tokens = makers.map(|maker| net.token("site", 1, maker));
        assert_eq!(net.view().invitations_ending_with(&PARIS, NOW), tokens);

        net.must(shut_out(PARIS));
        assert!(tokens.iter().all(|token| !net.admits(*token)));
    }
}

#[test]
fn the_tokens_of_an_admin_end_with_it_and_so_do_those_without_a_maker() {
    for shut_out in SHUT_OUT {
        let mut net = Network::new();
        let own = net.token("site", 1, by_admin());
        let without_maker = net.token("site", 1, None);
        let of_another = net.token("site", 1, AT_BERLIN);

        net.must(shut_out(ADMIN));
        assert!(!net.admits(own));
        assert!(!net.admits(without_maker));
        assert!(net.admits(of_another));
    }
}

#[test]
fn a_token_for_several_machines_ends_with_one_that_may_have_used_it() {
    for shut_out in SHUT_OUT {
        let mut net = Network::new();
        let used = net.token("client", 9, AT_BERLIN);
        let unused = net.token("client", 9, AT_BERLIN);
        let without_record = net.token("client", 9, None);
        let of_another_kind = net.token("router 41:2", 9, None);
        net.must(join(used, NEWCOMER, "new").at(NOW));

        net.must(shut_out(NEWCOMER));
        assert!(!net.admits(used));
        assert!(!net.admits(without_record));
        assert!(net.admits(unused));
        assert!(net.admits(of_another_kind));
    }
}

#[test]
fn an_invitation_that_arrives_after_the_end_of_its_maker_is_refused() {
    for shut_out in SHUT_OUT {
        for (key, maker) in [(ADMIN, by_admin()), (BERLIN, AT_BERLIN)] {
            let mut net = Network::new();
            net.must(shut_out(key));
            net.refusal(invite(NEWCOMER, "site", 1, maker));
        }
    }
}

#[test]
fn the_removal_of_only_the_gateways_entry_ends_the_tokens_made_there() {
    let mut net = Network::new();
    let of_paris = net.token("site", 1, Some(TokenMaker::Gateway(G2)));
    let of_berlin = net.token("site", 1, AT_BERLIN);

    net.must(Command::RemoveGateway { at: NOW, gateway: G2 });
    assert!(!net.admits(of_paris));
    assert!(net.admits(of_berlin));
}

#[test]
fn a_mixed_cluster_computes_the_state_of_the_previous_release() {
    let mut net = Network::before_upgrade();
    let token = net.token("site", 1, None);
    net.must(revoke(PARIS));
    net.must(Command::RemoveGateway { at: NOW, gateway: G2 });

    assert!(net.admits(token));
    assert!(net.view().ended_issuers(G1).is_empty());
    assert!(encode(&remove(LAPTOP), Level::V24, Vec::new()).is_err());
}

#[test]
fn removals_never_run_out_of_room_and_a_forgotten_key_stays_out() {
    let mut net = Network::new();
    net.must(remove(PARIS));
    net.must(remove(LAPTOP));

    // Directly, because the cost of each join grows with the number of records.
    let record = net.view().removed()[&LAPTOP].clone();
    for number in 2..MAX_REMOVED as u64 {
        let machine = Machine { name: "old".into(), number: record.number, public_key: [0; 32], grants: [].into() };
        net.0.model.state.machines.record_removal(numbered(number), machine, record.index + 1);
    }
    assert_eq!(net.view().standing(&LAPTOP), Standing::Removed);

    net.must(remove(ADMIN));
    assert_eq!(net.view().removed().len(), MAX_REMOVED);
    assert_eq!(net.view().standing(&PARIS), Standing::Removed);
    net.must(Command::Unrevoke { at: NOW, fingerprint: LAPTOP });
    assert_eq!(net.view().standing(&LAPTOP), Standing::Unknown);
}

const SERVER: Fingerprint = Fingerprint([106; 32]);
const WEB: &str = "member 198.51.100.3:80/tcp";
const MAIL: &str = "member 198.51.100.3:25/tcp";

fn group_of(grant: &str) -> crate::model::GroupAddress {
    grant.parse::<Grant>().unwrap().group().unwrap()
}

fn withdraw(key: Fingerprint, grant: &str) -> Command {
    Command::WithdrawGroup { at: NOW, key, group: group_of(grant) }
}

#[test]
fn a_withdrawal_takes_one_group_from_one_machine() {
    let mut net = Network::new();
    net.add(SERVER, "server", WEB);
    net.add(SERVER, "server", MAIL);
    let other = net.add(NEWCOMER, "other", WEB);

    net.must(withdraw(SERVER, WEB));
    assert_eq!(Grant::list(&net.0.model.machines()[&SERVER].grants), MAIL);
    assert_eq!(net.0.model.machines()[&NEWCOMER], other);
}

#[test]
fn a_repeated_withdrawal_changes_nothing() {
    let mut net = Network::new();
    net.add(PARIS, "paris", WEB);
    net.must(withdraw(PARIS, WEB));
    // A gateway may know every token, so a first withdrawal would end this one.
    let later = net.token(WEB, 1, AT_BERLIN);

    assert_eq!(net.view().check_withdrawal(&PARIS, group_of(WEB), NOW), Ok(None));
    net.must(withdraw(PARIS, WEB));
    assert!(net.admits(later));
}

#[test]
fn a_withdrawal_ends_only_the_tokens_that_would_return_the_grant() {
    let mut net = Network::new();
    let used_for_web = net.token(WEB, 2, AT_BERLIN);
    let used_for_mail = net.token(MAIL, 2, AT_BERLIN);
    let of_another_server = net.token(WEB, 1, AT_BERLIN);
    net.must(join(used_for_web, SERVER, "server").at(NOW));
    net.must(join(used_for_mail, SERVER, "server").at(NOW));

    assert_eq!(net.view().check_withdrawal(&SERVER, group_of(WEB), NOW), Ok(Some(vec![used_for_web])));
    net.must(withdraw(SERVER, WEB));
    assert_eq!(net.refusal(join(used_for_web, SERVER, "server").at(NOW)), MachineRefusal::UnknownToken.into());
    assert!(net.admits(used_for_mail));
    assert!(net.admits(of_another_server));
}

#[test]
fn a_withdrawn_group_returns_only_by_a_new_token() {
    let mut net = Network::new();
    let used_up = net.token(WEB, 1, AT_BERLIN);
    net.must(join(used_up, LAPTOP, "laptop").at(NOW));
    net.must(withdraw(LAPTOP, WEB));

    assert_eq!(net.refusal(join(used_up, LAPTOP, "laptop").at(NOW)), MachineRefusal::UsedToken.into());
    assert_eq!(Grant::list(&net.add(LAPTOP, "laptop", WEB).grants), format!("{WEB}, client"));
}

#[test]
fn the_last_grant_of_a_machine_is_not_withdrawn() {
    let mut net = Network::new();
    let token = net.token(WEB, 2, AT_BERLIN);
    net.must(join(token, SERVER, "server").at(NOW));

    assert_eq!(net.refusal(withdraw(SERVER, WEB)), Refusal::LastGrant);
    assert_eq!(Grant::list(&net.0.model.machines()[&SERVER].grants), WEB);
    assert!(net.admits(token));
}

#[test]
fn nothing_is_withdrawn_from_an_unknown_or_removed_machine() {
    let mut net = Network::new();
    net.must(remove(LAPTOP));
    assert_eq!(net.refusal(withdraw(SERVER, WEB)), Refusal::NoSuchMachine);
    assert_eq!(net.refusal(withdraw(LAPTOP, WEB)), Refusal::MachineRemoved);
}

#[test]
fn a_joined_machine_may_serve_only_the_groups_of_its_grants() {
    let mut net = Network::new();
    net.add(SERVER, "server", WEB);
    let server = net.add(SERVER, "server", MAIL).address();
    let mut grants = MemberGrants::default();
    assert!(grants.follow(&net.0.model));
    assert!(!grants.follow(&net.0.model));
    assert!(grants.permits(server, group_of(WEB)));

    net.must(withdraw(SERVER, WEB));
    assert!(grants.follow(&net.0.model));
    assert!(!grants.permits(server, group_of(WEB)));
    assert!(grants.permits(server, group_of(MAIL)));

    let never_joined = std::net::Ipv4Addr::new(203, 0, 113, 7);
    assert!(grants.permits(never_joined, group_of(WEB)));
}

#[test]
fn the_routers_that_a_gateway_has_certified_end_with_it() {
    let [of_berlin, of_paris] = [1, 2].map(|n| {
        Certified::Router { registration: registration(n, 7, G1, 10), signed: None }.by(numbered(n.into()), NOW)
    });
    for shut_out in SHUT_OUT {
        let mut net = Network::new();
        net.must(of_berlin.clone());
        net.must(of_paris.clone());

        net.must(shut_out(PARIS));
        assert_eq!(net.0.model.registrations().len(), 1);
        assert!(net.0.model.registration(&registration(1, 7, G1, 10).key).is_some());
        assert_eq!(net.refusal(of_paris.clone()), Refusal::Revoked(numbered(2)), "from a gateway that lags");
    }
}
