//! Machines join, renew their certificates, and are revoked and removed, while the cluster has the faults of a seed. A
//! `Run` calls [`Machines::step`] regularly.
//!
//! A *machine* is a computer with a key. It joins with a secret *token*, for which the cluster stores an *invitation*,
//! and gets that invitation's *grants*: it may be a client, a gateway or an operator. It then polls a controller for
//! short-lived certificates. An operator can undo the *revocation* of a key, but not the *removal* of a machine.
//!
//! The invariant: **a controller that has applied a removal never serves that machine again**, neither under its key
//! nor under a new key with a token that the machine had. Removed machines keep trying both, and operators keep trying
//! to undo their revocations. The controllers' real code decides on each request; only TLS and signatures are left out.

use std::sync::Arc;
use std::time::Duration;

use dmux_controller::internal::machines::TokenMaker;
use dmux_controller::internal::model::{Command, Fingerprint, Level, Model, Reply};
use dmux_controller::machines::internal::{
    Applicant, Certificates, Decision, Denial, JoinStep, Responder, decide_join,
};
use dmux_controller::machines::{Grant, Issue, Issuer, Join, MachineChange, MachineInvitation, Request};
use dmux_controller::peering::Token;
use dmux_controller::runtime::Replicated;
use dmux_raft_store::Store;
use dmux_wire::GatewayId;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::node::Node;
use crate::topology::{self, Site};
use crate::world::{Clock, World};

/// Short, so that each machine renews several times in a run.
const CERTIFICATE_LIFETIME_S: u32 = 3;
/// Deadline of a proposal.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum machines of a run, because each is checked at each controller after each step.
const MAX_MACHINES: usize = 24;
/// The keys of the gateways' machines begin with this byte; those of other machines are below it.
const FIRST_GATEWAY_KEY: u8 = 200;
/// The key of a removed machine that was installed anew.
const NEW_KEY: u8 = 255;

/// The secret of a token.
type Secret = [u8; 32];

/// A machine, as its owner and the operators know it.
struct SimulatedMachine {
    applicant: Applicant,
    /// The token with which it joins. It is valid for two uses, so one is left for an attempt after the removal.
    token: Secret,
    /// The tokens that it has asked for as an operator.
    made_tokens: Vec<Secret>,
    /// Its last certificates.
    held: Option<Issue>,
    /// The log index of its removal, once that is acknowledged.
    removed_at: Arc<Mutex<Option<u64>>>,
}

/// The machines of a run.
pub struct Machines {
    world: Arc<World>,
    random: StdRng,
    all: Vec<SimulatedMachine>,
    renewals: usize,
}

fn applicant(number: u8) -> Applicant {
    Applicant { key: Fingerprint([number; 32]), public_key: [number; 32], source: [203, 0, 113, number].into() }
}

/// The machine of a gateway. Its key also stands for the gateway's CA.
fn gateway_machine(site: Site) -> Applicant {
    applicant(FIRST_GATEWAY_KEY + site as u8)
}

/// The commands by which `dmux up` makes a gateway one that machines can join.
pub(crate) fn set_up_gateway(site: Site) -> [MachineChange; 3] {
    let gateway = topology::gateway(site);
    let Applicant { key, public_key, source } = gateway_machine(site);
    let issuer = Issuer {
        host: source.to_string(),
        fingerprint: key,
        machines_authority: String::new(),
        controllers_authority: String::new(),
        has_one_address: false,
    };
    [
        MachineChange::PutIssuer { gateway, issuer },
        MachineChange::Invite { id: key, invitation: invitation(Grant::Site { gateway }, 1) },
        MachineChange::Join { id: key, key, public_key, name: format!("gateway-{gateway}") },
    ]
}

fn invitation(grant: Grant, uses_left: u32) -> MachineInvitation {
    MachineInvitation { grants: [grant].into(), expires_at: u64::MAX, uses_left }
}

/// A controller, as a machine or an operator reaches it.
struct Controller<'a> {
    site: Site,
    store: &'a Store<Replicated>,
    /// Its clock.
    now: Duration,
}

