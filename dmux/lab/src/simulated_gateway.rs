//! A minimal gateway of an access LAN, for the tests of endpoints. It follows the protocol, and panics on a frame that
//! does not. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use dmux_wire::control::RefusalCode;
use dmux_wire::ethernet::Vlan;
use dmux_wire::metalink::{
    self, Attach, AttachBody, Attached, Connect, Connected, Kind, Lease, MetanetId, Notice, Offer, OfferedMetanet,
    Pending, Refused, Released,
};
use dmux_wire::{
    CONTROL_MLI, Ethernet, GatewayId, MLI_DISCOVERY, MacAddr, ProtocolId, ProviderId, Substrate, ethernet,
};
use ed25519_dalek::{Signature, VerifyingKey};

/// The address of the only endpoint.
pub const MAC: MacAddr = MacAddr([2, 0, 0, 0, 9, 1]);
pub const GATEWAY_MAC: MacAddr = MacAddr([2, 0, 0, 0, 0, 1]);
pub const VID: u16 = 100;
pub const PCP: u8 = 5;
pub const COOKIE: [u8; 16] = [7; 16];
pub const IDLE: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy)]
pub struct Metalink {
    pub mli: u32,
    pub rate: u64,
    pub kind: Lease,
    pub request: u64,
    pub until: Duration,
    pub yields: bool,
}

#[derive(Debug)]
pub struct Gateway {
    pub id: u16,
    pub lease: Duration,
    pub capacity: u64,
    /// Number of claims that it will refuse as busy.
    pub busy: u32,
    /// Metanets whose owner decides on requests, and the request that the owner has approved.
    pub decided_by_owner: BTreeMap<MetanetId, Option<u64>>,
    /// Public key of the certificates that it requires.
    pub authenticate: Option<VerifyingKey>,
    pub attached: Option<Duration>,
    pub metalinks: BTreeMap<MetanetId, Metalink>,
    /// Last claims of metalinks that ended: a late repetition must not create another metalink.
    last_claims: BTreeMap<MetanetId, u64>,
    last_mli: u32,
}

impl Gateway {
    pub fn new(lease: Duration) -> Self {
        Self {
            id: 1,
            lease,
            capacity: 100_000_000,
            busy: 0,
            decided_by_owner: BTreeMap::new(),
            authenticate: None,
            attached: None,
            metalinks: BTreeMap::new(),
            last_claims: BTreeMap::new(),
            last_mli: 0,
        }
    }

    pub fn offer(&self) -> Offer {
        Offer {
            gateway: GatewayId(self.id),
            gateway_mac: GATEWAY_MAC,
            provisioned_vid: VID,
            provisioned_pcp: PCP,
            multipoint_vid: Some(200),
            control_mli: CONTROL_MLI,
            mtu: 1400,
            metanets: vec![OfferedMetanet { id: metanet(41), name: "video".into(), shared_mli: None }],
            more: false,
            authenticate: self.authenticate.is_some(),
            cookie: COOKIE.to_vec(),
        }
    }

    /// Expires leases.
    pub fn tick(&mut self, now: Duration) {
        let over: Vec<_> = self.metalinks.iter().filter(|(_, m)| m.until <= now).map(|(id, _)| *id).collect();
        for id in over {
            self.revoke(id);
        }
        if self.metalinks.is_empty() && self.attached.is_some_and(|since| now >= since + IDLE) {
            self.attached = None;
        }
    }

    pub fn revoke(&mut self, id: MetanetId) -> Option<Metalink> {
        let gone = self.metalinks.remove(&id)?;
        self.last_claims.insert(id, gone.request);
        Some(gone)
    }

    /// Simulates a restart of the gateway's controller.
    pub fn restart_controller(&mut self) {
        self.attached = None;
    }

    /// An unsolicited notice about a metalink.
    pub fn notice(id: MetanetId, mli: u32, rate: u64) -> Vec<u8> {
        let notice = Notice { mli, metanet: id, rate, lease_ms: 0, yields: false };
        frame(Some(VID), CONTROL_MLI, 0, &Kind::Notice(notice))
    }

    /// The answer to a frame.
    pub fn frame(&mut self, now: Duration, bytes: &[u8]) -> Option<Vec<u8>> {
        self.tick(now);
        let (header, rest) = Ethernet::parse(bytes).expect("an Ethernet frame");
        assert_eq!((header.src, header.ether_type), (MAC, ethernet::SUBSTRATE));
        let (substrate, rest) = Substrate::parse(rest).expect("a substrate header");
        let decoded = metalink::decode(rest).expect("a message");
        let kind = decoded.kind.expect("a known message");
        if substrate.mli == MLI_DISCOVERY {
            assert_eq!(header.vlan, None);
            let answer = self.greeted(now, header.dst, &kind);
            let answer = frame(None, MLI_DISCOVERY, decoded.nonce, &answer);
            let proven = matches!(kind, Kind::Attach(_));
            assert!(proven || answer.len() <= bytes.len(), "nothing is amplified");
            return Some(answer);
        }
        assert_eq!(substrate.mli, CONTROL_MLI);
        assert_eq!((header.dst, header.vlan), (GATEWAY_MAC, Some(Vlan { pcp: PCP, dei: false, vid: VID })));
        if self.attached.is_none() {
            // The switch holds entries only for endpoints with metalinks; the restarted controller has no attachments.
            let unknown = refused(RefusalCode::NotAttached, 0, 0);
            return (!self.metalinks.is_empty()).then(|| frame(Some(VID), CONTROL_MLI, decoded.nonce, &unknown));
        }
        self.attached = Some(now);
        Some(frame(Some(VID), CONTROL_MLI, decoded.nonce, &self.asked(now, &kind)))
    }

