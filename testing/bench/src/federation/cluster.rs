//! Clusters that peer, in simulated time: each is the controller's replicated state, and each connection its exporter
//! and importer. Certificates and signatures are real; Raft and TLS are left out.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use anyhow::{Result, bail};
use dmux_controller::model::peering::{ClusterId, Listener, PeerSettings, PeeringChange, SignedRegistration};
use dmux_controller::model::{Command, Fingerprint, Gateway, Level, Model, Registration, RegistrationKey};
use dmux_controller::peering::{self, Exporter, Importer, RefusalLog, Request, Step, Token};
use dmux_controller::registration::chain::certificate_fingerprint;
use dmux_wire::control::{Domain, RegisterBody};
use dmux_wire::{GatewayId, Now, ProtocolId, ProviderId};
use ed25519_dalek::pkcs8::EncodePrivateKey;
use ed25519_dalek::{Signer, SigningKey};
use prost::Message;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, PKCS_ED25519, SanType};

use crate::registrations::apply;

/// The protocol of all routers.
pub const PROTOCOL: ProtocolId = ProtocolId(41);

/// The time after the begin of a simulation.
pub fn time(mono: Duration) -> Now {
    Now { mono, unix: Duration::from_secs(1_800_000_000) + mono }
}

/// A key and the chain that certifies it.
struct Holder {
    key: SigningKey,
    issuer: Issuer<'static, KeyPair>,
    /// Its own certificate first, without the authority's.
    chain: Vec<Vec<u8>>,
    fingerprints: Vec<Fingerprint>,
}

impl Holder {
    /// Certifies a key that follows from the name, so that runs are equal.
    fn new(name: &str, is_ca: IsCa, names: Vec<SanType>, by: Option<&Self>) -> Result<Self> {
        let mut seed = [0; 32];
        name.bytes().enumerate().for_each(|(n, byte)| seed[n % 32] ^= byte);
        let key = SigningKey::from_bytes(&seed);
        let pair = KeyPair::from_pkcs8_der_and_sign_algo(&key.to_pkcs8_der()?.as_bytes().into(), &PKCS_ED25519)?;
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = is_ca;
        params.subject_alt_names = names;
        let certificate = by.map_or_else(|| params.self_signed(&pair), |by| params.signed_by(&pair, &by.issuer))?;
        let mut chain = vec![certificate.der().to_vec()];
        let mut fingerprints = vec![certificate_fingerprint(&chain[0])?.0];
        if let Some(by) = by {
            chain.extend_from_slice(&by.chain[..by.fingerprints.len() - 1]);
            fingerprints.extend(&by.fingerprints);
        }
        Ok(Self { key, issuer: Issuer::new(params, pair), chain, fingerprints })
    }
}

/// One operator's cluster. Its gateways are at 10.NUMBER.0.0/16.
pub struct Cluster {
    pub model: Model,
    number: u8,
    authority: Holder,
    /// The chain of its controllers, with the authority's certificate.
    chain: Vec<Vec<u8>>,
    providers: BTreeMap<ProviderId, Holder>,
    /// Routers at one address share a certificate.
    hosts: BTreeMap<(ProviderId, Ipv4Addr), Holder>,
    sequence: u64,
}

impl Cluster {
    /// A cluster with gateways from id 1 on.
    pub fn new(number: u8, gateways: usize) -> Result<Self> {
        let is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let authority = Holder::new(&format!("authority {number}"), is_ca, Vec::new(), None)?;
        let controller = Holder::new(&format!("controller {number}"), IsCa::NoCa, Vec::new(), Some(&authority))?;
        let mut model = Model::new();
        apply(&mut model, &Command::RaiseLevel { level: Level::NEWEST })?;
        for id in 1..=u16::try_from(gateways)? {
            let [high, low] = id.to_be_bytes();
            let unicast = Ipv4Addr::new(10, number, high, low);
            let name = format!("site-{id}");
            let gateway = Gateway { id: GatewayId(id), name, unicast, api: String::new(), node: id.into() };
            apply(&mut model, &Command::PutGateway { at: 0, gateway })?;
        }
        let key = authority.fingerprints[0];
        let listener = Listener {
            address: format!("10.{number}.0.1:51730"),
            name: format!("operator-{number}"),
            controller_authorities: [key].into(),
            router_authorities: [(key, authority.chain[0].clone())].into(),
        };
        let listen =
            PeeringChange::PutListener { gateway: GatewayId(1), listener: Some(listener), nonce: number.into() };
        apply(&mut model, &listen.at(0))?;
        let chain = [controller.chain, authority.chain.clone()].concat();
        Ok(Self { model, number, authority, chain, providers: BTreeMap::new(), hosts: BTreeMap::new(), sequence: 0 })
    }

