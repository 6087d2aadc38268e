//! Offers and attachments, with and without certificates.

use super::*;
use crate::model::{Claim, Metalink};

#[test]
fn an_offer_contains_the_parameters_of_the_access_link() {
    let mut bench = setup();
    let offer = bench.offer(&mut station(3, 1));
    assert_eq!((offer.gateway, offer.gateway_mac), (HERE, MacAddr([2, 0, 0, 0, 1, 3])));
    assert_eq!((offer.provisioned_vid, offer.provisioned_pcp, offer.multipoint_vid), (100, 5, Some(200)));
    assert_eq!((offer.control_mli, offer.mtu, offer.more, offer.authenticate), (CONTROL_MLI, 1_496, false, false));
    let metanets: Vec<_> = offer.metanets.iter().map(|m| (m.id, m.name.as_str(), m.shared_mli)).collect();
    assert_eq!(metanets, [(VIDEO, "metanet 41", Some(0xff_fc00)), (VOICE, "metanet 42", None)]);
    assert!(bench.attachments.is_empty(), "a discovery stores no state");
}

#[test]
fn an_answer_on_mli_0_comes_on_the_vlan_of_the_request() {
    let mut bench = setup();
    let mut station = station(3, 1);
    for vlan in [None, Some(Vlan { pcp: 3, dei: false, vid: 17 }), Some(PROVISIONED)] {
        let mut frame = station.frame(vlan, MLI_DISCOVERY, &Kind::Discover(Discover::default()));
        frame.resize(400, 0);
        let effects =
            bench.attachments.handle(bench.now, &bench.model, PuntReason::Discovery, station.port, &frame).unwrap();
        let [Effect::Send(outgoing)] = &effects[..] else { panic!("{effects:?}") };
        assert_eq!(Ethernet::parse(&outgoing.frame).unwrap().0.vlan, vlan);
        assert_eq!(read(outgoing).0, station.endpoint());
    }
}

/// An answer to an unproven address is never longer than the frame. A longer frame gets more metanets.
#[test]
fn nothing_is_amplified_and_padding_makes_room() {
    let mut bench = setup();
    for n in 0..100_u16 {
        let id = Destination { protocol: ProtocolId(1_000 + n), provider: ProviderId(7) };
        let (allow, deny) = (BTreeSet::new(), BTreeSet::new());
        let (name, admission) = ("x".repeat(1 + usize::from(n) % 64), Admission::ByOperator);
        let metanet = Metanet { id, name, admission, allow, deny, multipoint: n % 2 == 0 };
        bench.does(Command::PutMetanet { at: 0, metanet });
    }
    let mut station = station(3, 1);
    let (mut most, mut answered, mut second) = (0, 0, 0);
    for padding in 0..1_400 {
        if padding % 200 == 0 {
            bench.pass(Duration::from_secs(1));
        }
        let frame = station.discover(padding);
        match bench.attachments.handle(bench.now, &bench.model, PuntReason::Discovery, station.port, &frame) {
            Ok(effects) => {
                let [Effect::Send(outgoing)] = &effects[..] else { panic!("{effects:?}") };
                assert!(outgoing.frame.len() <= frame.len(), "{padding}");
                let Kind::Offer(offer) = read(outgoing).2 else { panic!("an offer") };
                assert!(offer.metanets.len() >= most && offer.more);
                most = offer.metanets.len();
                answered += 1;
            }
            Err(dropped) => assert_eq!((dropped, answered), (Dropped::TooShort, 0), "{padding}"),
        }
    }
    assert!(most > 20 && answered > 1_200, "{most}");
    // The rest, page by page.
    let mut seen = BTreeSet::new();
    let mut after = None;
    loop {
        second += 1;
        let mut frame = station.frame(None, MLI_DISCOVERY, &Kind::Discover(Discover { after }));
        frame.resize(1_000, 0);
        let answers = bench.on_mli_0(&station, &frame).unwrap();
        let [Kind::Offer(offer)] = &answers[..] else { panic!("{answers:?}") };
        seen.extend(offer.metanets.iter().map(|metanet| metanet.id));
        after = offer.metanets.last().map(|metanet| metanet.id);
        if !offer.more {
            break;
        }
    }
    assert_eq!(seen.len(), 102);
    assert!(second > 3);
}

