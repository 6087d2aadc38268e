//! Effect of a flood of invalid messages on valid ones: the registrar alone, on one core, with real signatures and
//! certificates.
//!
//! ```text
//!   2,000 live routers: keepalives, 500/s ─┐
//!   one that restarts, 10/s ───────────────┼──▶ a queue ──▶ Registrar::handle ──▶ acknowledged, accepted
//!   100,000 bad messages in ten seconds ───┘
//! ```
//!
//! Arrivals follow a simulated clock, which advances by the measured CPU time of each message. So the latency of a
//! message includes queueing, and for a registration the challenge and the repetition with the cookie, but hardly
//! depends on other processes. Creating and signing the messages is excluded.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, bail, ensure};
use dmux_controller::model::Model;
use dmux_controller::registration::{Authorities, Effect, Now, Registrar, RegistrarConfig};
use dmux_host::credentials::Credentials;
use dmux_wire::control::{self, Deregister, Domain, Kind, Register, RegisterBody, SessionBody};
use dmux_wire::{GatewayId, ProtocolId, ProviderId};
use ed25519_dalek::Signer;

use crate::keepalives::{REGISTRATION, SENDERS, Sender, model, sender};
use crate::process::{testbed, thread_cpu_time};
use crate::table::{Better, Cell, Row, percentile};

/// Invalid messages.
const INVALID_MESSAGES: u32 = 100_000;
const LASTS: Duration = Duration::from_secs(10);
/// Interval of keepalives from all routers together.
const KEEPALIVE_EVERY: Duration = Duration::from_millis(2);
/// Interval of registrations with a full certificate chain.
const REGISTER_EVERY: Duration = Duration::from_millis(100);
/// The router with certificates.
const CERTIFIED: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(203, 0, 113, 1), 4000);
/// Source of invalid messages with a valid cookie.
const ATTACKER: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(203, 0, 113, 2), 4000);

/// Rows: keepalives and registrations, alone and in the flood.
pub fn measure(dir: &Path) -> Result<Vec<Row>> {
    let dir = dir.join("flood");
    std::fs::create_dir_all(&dir)?;
    let credentials = issue(&dir)?;
    let mut rows = Vec::new();
    for (flood, when) in [(0, "alone"), (INVALID_MESSAGES, "with 100 000 invalid messages in 10 s")] {
        let Latencies { mut keepalives, mut registrations } = World::new(&dir, &credentials)?.play(flood)?;
        for (what, samples) in [("keepalive", &mut keepalives), ("registration", &mut registrations)] {
            for p in [50.0, 99.0] {
                let value = percentile(samples, p).context("no messages")?;
                let what = format!("{what} processed by the registrar, p{p}, {when}");
                rows.push(Row::alone(what, "µs", Better::Lower, Cell::samples(vec![value])));
            }
        }
    }
    Ok(rows)
}

/// Creates a CA, and a router's key and chain.
fn issue(dir: &Path) -> Result<Credentials> {
    let testbed = testbed(dir)?;
    testbed.create_authority()?;
    testbed.issue_provider(ProviderId(7), &[ProtocolId(41)])?;
    let router = testbed.issue_router("router", ProviderId(7), *CERTIFIED.ip())?;
    Credentials::load(Path::new(&router)).context("the certificates just made cannot be read")
}

/// Latencies in µs.
struct Latencies {
    keepalives: Vec<f64>,
    registrations: Vec<f64>,
}

struct World<'a> {
    registrar: Registrar,
    model: Model,
    senders: Vec<Sender>,
    credentials: &'a Credentials,
    /// Start of the simulation, as Unix time.
    unix: Duration,
    /// Time from the start until the registrar is idle again.
    idle_at: Duration,
    sequence: u64,
    nonce: u64,
    /// Accepted keepalives with their routers' addresses, which the flood replays or forges.
    accepted_keepalives: Vec<(SocketAddrV4, Vec<u8>)>,
    bad_cookie: Vec<u8>,
}

impl<'a> World<'a> {
    fn new(dir: &Path, credentials: &'a Credentials) -> Result<Self> {
        let authorities = Authorities::from_pem(&std::fs::read_to_string(dir.join("authority/ca.crt"))?)?;
        let unix = SystemTime::now().duration_since(UNIX_EPOCH)?;
        let sequence = u64::try_from(unix.as_micros())?;
        let senders: Vec<_> = (0..SENDERS).map(|n| sender(n, sequence)).collect();
        let model = model(&senders)?;
        let registrar = Registrar::new(RegistrarConfig { gateway: GatewayId(1), authorities, secret: [7; 32] });
        let (free, heard, bad_cookie) = (Duration::ZERO, Vec::new(), Vec::new());
        let mut world = Self {
            registrar,
            model,
            senders,
            credentials,
            unix,
            idle_at: free,
            sequence,
            nonce: 0,
            accepted_keepalives: heard,
            bad_cookie,
        };
        world.begin()?;
        Ok(world)
    }