    pub fn id(&self) -> ClusterId {
        ClusterId(self.number.into())
    }

    pub fn change(&mut self, change: PeeringChange) -> Result<()> {
        apply(&mut self.model, &change.at(time(Duration::ZERO).unix_ms()))
    }

    /// Becomes a peer by the other's token. Both get these settings.
    pub fn peer(&mut self, inviter: &mut Self, settings: &PeerSettings) -> Result<()> {
        let now = time(Duration::ZERO);
        let token = Token::new(inviter.model.description(None)?, [self.number; 32], now.unix_ms() + 1_000);
        let invitation = token.invitation();
        inviter.change(PeeringChange::Invite { invitation, expires_at: token.expires_at, name: None })?;
        let hello = peering::hello(&self.model, token.cluster, Some(&token))?;
        let Request::Redeem(_, redeem) = peering::admit(&inviter.model, now, &self.chain, hello)? else {
            bail!("the token is not redeemed")
        };
        inviter.change(*redeem)?;
        let description = inviter.model.description(Some(self.id()))?;
        let authority = inviter.authority.fingerprints[0];
        self.change(PeeringChange::Accept { invitation, description, authority, name: None })?;
        self.change(PeeringChange::Configure { peer: inviter.id(), settings: settings.clone() })?;
        inviter.change(PeeringChange::Configure { peer: self.id(), settings: settings.clone() })
    }

    fn certify(&mut self, provider: ProviderId, address: Ipv4Addr) -> Result<&Holder> {
        if !self.providers.contains_key(&provider) {
            let uris = [format!("urn:dmux:provider:{provider}"), format!("urn:dmux:protocol:{PROTOCOL}")];
            let names = uris.into_iter().map(|uri| uri.try_into().map(SanType::URI)).collect::<Result<_, _>>()?;
            let is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
            let name = format!("provider {provider} of {}", self.number);
            self.providers.insert(provider, Holder::new(&name, is_ca, names, Some(&self.authority))?);
        }
        if !self.hosts.contains_key(&(provider, address)) {
            let names = vec![SanType::IpAddress(address.into())];
            let host = Holder::new(&format!("router {address}"), IsCa::NoCa, names, self.providers.get(&provider))?;
            self.hosts.insert((provider, address), host);
        }
        Ok(&self.hosts[&(provider, address)])
    }

    /// Registers a router with its signed request.
    pub fn register(&mut self, router: SocketAddrV4, provider: ProviderId, gateway: GatewayId) -> Result<()> {
        self.sequence += 1;
        let sequence = self.sequence;
        let authority = self.authority.fingerprints[0];
        let host = self.certify(provider, *router.ip())?;
        let body = RegisterBody {
            protocol: PROTOCOL,
            provider,
            router,
            weight: 1,
            sequence,
            cookie: vec![0; 16],
            keepalive_interval_ms: 0,
            draining: false,
        };
        let body = body.encode();
        let signature = host.key.sign(&Domain::Register.signed_bytes(&body)).to_vec();
        let registration = Registration {
            key: RegistrationKey { protocol: PROTOCOL, router },
            provider,
            weight: 1,
            gateway,
            public_key: host.key.verifying_key().to_bytes(),
            sequence,
            name: format!("router {}", router.ip()),
            registered_at: 0,
            not_after: u64::MAX,
            draining: None,
            chain: host.fingerprints[..host.chain.len()].to_vec(),
        };
        let signed = SignedRegistration { body, signature, chain: host.chain.clone(), authority, guest_of: None };
        apply(&mut self.model, &Command::RegisterSigned { at: 0, registration, signed: Box::new(signed) })
    }

