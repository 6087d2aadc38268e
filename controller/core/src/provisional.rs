//! Provisional registrations: those of protocol routers that this gateway has accepted while the cluster had no quorum.
//!
//! The gateway goes on serving such routers. It computes its switch's entries (the *plan*) from a copy of its replica
//! with these registrations added, and proposes them to Raft once there is a quorum. A router signs each request with a
//! rising sequence number. That orders a late proposal against everything that other gateways have recorded meanwhile,
//! so it undoes nothing.
//!
//! ```text
//! replica: the state that the cluster has committed ──rebase──▶ copy: the replica and the waiting requests ──▶ plan
//!    ▲                                                            ▲
//!    └── the cluster commits ◀──due── waiting requests ───accept──┘
//! ```
//!
//! The arrows are methods of [`Provisional`], which the controller's event loop calls. In them `at` is the wall clock
//! in ms since the Unix epoch, and `now` the monotonic clock. To *adopt* a router is to move its registration to the
//! gateway that now receives its keepalives.
//!
//! Removals are never provisional. A router that falls silent here may have moved to another gateway, so it stays in
//! the replica, where the [rounds of checks](crate::path_checks::rounds) find it.

use std::collections::BTreeMap;
use std::time::Duration;

use dmux_wire::GatewayId;

use crate::model::peering::SignedRegistration;
use crate::model::{Command, Level, Model, Registration, RegistrationKey, Reply};

/// Pause before a registration is proposed again, if the replica does not have it by then.
const PROPOSE_AGAIN_AFTER: Duration = Duration::from_secs(2);
/// Maximum number of proposals of one call of [`Provisional::due`].
const MAX_PROPOSALS: usize = 256;

/// What a router has requested.
#[derive(Debug, Clone)]
enum Request {
    /// A registration. The router's signed request is kept if other operators' clusters have to verify it.
    Register(Box<Registration>, Option<Box<SignedRegistration>>),
    /// Only its keepalives have arrived, so the cluster's attributes hold.
    Adopt { gateway: GatewayId, sequence: u64 },
}

/// A request that the replica does not have yet.
#[derive(Debug)]
struct Waiting {
    request: Request,
    /// The earliest time of the next proposal.
    not_before: Duration,
}

/// The provisional registrations. The model bounds their number, because each is part of the copy.
#[derive(Debug, Default)]
pub struct Provisional {
    waiting: BTreeMap<RegistrationKey, Waiting>,
}

impl Provisional {
    /// Whether a gateway may apply a command without the cluster.
    pub fn supports(command: &Command) -> bool {
        Request::of(command).is_some()
    }

    /// The keys of the provisional registrations.
    pub fn keys(&self) -> impl ExactSizeIterator<Item = RegistrationKey> {
        self.waiting.keys().copied()
    }

    /// Whether there are no provisional registrations.
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Applies a command to the copy, and keeps it for the cluster. Returns the registration's key and the reply;
    /// `None` for a command that is not [supported](Self::supports).
    pub fn accept(&mut self, copy: &mut Model, at: u64, command: &Command) -> Option<(RegistrationKey, Reply)> {
        let (key, request) = Request::of(command)?;
        let reply = request.apply_to(copy, key, at);
        if reply.refusal().is_none() {
            self.waiting.insert(key, Waiting { request, not_before: Duration::ZERO });
        }
        Some((key, reply))
    }

    /// Drops the registration of a router that has left this gateway. Returns whether there was one. It stays if the
    /// replica has the router at this gateway, because the router may return without registering again.
    pub fn withdraw(&mut self, replica: &Model, own: GatewayId, key: &RegistrationKey) -> bool {
        let is_recorded_here = replica.registration(key).is_some_and(|known| known.registration.gateway == own);
        if is_recorded_here {
            return false;
        }
        self.waiting.remove(key).is_some()
    }

    /// Drops the registrations that the replica has or refuses, and returns a copy of it with the others. `None` if
    /// none is left.
    pub fn rebase(&mut self, replica: &Model, at: u64) -> Option<Model> {
        self.waiting.retain(|key, waiting| {
            // Registrations that are imported from other operators' clusters do not count as recorded.
            replica.own_registration(key).is_none_or(|known| known.registration.sequence < waiting.request.sequence())
        });
        if self.waiting.is_empty() {
            return None;
        }

        let mut copy = replica.clone();
        self.waiting.retain(|key, waiting| waiting.request.apply_to(&mut copy, *key, at).refusal().is_none());
        if self.waiting.is_empty() { None } else { Some(copy) }
    }