impl Controller<'_> {
    fn unix_ms(&self) -> u64 {
        u64::try_from(self.now.as_millis()).unwrap_or(u64::MAX)
    }

    /// The controller's answer to a machine's poll. `held` describes the certificates that the machine has.
    fn ask(&self, applicant: &Applicant, held: Option<Issue>) -> Result<Decision, Denial> {
        let issuer = gateway_machine(self.site).key;
        let responder = Responder { issuer, certificate_lifetime_s: CERTIFICATE_LIFETIME_S, is_established: true };
        self.store.read(|state| responder.decide(state, applicant, &Request { held, ..Request::default() }, self.now))
    }

    /// The controller's decision on a machine that wants to join with a token.
    fn present_token(&self, applicant: &Applicant, secret: Secret) -> Result<JoinStep, Denial> {
        let join = Join { secret, name: "machine".into(), unix_s: self.now.as_secs() };
        self.store.read(|state| decide_join(state, applicant, &join, self.now))
    }

    /// Proposes the invitation that makes a token valid for two uses.
    fn invite(&self, secret: &Secret, grant: Grant, maker: TokenMaker) {
        let id = Token::invitation_of(secret);
        let invitation = invitation(grant, 2);
        let at = self.unix_ms();
        let store = self.store.clone();
        tokio::spawn(async move {
            // As in the service, the format version is that of an up-to-date replica.
            if store.linearizable(TIMEOUT).await.is_err() {
                return;
            }
            let command = if store.read(|state| state.level()) >= Level::V25 {
                Command::InviteMachine { at, id, invitation, maker: Box::new(maker) }
            } else {
                MachineChange::Invite { id, invitation }.at(at)
            };
            drop(store.propose_as::<Reply>(command, TIMEOUT).await);
        });
    }

    /// Proposes a command whose outcome the invariant does not depend on.
    fn propose(&self, command: Command) {
        let store = self.store.clone();
        tokio::spawn(async move { drop(store.propose_as::<Reply>(command, TIMEOUT).await) });
    }

    /// Proposes a machine's removal, and records its log index if it is acknowledged.
    fn remove(&self, machine: &SimulatedMachine) {
        let command = Command::RemoveMachine { at: self.unix_ms(), key: machine.applicant.key };
        let store = self.store.clone();
        let removed_at = machine.removed_at.clone();
        tokio::spawn(async move {
            if let Ok((index, Reply::Revoked { .. })) = store.propose_as::<Reply>(command, TIMEOUT).await {
                removed_at.lock().get_or_insert(index);
            }
        });
    }

    /// Tries each way on which a removed machine might be served.
    fn check_refuses(&self, machine: &SimulatedMachine) -> Result<(), &'static str> {
        if self.ask(&machine.applicant, machine.held.clone()) != Err(Denial::Removed) {
            return Err("does not tell it of its removal");
        }
        if self.store.read(|state| state.revoked(&[machine.applicant.key]).is_none()) {
            return Err("accepts its certificates");
        }

        let of_agent = self.ask(&gateway_machine(self.site), None).map_err(|_| "refuses its own agent")?;
        if of_agent.network.machines.iter().any(|known| known.public_key == machine.applicant.public_key) {
            return Err("keeps its tunnel");
        }

        for &secret in machine.made_tokens.iter().chain([&machine.token]) {
            if self.present_token(&applicant(NEW_KEY), secret).is_ok() {
                return Err("accepts one of its tokens from a new key");
            }
        }
        Ok(())
    }
}

impl Machines {
    /// No machines yet. The seed determines all that they and their operators do.
    pub fn new(world: Arc<World>, seed: u64) -> Self {
        Self { world, random: StdRng::seed_from_u64(seed ^ 0x3ac1), all: Vec::new(), renewals: 0 }
    }