#[test]
fn an_endpoint_is_attached_until_it_is_silent() {
    let mut bench = setup();
    let mut station = station(3, 1);
    let Kind::Attached(attached) = bench.attach(&mut station) else { panic!("attached") };
    assert_eq!(u64::from(attached.idle_after_ms), IDLE.as_millis() as u64);
    assert_eq!(bench.attachments.take_changes(), [(station.endpoint(), true)].into());
    // Attaching again restarts the idle time.
    bench.pass(IDLE - Duration::from_secs(10));
    assert!(matches!(bench.attach(&mut station), Kind::Attached(_)));
    bench.pass(Duration::from_secs(20));
    assert!(bench.attachments.take_changes().is_empty());
    bench.pass(IDLE);
    assert_eq!(bench.attachments.take_changes(), [(station.endpoint(), false)].into());
    let renew = Kind::Renew(Renew { mli: 1 });
    assert_eq!(code(&bench.asks(&mut station, &renew)), RefusalCode::NotAttached);
}

#[test]
fn an_endpoint_with_a_metalink_stays_attached() {
    let mut bench = setup();
    let mut station = bench.attached(3, 1);
    bench.connected(&mut station, 10);
    bench.pass(IDLE + Duration::from_secs(1));
    assert_eq!(bench.attachments.len(), 1);
    bench.does(Command::ReleaseMetalink { at: 1, metalink: MetalinkId { gateway: HERE, mli: Mli(1) } });
    bench.pass(IDLE + Duration::from_secs(1));
    assert_eq!(bench.attachments.len(), 0);
}

/// The answer to an attachment with a certificate.
fn with_certificate(
    bench: &mut Bench,
    station: &mut Station,
    chain: Vec<Vec<u8>>,
    key: &SigningKey,
    domain: Domain,
) -> Kind {
    let offer = bench.offer(station);
    assert!(offer.authenticate);
    let sign = |body: &[u8]| key.sign(&domain.signed_bytes(body)).to_bytes().to_vec();
    let frame = attach(station, offer.cookie, chain, sign);
    bench.on_mli_0(station, &frame).unwrap().remove(0)
}

fn name_of(station: &Station) -> Vec<rcgen::SanType> {
    vec![uri(&crate::registration::chain::endpoint_urn(station.mac))]
}

#[test]
fn an_access_link_that_requires_certificates_accepts_only_valid_ones() {
    let mut bench = setup_with(|link| link.authenticate = true);
    let authority = Ca::authority(10);
    let (key, other_key) = (signing_key(77), signing_key(78));
    let mut laptop = station(3, 1);
    let certificate = authority.router(&key, |params| params.subject_alt_names = name_of(&laptop));
    let chain = vec![certificate.clone()];
    let mut is = |bench: &mut Bench, chain: Vec<Vec<u8>>, key: &SigningKey, domain, wanted| {
        let answer = with_certificate(bench, &mut laptop, chain, key, domain);
        assert_eq!(code(&answer), wanted, "{answer:?}");
    };
    use RefusalCode as C;
    is(&mut bench, vec![], &key, Domain::Attach, C::AuthenticationRequired);
    is(&mut bench, vec![vec![0x30, 3, 1, 2]], &key, Domain::Attach, C::BadChain);
    is(&mut bench, vec![vec![0x30]; 9], &key, Domain::Attach, C::BadChain);
    is(&mut bench, chain.clone(), &other_key, Domain::Attach, C::BadSignature);
    is(&mut bench, chain.clone(), &key, Domain::Register, C::BadSignature);
    let stranger = Ca::authority(11);
    let foreign = stranger.router(&key, |params| params.subject_alt_names = name_of(&station(3, 1)));
    is(&mut bench, vec![foreign], &key, Domain::Attach, C::UnknownAuthority);
    let anothers = authority.router(&key, |params| params.subject_alt_names = name_of(&station(3, 2)));
    is(&mut bench, vec![anothers], &key, Domain::Attach, C::AddressNotCertified);
    let routers = authority.router(&key, |_| ());
    is(&mut bench, vec![routers], &key, Domain::Attach, C::AddressNotCertified);
    let provider = authority.provider(|_| ());
    let by_provider = provider.router(&key, |params| params.subject_alt_names = name_of(&station(3, 1)));
    is(&mut bench, vec![by_provider, provider.der], &key, Domain::Attach, C::ChainInvalid);
    let old = authority.router(&key, |params| {
        params.subject_alt_names = name_of(&station(3, 1));
        params.not_after = rcgen::date_time_ymd(2026, 2, 1);
    });
    is(&mut bench, vec![old], &key, Domain::Attach, C::ChainExpired);
    assert!(bench.attachments.is_empty());
    assert!(matches!(with_certificate(&mut bench, &mut laptop, chain, &key, Domain::Attach), Kind::Attached(_)));
    assert_eq!(bench.attachments.len(), 1);
}