    fn now(&self, at: Duration) -> Now {
        Now { mono: Duration::from_secs(1_000) + at, unix: self.unix + at }
    }

    /// Sends one keepalive of each router before the measurement.
    fn begin(&mut self) -> Result<()> {
        let now = self.now(Duration::ZERO);
        self.registrar.tick(now, &self.model);
        for n in 0..self.senders.len() {
            self.keepalive(Duration::ZERO, n)?;
        }
        self.registration(Duration::ZERO)?;
        let cookie = self.hello(Duration::ZERO, ATTACKER)?;
        self.bad_cookie = cookie;
        self.idle_at = Duration::ZERO;
        Ok(())
    }

    fn play(mut self, flood: u32) -> Result<Latencies> {
        let mut latencies = Latencies { keepalives: Vec::new(), registrations: Vec::new() };
        let (mut at, mut turn, mut bad) = (Duration::ZERO, 0, 0);
        let (mut keepalive, mut registration) = (KEEPALIVE_EVERY, REGISTER_EVERY / 2);
        let before = self.model.applied();
        while at < LASTS {
            let next_bad = if flood == 0 { LASTS } else { LASTS * bad / flood };
            at = next_bad.min(keepalive).min(registration);
            if at >= LASTS {
                break;
            }
            if at == next_bad {
                let (from, message) = self.invalid_message(bad)?;
                let effects = self.handle(at, from, &message)?;
                let good = answer(&effects)?.is_some_and(|k| matches!(k, Kind::Accepted(_) | Kind::KeepaliveAck(_)));
                ensure!(!good, "invalid message {bad} was accepted");
                bad += 1;
            } else if at == keepalive {
                latencies.keepalives.push(micros(self.keepalive(at, turn % SENDERS as usize)?));
                (keepalive, turn) = (keepalive + KEEPALIVE_EVERY, turn + 1);
            } else {
                latencies.registrations.push(micros(self.registration(at)?));
                registration += REGISTER_EVERY;
            }
        }
        ensure!(bad == flood, "{bad} of {flood} invalid messages were sent");
        ensure!(self.model.applied() == before, "an invalid message has changed the state");
        Ok(latencies)
    }

    /// Queues a message and advances the clock by its CPU time.
    fn handle(&mut self, at: Duration, from: SocketAddrV4, message: &[u8]) -> Result<Vec<Effect>> {
        let start = self.idle_at.max(at);
        let now = self.now(start);
        let began = thread_cpu_time()?;
        let effects = self.registrar.handle(now, &self.model, from, REGISTRATION, message);
        self.idle_at = start + thread_cpu_time()?.saturating_sub(began);
        Ok(effects)
    }

    /// Latency of a router's keepalive until its acknowledgement.
    fn keepalive(&mut self, at: Duration, n: usize) -> Result<Duration> {
        let mut cookie = Vec::new();
        loop {
            let sender = self.senders.get_mut(n).context("no such router")?;
            let (router, message) = (sender.router, sender.keepalive(std::mem::take(&mut cookie))?);
            let effects = self.handle(at, router, &message)?;
            match answer(&effects)? {
                Some(Kind::KeepaliveAck(_)) => {
                    if self.accepted_keepalives.len() < 1_000 {
                        self.accepted_keepalives.push((router, message));
                    }
                    return Ok(self.idle_at - at);
                }
                Some(Kind::Challenge(challenge)) => cookie = challenge.cookie,
                other => bail!("a keepalive was answered with {other:?}"),
            }
        }
    }

    /// Latency of a registration by the router with certificates, from its first message on. The first one creates it,
    /// later ones are restarts.
    fn registration(&mut self, at: Duration) -> Result<Duration> {
        let cookie = self.hello(at, CERTIFIED)?;
        let message = self.register(CERTIFIED, cookie, |_| ())?;
        let effects = self.handle(at, CERTIFIED, &message)?;
        for effect in &effects {
            if let Effect::Propose { token, command } = effect {
                let reply = self.model.apply_command(self.model.applied() + 1, command);
                let effects = self.registrar.on_committed(self.now(self.idle_at), *token, Ok(reply));
                ensure!(matches!(answer(&effects)?, Some(Kind::Accepted(_))), "not accepted: {effects:?}");
                return Ok(self.idle_at - at);
            }
        }
        match answer(&effects)? {
            Some(Kind::Accepted(_)) => Ok(self.idle_at - at),
            other => bail!("a registration was answered with {other:?}"),
        }
    }

