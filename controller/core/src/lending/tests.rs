//! Loans on an access link, with a real model and endpoints that send.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use dmux_wire::{MacAddr, ProtocolId};
use proptest::prelude::*;

use super::*;
use crate::model::{Claim, Command, Destination, Gateway, Level, LinkKey, MetalinkId, Metanet, Reply};

const HERE: GatewayId = GatewayId(1);
const M: u64 = 1_000_000;
/// Admits up to 60 Mbit/s automatically.
const OPEN: Destination = Destination::any(ProtocolId(41));
/// The metanet's owner decides about admission.
const CLOSED: Destination = Destination::any(ProtocolId(42));

/// An access link of 100 Mbit/s, with at most 80 for one endpoint.
struct Lan {
    model: Model,
    lending: Lending,
    now: Duration,
    bytes: ByteCounters,
    /// The rate at which each endpoint tries to send, in bit/s.
    wishes: BTreeMap<Mli, u64>,
    /// The rate at which each endpoint sent in each period, in bit/s.
    sent: BTreeMap<Mli, Vec<u64>>,
    requests: u64,
}

fn endpoint(n: u8) -> Endpoint {
    Endpoint { port: 3, mac: MacAddr([2, 0, 0, 0, 9, n]) }
}

impl Lan {
    fn new() -> Self {
        let mut lan = Self {
            model: Model::new(),
            lending: Lending::new(HERE),
            now: Duration::from_secs(100),
            bytes: ByteCounters::new(),
            wishes: BTreeMap::new(),
            sent: BTreeMap::new(),
            requests: 0,
        };
        let unicast = Ipv4Addr::new(192, 0, 2, 1);
        let gateway = Gateway { id: HERE, name: "g1".into(), unicast, api: String::new(), node: 1 };
        lan.does(Command::PutGateway { at: 0, gateway });
        lan.lends(true);
        for (id, admission) in [(OPEN, Admission::Automatic { up_to: 60 * M }), (CLOSED, Admission::ByOperator)] {
            let (name, allow, deny) = ("a metanet".into(), BTreeSet::new(), BTreeSet::new());
            let metanet = Metanet { id, name, admission, allow, deny, multipoint: false };
            lan.does(Command::PutMetanet { at: 0, metanet });
        }
        lan
    }

    fn apply(&mut self, command: &Command) -> Reply {
        self.model.apply_command(self.model.applied() + 1, command)
    }

    fn does(&mut self, command: Command) {
        assert_eq!(self.apply(&command), Reply::Done);
    }

    fn lends(&mut self, lend_unused: bool) {
        let usual = AccessLink::new(LinkKey { gateway: HERE, name: "a".into() }, 100 * M);
        let link = AccessLink { endpoint_maximum: 80 * M, lend_unused, ..usual };
        self.does(Command::PutAccessLink { at: 0, link });
    }

    /// `None` if it is refused.
    fn claim(&mut self, n: u8, metanet: Destination, rate: u64, lease: LeaseKind) -> Option<Mli> {
        self.requests += 1;
        let link = LinkKey { gateway: HERE, name: "a".into() };
        let (endpoint, request) = (endpoint(n), self.requests);
        let claim = Claim { link, endpoint, metanet, rate, lease, request, by_operator: true, chain: Vec::new() };
        match self.apply(&Command::ClaimMetalink { at: 0, claim }) {
            Reply::Metalink { mli, .. } => Some(mli),
            _ => None,
        }
    }

    /// A short-term metalink whose endpoint tries to send at rate `wish`.
    fn short(&mut self, n: u8, metanet: Destination, rate: u64, wish: u64) -> Mli {
        let mli = self.claim(n, metanet, rate, LeaseKind::Short).expect("the claim fits");
        self.wishes.insert(mli, wish);
        mli
    }

    fn may(&self, mli: Mli) -> u64 {
        let promised = self.model.metalink(MetalinkId { gateway: HERE, mli }).map_or(0, |metalink| metalink.rate);
        promised + self.lending.loan(mli)
    }