#[test]
fn a_certificate_counts_until_it_is_revoked_or_expires() {
    let mut bench = setup_with(|link| link.authenticate = true);
    let authority = Ca::authority(10);
    let key = signing_key(77);
    let mut laptop = station(3, 1);
    let certificate = authority.router(&key, |params| params.subject_alt_names = name_of(&laptop));
    let chain = vec![certificate.clone()];
    let attach =
        |bench: &mut Bench, laptop: &mut Station| with_certificate(bench, laptop, chain.clone(), &key, Domain::Attach);
    assert!(matches!(attach(&mut bench, &mut laptop), Kind::Attached(_)));
    bench.connected(&mut laptop, 10);
    let (fingerprint, name) = crate::registration::chain::certificate_fingerprint(&certificate).unwrap();
    assert_eq!(name, "r1");
    let (other, other_key) = (station(3, 2), signing_key(78));
    let certificate = authority.router(&other_key, |params| params.subject_alt_names = name_of(&other));
    let mut other = other;
    let answer = with_certificate(&mut bench, &mut other, vec![certificate], &other_key, Domain::Attach);
    assert!(matches!(answer, Kind::Attached(_)));
    let stays = bench.connected(&mut other, 10).mli;
    // A change by an operator comes without the endpoint's certificate, and keeps the stored one.
    let metalink = MetalinkId { gateway: HERE, mli: Mli(1) };
    let Metalink { link, endpoint, metanet, lease, request, .. } = bench.model.metalink(metalink).unwrap().clone();
    let (request, chain) = (request + 1, Vec::new());
    let claim = Claim { link, endpoint, metanet, rate: 9, lease, request, by_operator: true, chain };
    bench.does(Command::ClaimMetalink { at: 1, claim });
    let told = bench.does(Command::Revoke { at: 1, fingerprint, note: "lost".into() });
    assert!(matches!(&told[..], [(_, _, Kind::Notice(notice))] if (notice.mli, notice.rate) == (1, 0)), "{told:?}");
    let left: Vec<u32> = bench.model.metalinks_from(std::ops::Bound::Unbounded).map(|m| m.mli.0).collect();
    assert_eq!(left, [stays], "only the endpoint's own metalinks are removed");
    let renew = Kind::Renew(Renew { mli: 1 });
    assert_eq!(code(&bench.asks(&mut laptop, &renew)), RefusalCode::Revoked);
    assert_eq!(code(&bench.asks(&mut laptop, &renew)), RefusalCode::NotAttached);
    assert_eq!(code(&attach(&mut bench, &mut laptop)), RefusalCode::Revoked);
    bench.apply(&Command::Unrevoke { at: 2, fingerprint });
    assert!(matches!(attach(&mut bench, &mut laptop), Kind::Attached(_)));
    // The certificate ends at the start of 2028.
    bench.now.unix = Duration::from_secs(1_830_297_600);
    assert_eq!(code(&bench.asks(&mut laptop, &renew)), RefusalCode::ChainExpired);
}

/// An endpoint with a metalink, at an access link that requires certificates.
struct CertifiedEndpoint {
    station: Station,
    key: SigningKey,
    certificate: Vec<u8>,
    mli: u32,
}

impl CertifiedEndpoint {
    fn connect(bench: &mut Bench, authority: &Ca, n: u8) -> Self {
        let mut station = station(3, n);
        let key = signing_key(70 + n);
        let certificate = authority.router(&key, |params| params.subject_alt_names = name_of(&station));
        let answer = with_certificate(bench, &mut station, vec![certificate.clone()], &key, Domain::Attach);
        assert!(matches!(answer, Kind::Attached(_)), "{answer:?}");

        let mli = bench.connected(&mut station, 10).mli;
        Self { station, key, certificate, mli }
    }

    fn attach(&mut self, bench: &mut Bench) -> Kind {
        with_certificate(bench, &mut self.station, vec![self.certificate.clone()], &self.key, Domain::Attach)
    }

