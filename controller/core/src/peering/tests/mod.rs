//! Test bench: clusters with real models and certificates, connected by an exporter and an importer.

mod bounds;
mod hostile;
mod routers;
mod tokens;

use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use dmux_wire::control::{Domain, RegisterBody};
use dmux_wire::{GatewayId, Now, ProtocolId, ProviderId};
use ed25519_dalek::Signer;
use rcgen::SanType;

use super::*;
use crate::admission::Authorities;
use crate::admission::chain::{Claim, certificate_fingerprint};
use crate::model::peering::*;
use crate::model::{Command, Fingerprint, Gateway, Level, Model, Registration, RegistrationKey, Reply};
use crate::registration::tests::{Ca, signing_key, uri};

const START: Now = Now { mono: Duration::from_secs(1000), unix: Duration::from_secs(1_800_000_000) };

fn later(time: Duration) -> Now {
    Now { mono: START.mono + time, unix: START.unix + time }
}

fn key(last: u8) -> RegistrationKey {
    RegistrationKey { protocol: ProtocolId(41), router: SocketAddrV4::new(Ipv4Addr::new(203, 0, 113, last), 4000) }
}

struct Cluster {
    model: Model,
    ca: Ca,
    authority: Fingerprint,
    /// The chain of its controllers.
    chain: Vec<Vec<u8>>,
    number: u8,
}

impl Cluster {
    /// A cluster with the gateways 1 and 2, at 10.NUMBER.0.ID.
    fn new(number: u8) -> Self {
        let ca = Ca::authority(number);
        let (authority, _) = certificate_fingerprint(&ca.der).unwrap();
        let chain = vec![ca.router(&signing_key(20 + number), |_| ()), ca.der.clone()];
        let mut cluster = Self { model: Model::new(), ca, authority, chain, number };
        cluster.done(Command::RaiseLevel { level: Level::NEWEST });
        (1..=2).for_each(|id| cluster.add_gateway(id));
        let listener = Listener {
            address: format!("10.{number}.0.1:51730"),
            name: format!("c{number}"),
            controller_authorities: [authority].into(),
            router_authorities: [(authority, cluster.ca.der.clone())].into(),
        };
        cluster.change(PeeringChange::PutListener {
            gateway: GatewayId(1),
            listener: Some(listener),
            nonce: number.into(),
        });
        cluster
    }

    fn id(&self) -> ClusterId {
        ClusterId(self.number.into())
    }

    /// Applies a command. The state must survive a snapshot.
    fn apply(&mut self, command: Command) -> Reply {
        let reply = self.model.apply_command(self.model.applied() + 1, &command);
        if self.model.gateways().count() < 10 {
            assert_eq!(Model::restore(&self.model.snapshot().unwrap()).unwrap(), self.model);
        }
        reply
    }

    fn done(&mut self, command: Command) {
        assert_eq!(self.apply(command).refusal(), None);
    }

    fn change(&mut self, change: PeeringChange) {
        self.done(change.at(START.unix_ms()));
    }

    fn add_gateway(&mut self, id: u16) {
        let [high, low] = id.to_be_bytes();
        self.add_gateway_at(id, Ipv4Addr::new(10, self.number, high, low));
    }

    fn add_gateway_at(&mut self, id: u16, unicast: Ipv4Addr) {
        let gateway =
            Gateway { id: GatewayId(id), name: format!("g{id}"), unicast, api: String::new(), node: id.into() };
        self.done(Command::PutGateway { at: 0, gateway });
    }

    fn invite(&mut self, secret: u8, name: Option<&str>) -> Token {
        let token = Token::new(self.model.description(None).unwrap(), [secret; 32], START.unix_ms() + 60_000);
        let name = name.map(str::to_owned);
        self.change(PeeringChange::Invite { invitation: token.invitation(), expires_at: token.expires_at, name });
        token
    }

    /// Presents a token, and records nothing here.
    fn present(&self, now: Now, token: &Token, inviter: &mut Self) -> Result<Description, PeeringRefusal> {
        let request = admit(&inviter.model, now, &self.chain, hello(&self.model, token.cluster, Some(token))?)?;
        let Request::Redeem(cluster, change) = request else { panic!("{request:?}") };
        inviter.change(*change);
        Ok(welcomed(&self.model, token.cluster, welcome(&inviter.model, cluster)?)?.0)
    }

    fn accept(&mut self, token: &Token, inviter: &mut Self) -> Result<(), PeeringRefusal> {
        token.check(&self.model, START.unix_ms(), None)?;
        let authority = authenticate(&self.model, START, &inviter.chain, Side::Server, &token.authorities)?;
        let description = self.present(START, token, inviter)?;
        self.change(PeeringChange::Accept { invitation: token.invitation(), description, authority, name: None });
        Ok(())
    }

    fn set(&mut self, peer: ClusterId, change: impl FnOnce(&mut PeerSettings)) {
        let mut settings = self.model.peer(peer).unwrap().settings.clone();
        change(&mut settings);
        self.change(PeeringChange::Configure { peer, settings });
    }

    fn share(&mut self, peer: ClusterId, exports: &[&str], imports: &[&str]) {
        self.set(peer, |settings| {
            settings.exports = exports.iter().map(|text| parse_destination(text).unwrap()).collect();
            settings.imports = imports.iter().map(|text| text.parse().unwrap()).collect();
        });
    }