    fn greeted(&mut self, now: Duration, to: MacAddr, kind: &Kind) -> Kind {
        match kind {
            Kind::Discover(_) => {
                assert_eq!(to, MacAddr::BROADCAST);
                Kind::Offer(self.offer())
            }
            Kind::Attach(Attach { body, chain, signature }) => {
                assert_eq!(to, GATEWAY_MAC);
                let said = AttachBody::decode(body).expect("the body of an attachment");
                let expected = AttachBody { cookie: COOKIE.to_vec(), gateway: GatewayId(self.id), mac: MAC };
                if said != expected {
                    return refused(RefusalCode::BadCookie, 0, 0);
                }
                match &self.authenticate {
                    Some(key) => {
                        assert!(!chain.is_empty());
                        let signature = Signature::from_slice(signature).expect("a signature");
                        let signed = dmux_wire::control::Domain::Attach.signed_bytes(body);
                        if key.verify_strict(&signed, &signature).is_err() {
                            return refused(RefusalCode::BadSignature, 0, 0);
                        }
                    }
                    None => assert!(chain.is_empty() && signature.is_empty()),
                }
                self.attached = Some(now);
                Kind::Attached(Attached { idle_after_ms: IDLE.as_millis() as u32 })
            }
            other => panic!("not on MLI 0: {other:?}"),
        }
    }

    fn asked(&mut self, now: Duration, kind: &Kind) -> Kind {
        match kind {
            Kind::Connect(connect) => self.connect(now, connect),
            Kind::Renew(renew) => match self.metalinks.iter_mut().find(|(_, m)| m.mli == renew.mli) {
                Some((_, m)) if m.yields => refused(RefusalCode::Yields, 0, 0),
                Some((id, m)) => {
                    m.until = m.until.max(now + self.lease);
                    connected(now, *id, m)
                }
                None => refused(RefusalCode::NoSuchMetalink, 0, 0),
            },
            Kind::Release(release) => {
                let id = self.metalinks.iter().find(|(_, m)| m.mli == release.mli).map(|(id, _)| *id);
                id.and_then(|id| self.revoke(id));
                Kind::Released(Released { mli: release.mli })
            }
            other => panic!("not on the control MLI: {other:?}"),
        }
    }

    fn connect(&mut self, now: Duration, connect: &Connect) -> Kind {
        if self.busy > 0 {
            self.busy -= 1;
            return refused(RefusalCode::Busy, 0, 0);
        }

        let id = connect.metanet;
        if self.decided_by_owner.get(&id).is_some_and(|decided| *decided != Some(connect.request)) {
            return Kind::Pending(Pending { retry_after_ms: 1000 });
        }
        if let Some(same) = self.metalinks.get(&id).filter(|m| m.request == connect.request) {
            return connected(now, id, same);
        }
        let last = self.metalinks.get(&id).map(|m| m.request).or(self.last_claims.get(&id).copied());
        if let Some(last) = last.filter(|last| connect.request <= *last) {
            return refused(RefusalCode::Replayed, last + 1, 0);
        }
        let others: u64 = self.metalinks.iter().filter(|(other, _)| **other != id).map(|(_, m)| m.rate).sum();
        if connect.rate > self.capacity - others {
            return refused(RefusalCode::NoRoom, self.capacity - others, 0);
        }
        let mli = self.metalinks.get(&id).map_or(self.last_mli + 1, |m| m.mli);
        self.last_mli = self.last_mli.max(mli);
        let (rate, request, kind) = (connect.rate, connect.request, connect.lease);
        let metalink = Metalink { mli, rate, kind, request, until: now + self.lease, yields: false };
        self.metalinks.insert(id, metalink);
        connected(now, id, &metalink)
    }
}

fn connected(now: Duration, metanet: MetanetId, m: &Metalink) -> Kind {
    let lease_ms = u64::try_from((m.until - now).as_millis()).expect("a short lease");
    let Metalink { mli, rate, kind: lease, request, yields, .. } = *m;
    Kind::Connected(Connected { mli, metanet, rate, lease, lease_ms, request, yields })
}

pub fn refused(code: RefusalCode, fits: u64, retry_after_ms: u32) -> Kind {
    Kind::Refused(Refused { code, text: "a\nreason".into(), fits, retry_after_ms })
}

/// A frame from the gateway to the endpoint.
pub fn frame(vid: Option<u16>, mli: u32, nonce: u64, kind: &Kind) -> Vec<u8> {
    let mut frame = Vec::new();
    let vlan = vid.map(|vid| Vlan { pcp: PCP, dei: false, vid });
    Ethernet { dst: MAC, src: GATEWAY_MAC, vlan, ether_type: ethernet::SUBSTRATE }.emit(&mut frame);
    Substrate::new(mli).emit(&mut frame);
    frame.extend(metalink::encode(nonce, kind).expect("a valid message"));
    // Ethernet pads short frames.
    frame.resize(frame.len().max(64), 0);
    frame
}

/// The metanet of a protocol that is open to all providers.
pub fn metanet(protocol: u16) -> MetanetId {
    MetanetId { protocol: ProtocolId(protocol), provider: ProviderId::ANY }
}