    fn renew(&mut self, bench: &mut Bench) -> Kind {
        bench.asks(&mut self.station, &Kind::Renew(Renew { mli: self.mli }))
    }
}

fn trust_only(bench: &mut Bench, trusted: &[&Ca]) {
    let certificates: Vec<_> = trusted.iter().map(|authority| authority.der.clone()).collect();
    bench.attachments.set_authorities(Authorities::from_der(&certificates).unwrap());
}

#[test]
fn removing_an_authority_detaches_only_its_endpoints() {
    let mut bench = setup_with(|link| link.authenticate = true);
    let removed = Ca::authority(10);
    let kept = Ca::authority(11);
    trust_only(&mut bench, &[&removed, &kept]);
    let mut leaves = CertifiedEndpoint::connect(&mut bench, &removed, 1);
    let mut stays = CertifiedEndpoint::connect(&mut bench, &kept, 2);

    trust_only(&mut bench, &[&kept]);
    assert_eq!(bench.attachments.detach_distrusted(), [leaves.station.endpoint()].into());
    assert_eq!(code(&leaves.renew(&mut bench)), RefusalCode::NotAttached);
    assert_eq!(code(&leaves.attach(&mut bench)), RefusalCode::UnknownAuthority);
    assert!(matches!(stays.renew(&mut bench), Kind::Connected(_)));
}

#[test]
fn an_endpoint_that_lost_its_authority_during_a_restart_cannot_renew() {
    let mut bench = setup_with(|link| link.authenticate = true);
    let mut endpoint = CertifiedEndpoint::connect(&mut bench, &Ca::authority(10), 1);

    let mut restarted = Bench { model: bench.model, now: bench.now, ..setup() };
    trust_only(&mut restarted, &[&Ca::authority(11)]);
    assert_eq!(code(&endpoint.renew(&mut restarted)), RefusalCode::NotAttached);
    assert_eq!(code(&endpoint.attach(&mut restarted)), RefusalCode::UnknownAuthority);
    assert_eq!(restarted.proposals(), 0);
}

#[test]
fn the_metalink_of_an_absent_endpoint_ends_with_its_authority() {
    let mut bench = setup_with(|link| link.authenticate = true);
    bench.does(Command::RaiseLevel { level: crate::model::Level::NEWEST });
    let authority = Ca::authority(10);
    CertifiedEndpoint::connect(&mut bench, &authority, 1);
    let mut restarted = Bench { model: bench.model, now: bench.now, ..setup() };
    assert_eq!(restarted.attachments.authority_commands(&restarted.model, 0), []);

    // The CA leaves the files.
    trust_only(&mut restarted, &[&Ca::authority(11)]);
    let commands = restarted.attachments.authority_commands(&restarted.model, 0);
    assert!(matches!(commands[..], [Command::ReleaseMetalink { .. }]), "{commands:?}");

    // Or its key is revoked.
    let (fingerprint, note) = crate::registration::chain::certificate_fingerprint(&authority.der).unwrap();
    let reply = restarted.apply(&Command::Revoke { at: 0, fingerprint, note });
    assert_eq!(reply, Reply::Revoked { registrations: 0, metalinks: 1 });
}

#[test]
fn a_later_certificate_requirement_applies_to_attached_endpoints() {
    let mut bench = setup();
    let mut station = bench.attached(3, 1);
    let link = AccessLink { authenticate: true, ..bench.model.access_links().next().unwrap().clone() };
    bench.does(Command::PutAccessLink { at: 1, link });
    let wish = station.wish(VIDEO, 10, Lease::Short);
    assert_eq!(code(&bench.asks(&mut station, &wish)), RefusalCode::AuthenticationRequired);
    assert!(bench.attachments.is_empty());
}

#[test]
fn a_changed_site_detaches_only_the_endpoints_whose_port_has_left_its_link() {
    let mut bench = setup();
    let mut stays = bench.attached(3, 1);
    let leaves = bench.attached(4, 2);
    bench.attachments.take_changes();
    let mut site = site();
    site.access_links[0].ports = vec![3];
    site.access_links[1].ports = vec![4, 5];
    bench.attachments.set_site(&site);
    assert_eq!(bench.attachments.take_changes(), [(leaves.endpoint(), false)].into());
    bench.connected(&mut stays, 10);
}