    fn hello(&mut self, at: Duration, from: SocketAddrV4) -> Result<Vec<u8>> {
        let message = self.register(from, Vec::new(), |request| request.chain.clear())?;
        match answer(&self.handle(at, from, &message)?)? {
            Some(Kind::Challenge(challenge)) => Ok(challenge.cookie),
            other => bail!("a first message was answered with {other:?}"),
        }
    }

    fn register(
        &mut self,
        router: SocketAddrV4,
        cookie: Vec<u8>,
        change: impl FnOnce(&mut Register),
    ) -> Result<Vec<u8>> {
        self.sequence += 1;
        self.nonce += 1;
        let body = RegisterBody {
            protocol: ProtocolId(41),
            provider: ProviderId(7),
            router,
            weight: 1,
            sequence: self.sequence,
            cookie,
            keepalive_interval_ms: 0,
            draining: false,
        };
        let body = body.encode();
        let signature = self.credentials.key.sign(&Domain::Register.signed_bytes(&body)).to_bytes().to_vec();
        let mut request = Register { body, chain: self.credentials.chain.clone(), signature };
        change(&mut request);
        Ok(control::encode(self.nonce, Kind::Register(request))?)
    }

    /// The `n`th invalid message; nine kinds take turns.
    fn invalid_message(&mut self, n: u32) -> Result<(SocketAddrV4, Vec<u8>)> {
        let anywhere = SocketAddrV4::new(Ipv4Addr::from(0x0b00_0000 + n), 4000);
        let victim = n as usize % self.senders.len();
        let sender = self.senders.get(victim).context("no such router")?;
        let (router, protocol) = (sender.router, ProtocolId(41));
        let signed = |sequence, cookie: Vec<u8>, domain: Domain| {
            let body = SessionBody { protocol, router, sequence, cookie, rtt_us: 0 }.encode();
            let signature = sender.key.sign(&domain.signed_bytes(&body)).to_bytes().to_vec();
            (body, signature)
        };
        let nonce = u64::from(n);
        Ok(match n % 9 {
            // With the address of a live router: forged, replayed, signed for another purpose, dated in the future.
            0 => {
                let (body, mut signature) = signed(sender.sequence + 1, Vec::new(), Domain::Keepalive);
                signature[0] ^= 1;
                (router, control::encode(nonce, Kind::Keepalive(control::Keepalive { body, signature }))?)
            }
            1 => self
                .accepted_keepalives
                .get(n as usize % self.accepted_keepalives.len().max(1))
                .context("no keepalive was acknowledged")?
                .clone(),
            2 => {
                let (body, signature) = signed(sender.sequence + 1, Vec::new(), Domain::Keepalive);
                (router, control::encode(nonce, Kind::Deregister(Deregister { body, signature }))?)
            }
            3 => {
                let (body, signature) = signed(sender.sequence + 3_600_000_000, Vec::new(), Domain::Keepalive);
                (router, control::encode(nonce, Kind::Keepalive(control::Keepalive { body, signature }))?)
            }
            // From random sources: truncated, too long, without a cookie, of an unregistered router.
            4 => {
                let mut message = self.register(anywhere, vec![0; 16], |_| ())?;
                message.truncate(message.len() / 2);
                (anywhere, message)
            }
            5 => (anywhere, vec![0xff; control::MAX_CONTROL + 100]),
            6 => (anywhere, self.register(anywhere, vec![9; 16], |_| ())?),
            7 => {
                let body =
                    SessionBody { protocol, router: anywhere, sequence: self.sequence, cookie: Vec::new(), rtt_us: 0 };
                let (body, signature) = (body.encode(), vec![1; 64]);
                (anywhere, control::encode(nonce, Kind::Keepalive(control::Keepalive { body, signature }))?)
            }
            // From a source with a valid cookie: a chain that does not certify its address.
            _ => {
                // The cookie stays valid for the whole run.
                let cookie = self.bad_cookie.clone();
                let message = self.register(ATTACKER, cookie, |_| ())?;
                (ATTACKER, message)
            }
        })
    }
}

fn answer(effects: &[Effect]) -> Result<Option<Kind>> {
    let bytes = effects.iter().find_map(|e| if let Effect::Reply { bytes, .. } = e { Some(bytes) } else { None });
    bytes.map(|bytes| Ok(control::decode(bytes)?.1)).transpose()
}

fn micros(time: Duration) -> f64 {
    time.as_secs_f64() * 1e6
}