    /// Runs one period: every endpoint sends as much as it tries to and is allowed to.
    fn look(&mut self) {
        self.now += PERIOD;
        for (mli, wish) in &self.wishes {
            let rate = self.may(*mli).min(*wish);
            self.bytes.entry(*mli).or_default()[0] += rate / 8 * PERIOD.as_secs();
            self.sent.entry(*mli).or_default().push(rate);
        }
        assert!(self.lending.next_period().is_some_and(|at| at <= self.now));
        let asked = self.lending.start_period(self.now, &self.model);
        if !asked.is_empty() {
            assert_eq!(self.lending.next_period(), None, "one read at a time");
            let counted = asked.into_iter().filter_map(|mli| Some((mli, *self.bytes.get(&mli)?))).collect();
            self.lending.end_period(self.now, &self.model, Some(counted));
        }
    }

    /// Runs until earlier periods no longer count.
    fn settle(&mut self) {
        (0..=2 * PERIODS_COUNTED).for_each(|_| self.look());
    }

    fn loans(&self) -> Vec<(Mli, u64)> {
        self.lending.loans().iter().map(|(mli, loan)| (*mli, *loan)).collect()
    }
}

#[test]
fn unused_capacity_is_lent_until_its_owner_needs_it() {
    let mut lan = Lan::new();
    let idle = lan.short(1, CLOSED, 50 * M, 0);
    let busy = lan.short(2, CLOSED, 10 * M, 1_000 * M);
    lan.look();
    assert_eq!(lan.loans(), [], "nothing is known yet");
    lan.settle();
    assert_eq!(lan.loans(), [(busy, 70 * M)], "as much as one endpoint may have");
    lan.wishes.insert(idle, 40 * M);
    lan.look();
    assert_eq!(lan.loans(), [(busy, 50 * M)]);
    lan.wishes.insert(idle, 1_000 * M);
    lan.settle();
    assert_eq!(lan.loans(), [(idle, 30 * M), (busy, 10 * M)], "what one endpoint may not have, the other has");
    lan.wishes.insert(busy, 0);
    lan.settle();
    assert_eq!(lan.loans(), [(idle, 30 * M)]);
}

#[test]
fn loans_do_not_reduce_the_capacity_for_claims() {
    let mut lan = Lan::new();
    let busy = lan.short(1, CLOSED, 10 * M, 1_000 * M);
    lan.settle();
    assert_eq!(lan.loans(), [(busy, 70 * M)]);
    lan.claim(2, CLOSED, 60 * M, LeaseKind::Long).expect("the claim fits");
    lan.claim(3, CLOSED, 20 * M, LeaseKind::Short).expect("the claim fits");
    lan.look();
    assert_eq!(lan.loans(), [(busy, 10 * M)]);
    // Another long-term claim makes the borrower's lease yield.
    assert_eq!(lan.claim(4, CLOSED, 40 * M, LeaseKind::Long), None);
    lan.look();
    assert_eq!(lan.loans(), []);
}

/// A short-term claim that the policy has to admit.
fn automatic(link: LinkKey, n: u8) -> Command {
    let (endpoint, lease) = (endpoint(n), LeaseKind::Short);
    let claim =
        Claim { link, endpoint, metanet: OPEN, rate: 10 * M, lease, request: 1, by_operator: false, chain: Vec::new() };
    Command::ClaimMetalink { at: 0, claim }
}