    /// `None` while the controller is off.
    fn controller<'a>(&self, nodes: &'a [Node], site: Site) -> Option<Controller<'a>> {
        Some(Controller { site, store: nodes[site].store()?, now: self.world.unix_time(Clock::Controller(site)) })
    }

    /// An operator gives one command, and all machines ask one controller. Then the invariant is checked.
    pub fn step(&mut self, nodes: &[Node]) -> Result<(), String> {
        let site = self.random.random_range(0..nodes.len());
        if let Some(controller) = self.controller(nodes, site) {
            self.operate(&controller);
            self.join_and_renew(&controller);
        }
        self.check(nodes, Model::applied)
    }

    /// An operator invites, removes, revokes or restores a machine, or a machine that is an operator makes a token.
    fn operate(&mut self, controller: &Controller<'_>) {
        let wants_another = self.all.is_empty() || self.random.random_bool(0.2);
        if wants_another && self.all.len() < MAX_MACHINES {
            return self.add_machine(controller);
        }

        let number = self.random.random_range(0..self.all.len());
        let machine = &mut self.all[number];
        let key = machine.applicant.key;
        let at = controller.unix_ms();
        match self.random.random_range(0..8) {
            0 => controller.remove(machine),
            1 => controller.propose(Command::Revoke { at, fingerprint: key, note: String::new() }),
            2..=4 => controller.propose(Command::Unrevoke { at, fingerprint: key }),
            _ => {
                // A replica that is behind still admits a removed operator.
                let answer = controller.ask(&machine.applicant, None);
                if answer.is_ok_and(|decision| decision.network.own.grants.contains(&admin())) {
                    let secret = self.random.random();
                    machine.made_tokens.push(secret);
                    controller.invite(&secret, admin(), TokenMaker::Operator { key, name: String::new() });
                }
            }
        }
    }

    fn add_machine(&mut self, controller: &Controller<'_>) {
        let number = self.all.len() as u8;
        let grant = match number % 4 {
            0 | 2 => admin(),
            1 => Grant::Client,
            // A gateway whose controller never starts.
            _ => Grant::Site { gateway: GatewayId(0) },
        };
        let token = self.random.random();
        controller.invite(&token, grant, TokenMaker::Gateway(topology::gateway(controller.site)));
        self.all.push(SimulatedMachine {
            applicant: applicant(number),
            token,
            made_tokens: Vec::new(),
            held: None,
            removed_at: Arc::default(),
        });
    }

    /// Each machine presents its token again, and asks for new certificates.
    fn join_and_renew(&mut self, controller: &Controller<'_>) {
        for machine in &mut self.all {
            if let Ok(JoinStep::Propose { command, .. }) = controller.present_token(&machine.applicant, machine.token) {
                controller.propose(*command);
            }

            let Ok(decision) = controller.ask(&machine.applicant, machine.held.clone()) else { continue };
            let Certificates::Issue { host } = decision.certificates else { continue };
            if machine.held.is_some() {
                self.renewals += 1;
            }
            machine.held = Some(Issue {
                issuer: gateway_machine(controller.site).key,
                renew_at: controller.now.as_secs() + u64::from(CERTIFICATE_LIFETIME_S) * 2 / 3,
                grants: decision.network.own.grants,
                host,
            });
        }
    }

    /// Checks that each running controller enforces the removals up to the log index that `due` gives for its replica.
    fn check(&self, nodes: &[Node], due: fn(&Model) -> u64) -> Result<(), String> {
        for site in 0..nodes.len() {
            let Some(controller) = self.controller(nodes, site) else { continue };
            let due = controller.store.read(|state| due(state));
            for (number, machine) in self.all.iter().enumerate() {
                let Some(index) = *machine.removed_at.lock() else { continue };
                if index <= due
                    && let Err(fault) = controller.check_refuses(machine)
                {
                    return Err(format!("machine {number} was removed at index {index}, and site {site} {fault}"));
                }
            }
        }
        Ok(())
    }

    /// Removes all machines, so that each history ends in a removal.
    pub fn remove_all(&self, nodes: &[Node]) {
        let Some(controller) = self.controller(nodes, 0) else { return };
        for machine in &self.all {
            controller.remove(machine);
        }
    }

    /// Checks that all controllers enforce all removals, and that the run had something to check.
    pub fn check_settled(&self, nodes: &[Node]) -> Result<(), String> {
        if self.renewals == 0 {
            return Err("no machine has joined and renewed its certificates".into());
        }
        if self.all.iter().any(|machine| machine.held.is_some() && machine.removed_at.lock().is_none()) {
            return Err("a machine that was served could not be removed".into());
        }
        self.check(nodes, |_| u64::MAX)
    }
}

fn admin() -> Grant {
    Grant::Operator { role: "admin".into() }
}