    pub fn deregister(&mut self, router: SocketAddrV4) -> Result<()> {
        self.sequence += 1;
        let key = RegistrationKey { protocol: PROTOCOL, router };
        apply(&mut self.model, &Command::Deregister { at: 0, key, sequence: self.sequence })
    }
}

/// What a cluster has received from its peers.
#[derive(Debug, Clone, Copy, Default)]
pub struct Received {
    pub messages: usize,
    pub bytes: usize,
    /// Commands in its log.
    pub writes: usize,
}

/// The connection on which one cluster exports to another.
pub struct Connection {
    from: usize,
    to: usize,
    exporter: Exporter,
    importer: Importer,
    log: RefusalLog,
    /// The importer's time, which is ahead while it keeps to its rates.
    pub clock: Duration,
}

impl Connection {
    /// Opens the connections between all clusters.
    pub fn open_all(clusters: &[Cluster]) -> Result<Vec<Self>> {
        let pairs = (0..clusters.len()).flat_map(|to| (0..clusters.len()).map(move |from| (from, to)));
        pairs.filter(|(from, to)| from != to).map(|(from, to)| Self::open(clusters, from, to)).collect()
    }

    fn open(clusters: &[Cluster], from: usize, to: usize) -> Result<Self> {
        let now = time(Duration::ZERO);
        let [exporting, importing] = [&clusters[from], &clusters[to]];
        let hello = peering::hello(&importing.model, exporting.id(), None)?;
        let (Request::Subscribe(_, subscription), Some(peer)) =
            (peering::admit(&exporting.model, now, &importing.chain, hello)?, importing.model.peer(exporting.id()))
        else {
            bail!("the clusters are no peers")
        };
        let welcome = peering::welcome(&exporting.model, importing.id())?;
        let (description, applied) = peering::welcomed(&importing.model, exporting.id(), welcome)?;
        let importer = Importer::new(now, peer, subscription.clone(), description, applied)?;
        let exporter = Exporter::new(importing.id(), subscription);
        Ok(Self { from, to, exporter, importer, log: RefusalLog::default(), clock: Duration::ZERO })
    }

    /// Carries the updates that are due, until the importer has made all changes.
    pub fn carry(&mut self, now: Duration, clusters: &mut [Cluster], received: &mut Received) -> Result<()> {
        self.clock = self.clock.max(now);
        for update in self.exporter.poll(time(now), &clusters[self.from].model)? {
            received.messages += 1;
            received.bytes += update.encoded_len();
            self.clock = self.clock.max(self.importer.reads_from());
            let importing = &mut clusters[self.to];
            self.importer.receive(time(self.clock), &importing.model, update)?;
            loop {
                match self.importer.step(time(self.clock), &importing.model, &mut self.log) {
                    Step::Propose(change) => {
                        received.writes += 1;
                        importing.change(*change)?;
                    }
                    Step::Wait(until) if until <= self.clock.max(self.importer.reads_from()) => {
                        self.clock = self.clock.max(until);
                    }
                    Step::Wait(_) => break,
                }
            }
        }
        Ok(())
    }
}

/// Clusters that all peer with each other, and share the whole protocol.
pub fn peered(gateways: &[usize], margin_ms: u32) -> Result<Vec<Cluster>> {
    let mut settings = PeerSettings { margin_ms, ..PeerSettings::default() };
    settings.imports.insert(PROTOCOL.to_string().parse().map_err(anyhow::Error::msg)?);
    settings.exports = settings.imported();
    let mut clusters: Vec<Cluster> = Vec::new();
    for (number, count) in (1..).zip(gateways) {
        let mut cluster = Cluster::new(number, *count)?;
        clusters.iter_mut().try_for_each(|inviter| cluster.peer(inviter, &settings))?;
        clusters.push(cluster);
    }
    Ok(clusters)
}