#[test]
fn the_loans_of_all_links_share_what_is_idle_on_the_uplink() {
    let mut lan = Lan::new();
    let other = LinkKey { gateway: HERE, name: "b".into() };
    let link = AccessLink { lend_unused: true, ..AccessLink::new(other.clone(), 100 * M) };
    lan.does(Command::PutAccessLink { at: 0, link });
    lan.does(Command::SetUplinkCapacity { at: 0, gateway: HERE, capacity: Some(60 * M) });
    lan.claim(1, CLOSED, 20 * M, LeaseKind::Long).expect("the claim fits");
    lan.short(2, CLOSED, 10 * M, 0);

    let here = lan.short(3, OPEN, 10 * M, 1_000 * M);
    let Reply::Metalink { mli: there, .. } = lan.apply(&automatic(other, 4)) else { panic!("the claim fits") };
    lan.wishes.insert(there, 1_000 * M);
    lan.settle();
    assert_eq!(lan.loans(), [(here, 10 * M), (there, 10 * M)]);

    lan.does(Command::SetUplinkCapacity { at: 0, gateway: HERE, capacity: Some(30 * M) });
    lan.look();
    assert_eq!(lan.loans(), [], "the promises exceed the uplink");
}

#[test]
fn a_denied_endpoint_borrows_nothing() {
    let mut lan = Lan::new();
    lan.does(Command::RaiseLevel { level: Level::NEWEST });
    let link = LinkKey { gateway: HERE, name: "a".into() };
    let Reply::Metalink { mli, .. } = lan.apply(&automatic(link, 1)) else { panic!("the claim fits") };
    lan.wishes.insert(mli, 1_000 * M);
    lan.settle();
    assert_eq!(lan.loans(), [(mli, 50 * M)]);

    let metanet = Metanet { deny: [endpoint(1).mac].into(), ..lan.model.metanet(OPEN).unwrap().clone() };
    lan.does(Command::PutMetanet { at: 0, metanet });
    lan.look();
    assert_eq!(lan.loans(), []);
}

#[test]
fn loans_respect_the_metanets_automatic_maximum() {
    let mut lan = Lan::new();
    let open = lan.short(1, OPEN, 10 * M, 1_000 * M);
    lan.settle();
    assert_eq!(lan.loans(), [(open, 50 * M)]);
}

#[test]
fn small_changes_do_not_update_loans() {
    let mut lan = Lan::new();
    let steady = lan.short(1, CLOSED, 50 * M, 30 * M);
    let busy = lan.short(2, CLOSED, 10 * M, 1_000 * M);
    lan.settle();
    assert_eq!(lan.loans(), [(busy, 60 * M)]);
    lan.wishes.insert(steady, 31 * M);
    lan.look();
    assert_eq!(lan.loans(), [(busy, 59 * M)], "no more than there is, at once");
    let loans = lan.lending.loans().clone();
    for wish in [29 * M, 30 * M, 28 * M] {
        lan.wishes.insert(steady, wish);
        lan.settle();
    }
    assert!(Arc::ptr_eq(&loans, lan.lending.loans()));
    lan.wishes.insert(steady, 21 * M);
    lan.settle();
    assert_eq!(lan.loans(), [(busy, 69 * M)]);
}

#[test]
fn counters_are_read_only_on_links_that_lend() {
    let mut lan = Lan::new();
    let read = |lan: &mut Lan| {
        lan.now += PERIOD;
        lan.lending.start_period(lan.now, &lan.model)
    };
    assert_eq!(read(&mut lan), []);
    lan.claim(1, CLOSED, M, LeaseKind::Long).expect("the claim fits");
    assert_eq!(read(&mut lan), [], "long-term leases neither borrow nor lend");
    let short = lan.short(2, CLOSED, M, 10 * M);
    lan.settle();
    assert_eq!(lan.loans().len(), 1);
    lan.lends(false);
    assert_eq!(read(&mut lan), []);
    assert_eq!(lan.loans(), [], "what was lent is taken back");
    lan.lends(true);
    assert_eq!(read(&mut lan), [short]);
}

#[test]
fn loans_stay_while_the_switch_is_unreadable() {
    let mut lan = Lan::new();
    lan.short(1, CLOSED, 10 * M, 1_000 * M);
    lan.settle();
    let loans = lan.loans();
    lan.now += PERIOD;
    assert_eq!(lan.lending.start_period(lan.now, &lan.model).len(), 1);
    lan.lending.end_period(lan.now, &lan.model, None);
    assert_eq!((lan.loans(), lan.lending.next_period()), (loans, Some(lan.now + PERIOD)));
    // A new switch counts from 0.
    lan.bytes.clear();
    lan.look();
    assert_eq!(lan.loans(), [], "what it uses is not known");
}