    /// The commands to propose now. Their outcomes are not needed: the replica shows them.
    pub fn due(&mut self, replica: &Model, now: Duration, at: u64) -> Vec<Command> {
        let due = self.waiting.iter_mut().filter(|(_, waiting)| waiting.not_before <= now).take(MAX_PROPOSALS);
        let mut commands = Vec::new();
        for (key, waiting) in due {
            waiting.not_before = now + PROPOSE_AGAIN_AFTER;
            commands.push(waiting.request.command(replica, *key, at));
        }
        commands
    }
}

impl Request {
    fn of(command: &Command) -> Option<(RegistrationKey, Self)> {
        match *command {
            Command::Register { ref registration, .. } => {
                Some((registration.key, Self::Register(Box::new(registration.clone()), None)))
            }
            Command::RegisterSigned { ref registration, ref signed, .. } => {
                Some((registration.key, Self::Register(Box::new(registration.clone()), Some(signed.clone()))))
            }
            Command::Adopt { key, gateway, sequence, .. } | Command::AdoptExcused { key, gateway, sequence, .. } => {
                Some((key, Self::Adopt { gateway, sequence }))
            }
            _ => None,
        }
    }

    fn sequence(&self) -> u64 {
        match self {
            Self::Register(registration, _) => registration.sequence,
            Self::Adopt { sequence, .. } => *sequence,
        }
    }

    /// Applies all of the request's commands to a copy, which keeps the replica's log index.
    fn apply_to(&self, copy: &mut Model, key: RegistrationKey, at: u64) -> Reply {
        // A router that has only moved needs two commands: its adoption, and then its registration.
        if let Self::Register(wanted, _) = self
            && is_only_moved(copy, wanted)
        {
            copy.apply_command(copy.applied(), &self.command(copy, key, at));
        }
        copy.apply_command(copy.applied(), &self.command(copy, key, at))
    }

    /// The next command for a state.
    fn command(&self, model: &Model, key: RegistrationKey, at: u64) -> Command {
        match self {
            Self::Adopt { gateway, sequence } => adoption(model, at, key, *gateway, *sequence),
            // A registration at another gateway would count as a change, and cost a penalty. So the router is adopted
            // first. Its registration still follows, because the previous gateway may record other attributes
            // meanwhile.
            Self::Register(wanted, _) if is_only_moved(model, wanted) => {
                // The adoption takes the preceding number, so that the registration is no replay.
                adoption(model, at, key, wanted.gateway, wanted.sequence - 1)
            }
            Self::Register(wanted, None) => Command::Register { at, registration: Registration::clone(wanted) },
            Self::Register(wanted, Some(signed)) => {
                Command::RegisterSigned { at, registration: Registration::clone(wanted), signed: signed.clone() }
            }
        }
    }
}

/// The command that adopts a router. A router that moves often gets a penalty for flapping. But here the cluster's
/// outage may be the cause, so the move is *excused* from that, if the cluster's format version has the command.
fn adoption(model: &Model, at: u64, key: RegistrationKey, gateway: GatewayId, sequence: u64) -> Command {
    let has_excused_adoption = model.level() >= Level::V16;
    if has_excused_adoption {
        Command::AdoptExcused { at, key, gateway, sequence }
    } else {
        Command::Adopt { at, key, gateway, sequence }
    }
}

/// Whether the state has the registration with the same attributes at another gateway. Its adoption also needs a
/// sequence number between the recorded one and that of the request.
fn is_only_moved(model: &Model, wanted: &Registration) -> bool {
    let Some(known) = model.own_registration(&wanted.key).map(|known| &known.registration) else { return false };
    let has_free_number = known.sequence < wanted.sequence.saturating_sub(1);
    if known.gateway == wanted.gateway || !has_free_number {
        return false;
    }

    // An operator's draining is no attribute of the request.
    let draining = if model.is_drained(&wanted.key) { known.draining } else { wanted.draining };
    known.has_same_attributes(&Registration { gateway: known.gateway, draining, ..wanted.clone() })
}