    /// A registration of a router that this cluster's authority has certified.
    fn certify(&self, router: SocketAddrV4, provider: u32, sequence: u64) -> (Registration, SignedRegistration) {
        let names = vec![uri(&format!("urn:dmux:provider:{provider}")), uri("urn:dmux:protocol:41")];
        let issuer = self.ca.provider(|params| params.subject_alt_names = names);
        let secret = signing_key(router.ip().octets()[3] ^ self.number << 6);
        let leaf =
            issuer.router(&secret, |params| params.subject_alt_names = vec![SanType::IpAddress((*router.ip()).into())]);
        let chain = vec![leaf, issuer.der];
        let protocol = ProtocolId(41);
        let provider = ProviderId(provider);
        let claim = Claim { address: *router.ip(), provider, protocol };
        let authority = Authorities::from_der(std::slice::from_ref(&self.ca.der)).unwrap();
        let identity = authority.verify(START.unix, &chain, claim).unwrap();
        let body = RegisterBody {
            protocol,
            provider,
            router,
            weight: 3,
            sequence,
            cookie: Vec::new(),
            keepalive_interval_ms: 0,
            draining: false,
        };
        let body = body.encode();
        let signature = secret.sign(&Domain::Register.signed_bytes(&body)).to_vec();
        let registration = Registration {
            key: RegistrationKey { protocol, router },
            provider,
            weight: 3,
            gateway: GatewayId(1),
            public_key: identity.public_key,
            sequence,
            name: identity.name,
            registered_at: 0,
            not_after: identity.not_after,
            draining: None,
            chain: identity.chain,
        };
        (registration, SignedRegistration { body, signature, chain, authority: self.authority, guest_of: None })
    }

    fn register_signed(&mut self, (registration, signed): (Registration, SignedRegistration)) -> Reply {
        self.apply(Command::RegisterSigned { at: START.unix_ms(), registration, signed: Box::new(signed) })
    }

    fn register(&mut self, last: u8, provider: u32) {
        assert_eq!(self.register_signed(self.certify(key(last).router, provider, 1)).refusal(), None);
    }

    /// The last bytes of the imported routers' addresses.
    fn imported(&self) -> Vec<u8> {
        let all = self.model.registrations().map(|registered| &registered.registration);
        all.filter(|known| self.model.is_imported(known)).map(|known| known.key.router.ip().octets()[3]).collect()
    }

    fn refusals(&self, peer: ClusterId) -> Vec<(&str, u64)> {
        self.model.peer(peer).unwrap().refusals.iter().map(|(code, refusal)| (code.as_str(), refusal.count)).collect()
    }
}

/// Makes two clusters peers that share protocol 41.
fn peer(a: &mut Cluster, b: &mut Cluster) {
    let token = a.invite(a.number * 16 + b.number, None);
    b.accept(&token, a).unwrap();
    a.share(b.id(), &["41"], &["41"]);
    b.share(a.id(), &["41"], &["41"]);
}

fn pair() -> (Cluster, Cluster) {
    let [mut a, mut b] = [1, 2].map(Cluster::new);
    peer(&mut a, &mut b);
    (a, b)
}

/// One connection, on which `from` exports to `to`.
struct Link {
    exporter: Exporter,
    importer: Importer,
    log: RefusalLog,
    peer: ClusterId,
    elapsed: Duration,
    writes: usize,
}

impl Link {
    fn open(from: &Cluster, to: &Cluster) -> Result<Self, PeeringRefusal> {
        let request = admit(&from.model, START, &to.chain, hello(&to.model, from.id(), None)?)?;
        let Request::Subscribe(_, subscription) = request else { panic!("{request:?}") };
        let (description, applied) = welcomed(&to.model, from.id(), welcome(&from.model, to.id())?)?;
        let importer =
            Importer::new(START, to.model.peer(from.id()).unwrap(), subscription.clone(), description, applied)?;
        let exporter = Exporter::new(to.id(), subscription);
        Ok(Self { exporter, importer, log: RefusalLog::default(), peer: from.id(), elapsed: Duration::ZERO, writes: 0 })
    }

    /// Carries the exporter's updates.
    fn sync(&mut self, from: &Cluster, to: &mut Cluster) {
        self.elapsed += HEARTBEAT;
        for update in self.exporter.poll(later(self.elapsed), &from.model).unwrap() {
            assert!(prost::Message::encoded_len(&update) <= MAX_MESSAGE);
            self.deliver(update, to).unwrap();
        }
    }

    /// Delivers a message as early as the importer reads it, and makes the changes that are due.
    fn deliver(&mut self, message: wire::Message, to: &mut Cluster) -> Result<(), PeeringRefusal> {
        self.elapsed = self.elapsed.max(self.importer.reads_from().saturating_sub(START.mono));
        self.importer.receive(later(self.elapsed), &to.model, message)?;
        loop {
            let now = later(self.elapsed);
            match self.importer.step(now, &to.model, &mut self.log) {
                Step::Propose(change) => {
                    assert!(postcard::to_stdvec(&change).unwrap().len() < 64 << 10);
                    self.writes += 1;
                    to.change(*change);
                }
                Step::Wait(until) if until <= now.mono.max(self.importer.reads_from()) => {
                    self.elapsed = self.elapsed.max(until - START.mono);
                }
                Step::Wait(_) => break,
            }
        }
        if let Some(change) = self.log.take(later(self.elapsed), to.model.peer(self.peer).unwrap()) {
            to.change(change);
        }
        Ok(())
    }
}

/// Imports on a new connection.
fn sync(from: &Cluster, to: &mut Cluster) -> Link {
    let mut link = Link::open(from, to).unwrap();
    link.sync(from, to);
    link
}

fn reason<T>(outcome: Result<T, PeeringRefusal>) -> Reason {
    outcome.map(drop).unwrap_err().reason
}