#[test]
fn a_refused_loan_is_not_repeated() {
    let mut lan = Lan::new();
    let busy = lan.short(1, CLOSED, 10 * M, 1_000 * M);
    let other = lan.short(2, CLOSED, 10 * M, 1_000 * M);
    lan.settle();
    assert_eq!(lan.loans(), [(busy, 40 * M), (other, 40 * M)]);
    lan.lending.refused([busy].into());
    assert_eq!(lan.loans(), [(other, 40 * M)]);
    lan.settle();
    assert_eq!(lan.loans(), [(other, 70 * M)]);
}

#[derive(Debug, Clone)]
enum Step {
    Claim { n: u8, open: bool, rate: u64, lease: LeaseKind },
    Release(u32),
    Wish(u32, u64),
    Look,
}

fn step() -> impl Strategy<Value = Step> {
    let lease = prop_oneof![3 => Just(LeaseKind::Short), 1 => Just(LeaseKind::Long)];
    prop_oneof![
        3 => (0..4_u8, any::<bool>(), 1..60 * M, lease)
            .prop_map(|(n, open, rate, lease)| Step::Claim { n, open, rate, lease }),
        1 => (1..8_u32).prop_map(Step::Release),
        3 => (1..8_u32, prop_oneof![Just(0), Just(1_000 * M), 0..100 * M]).prop_map(|(mli, wish)| Step::Wish(mli, wish)),
        8 => Just(Step::Look),
    ]
}

proptest! {
    #[test]
    fn loans_exceed_neither_the_unused_capacity_nor_the_borrowers_limit(steps in prop::collection::vec(step(), 1..80)) {
        let mut lan = Lan::new();
        for step in steps {
            match step {
                Step::Claim { n, open, rate, lease } => {
                    if let Some(mli) = lan.claim(n, if open { OPEN } else { CLOSED }, rate, lease) {
                        lan.wishes.entry(mli).or_default();
                    }
                    continue;
                }
                Step::Release(mli) => {
                    lan.does(Command::ReleaseMetalink { at: 0, metalink: MetalinkId { gateway: HERE, mli: Mli(mli) } });
                    lan.wishes.remove(&Mli(mli));
                    continue;
                }
                Step::Wish(mli, wish) => {
                    lan.wishes.entry(Mli(mli)).and_modify(|now| *now = wish);
                    continue;
                }
                Step::Look => lan.look(),
            }
            let (mut taken, mut of_endpoint) = (0, BTreeMap::<Endpoint, u64>::new());
            for metalink in lan.model.metalinks_of(HERE) {
                let loan = lan.lending.loan(metalink.mli);
                let sent = &lan.sent[&metalink.mli];
                let peak = sent.iter().rev().take(PERIODS_COUNTED).max().copied().unwrap_or(0);
                let is_long = metalink.lease == LeaseKind::Long;
                taken += match loan {
                    // The switch counts whole bytes.
                    0 if !is_long => metalink.rate.min(peak).saturating_sub(8),
                    _ => metalink.rate + loan,
                };
                *of_endpoint.entry(metalink.endpoint).or_default() += metalink.rate + loan;
                prop_assert!(loan == 0 || !is_long && !metalink.yields);
                prop_assert!(loan == 0 || metalink.metanet == CLOSED || metalink.rate + loan <= 60 * M);
            }
            prop_assert!(taken <= 100 * M, "{taken} of the capacity is lent, promised for long, or used");
            prop_assert!(of_endpoint.values().all(|&rate| rate <= 80 * M), "{of_endpoint:?}");
            prop_assert!(lan.lending.loans().keys().all(|&mli| lan.wishes.contains_key(&mli)), "a removed metalink has a loan");
        }
    }
}
