//! Lends unused capacity of an access link to the hosts that need more.
//!
//! A *metalink* is a host's virtual link, identified by its *MLI*. It has a *promised* rate, for the time of a
//! short-term or a long-term lease. The metalinks of an *access link* share its capacity. Short-term metalinks lend the
//! part of their promise that they do not use, and may borrow beyond it ("Network Access in a Diversified Internet",
//! §3.3: short-term leases are for "dynamic redistribution of bandwidth among metanets on a shorter timeframe").
//!
//! ```text
//! │◀──────────────────────── capacity of an access link ────────────────────────▶│
//! │ promised to long-term │ used of the promises to   │ lent, in proportion to the │
//! │ leases                │ short-term metalinks      │ promises of the borrowers  │
//! ```
//!
//! **Promises are exact and replicated, loans are local and soft.** A loan never reduces a promise: it only raises the
//! borrowers' meters. The gateway's own controller calculates loans from its switch's counters, and does not share them
//! with other controllers.
//!
//! | event | outcome |
//! | --- | --- |
//! | a metalink uses its whole promise again | it can at once; the next calculation adjusts the loans |
//! | a new metalink needs lent capacity | it is granted as if there were no loans; the next calculation adjusts them |
//! | a borrower's lease ends, becomes long-term, or may not be renewed (*yields*) | its loan ends |
//! | the controller restarts | the meters are reset to the promised rates, and loans start again |
//! | the switch refuses a loan | the loan is withdrawn, and that metalink gets no further ones |
//! | the switch cannot be read | loans stay, because the switch could not be written either |
//!
//! Loans follow use with a delay. So for one [`PERIOD`], and the duration of a write, an access link may carry more
//! than its capacity, by at most the sum of its loans. Because of that, operators have to enable lending for each
//! access link. The loans of all access links together also stay within the idle capacity of the gateway's uplink,
//! where that is known.
//!
//! [`Lending`] does no IO. Once a period, the controller's event loop calls [`Lending::start_period`], reads the
//! counters that it names, and passes them to [`Lending::end_period`]. `record.rs` turns counters into demand, and
//! `shares.rs` divides the unused capacity.

mod record;
mod shares;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use dmux_wire::GatewayId;

use crate::model::policy::PolicyEffect;
use crate::model::uplink::UplinkUse;
use crate::model::{AccessLink, Admission, Endpoint, LeaseKind, Metalink, Mli, Model};

use record::UsageHistory;
use shares::{Borrower, EndpointShare, share};

pub use record::PERIODS_COUNTED;

#[doc(hidden)]
pub use crate::compat::lending::*;

/// Interval between two readings of the counters.
pub const PERIOD: Duration = Duration::from_secs(2);
/// A loan grows only by at least the metalink's current rate divided by this, to save writes to the meters.
const MIN_RAISE_DIVISOR: u64 = 8;

/// Loans to this gateway's metalinks in addition to their promised rates, in bit/s; without zeros.
pub type Loans = BTreeMap<Mli, u64>;

/// Byte counters of metalinks, from and to the endpoint.
pub type ByteCounters = BTreeMap<Mli, [u64; 2]>;

/// The loans of one gateway. See the [module](self).
#[derive(Debug)]
pub struct Lending {
    gateway: GatewayId,
    /// Time of the next reading of the counters; `None` while one is pending.
    next: Option<Duration>,
    /// The recent use of each short-term metalink on the access links that lend.
    histories: BTreeMap<Mli, UsageHistory>,
    /// Metalinks with a loan that the switch refused.
    refused: BTreeSet<Mli>,
    loans: Arc<Loans>,
}

impl Lending {
    /// For a gateway, before the first reading.
    pub fn new(gateway: GatewayId) -> Self {
        let next = Some(Duration::ZERO);
        Self { gateway, next, histories: BTreeMap::new(), refused: BTreeSet::new(), loans: Arc::default() }
    }

    /// The current loans.
    pub fn loans(&self) -> &Arc<Loans> {
        &self.loans
    }

    /// Time of the next [`start_period`](Self::start_period); `None` until [`end_period`](Self::end_period) is called.
    pub fn next_period(&self) -> Option<Duration> {
        self.next
    }

    /// Starts a period: returns the metalinks whose counters have to be read for [`end_period`](Self::end_period).
    /// If there are none, there are no loans, and nothing to read before the next period.
    pub fn start_period(&mut self, now: Duration, model: &Model) -> Vec<Mli> {
        let links = self.lending_links(model);
        let metalinks: Vec<Mli> = metalinks_on(&links).map(|metalink| metalink.mli).collect();
        self.next = None;
        if metalinks.is_empty() {
            self.end_period(now, model, Some(ByteCounters::new()));
        }
        metalinks
    }

    /// Takes the counters of these metalinks, as far as the switch has them; `None` if it cannot be read.
    pub fn end_period(&mut self, now: Duration, model: &Model, counted: Option<ByteCounters>) {
        self.next = Some(now + PERIOD);
        let Some(counted) = counted else { return };
        let links = self.lending_links(model);
        self.record_readings(now, &links, &counted);

        let mut offers: Vec<_> = links.iter().flat_map(|link| self.offers_on_link(model, link)).collect();
        if let Some(uplink) = UplinkUse::of(model, self.gateway) {
            // The uplink has room for its capacity, less the part of all promises that is needed.
            let idle: u64 = metalinks_on(&links).map(|metalink| metalink.rate - self.demand(metalink)).sum();
            let needed = uplink.promised - idle;
            reduce_to_fit(uplink.capacity.saturating_sub(needed), &mut offers);
        }

        let loans = offers.iter().map(|offer| (offer.to.mli, self.significant_loan(offer.to, offer.loan)));
        let loans: Loans = loans.filter(|(_, loan)| *loan > 0).collect();
        if loans != *self.loans {
            self.loans = Arc::new(loans);
        }
    }

    /// Adds the readings to the histories, and forgets the metalinks without a reading.
    fn record_readings(&mut self, now: Duration, links: &[LendingLink<'_>], counted: &ByteCounters) {
        let mut old_histories = std::mem::take(&mut self.histories);
        for metalink in metalinks_on(links) {
            let Some(&bytes) = counted.get(&metalink.mli) else { continue };
            let history = match old_histories.remove(&metalink.mli) {
                Some(mut history) => {
                    history.add_reading(now, bytes, metalink.rate.saturating_add(self.loan(metalink.mli)));
                    history
                }
                None => UsageHistory::new(now, bytes),
            };
            self.histories.insert(metalink.mli, history);
        }
        self.refused.retain(|mli| self.histories.contains_key(mli));
    }

    /// Withdraws the loans that the switch refused. These metalinks get no further ones.
    pub fn refused(&mut self, metalinks: BTreeSet<Mli>) {
        Arc::make_mut(&mut self.loans).retain(|mli, _| !metalinks.contains(mli));
        self.refused.extend(metalinks);
    }

    fn loan(&self, mli: Mli) -> u64 {
        self.loans.get(&mli).copied().unwrap_or(0)
    }

    /// The access links with lending enabled that have short-term metalinks.
    fn lending_links<'a>(&self, model: &'a Model) -> Vec<LendingLink<'a>> {
        let has_short_leases = |link: &AccessLink| model.link_use(&link.key).short > 0;
        let mut links = BTreeMap::new();
        for link in model.access_links_of(self.gateway) {
            if link.lend_unused && has_short_leases(link) {
                links.insert(&link.key, LendingLink { link, metalinks: Vec::new() });
            }
        }
        if links.is_empty() {
            return Vec::new();
        }

        for metalink in model.metalinks_of(self.gateway) {
            if metalink.lease == LeaseKind::Short
                && let Some(link) = links.get_mut(&metalink.link)
            {
                link.metalinks.push(metalink);
            }
        }
        links.into_values().collect()
    }

    /// The part of its promised rate that a metalink needs, in bit/s.
    fn demand(&self, metalink: &Metalink) -> u64 {
        let Some(history) = self.histories.get(&metalink.mli) else { return metalink.rate };
        history.promised_demand(metalink.rate).min(metalink.rate)
    }

    /// The loans that one access link has room for.
    fn offers_on_link<'a>(&self, model: &Model, LendingLink { link, metalinks }: &LendingLink<'a>) -> Vec<Offer<'a>> {
        let needed: u64 = metalinks.iter().map(|metalink| self.demand(metalink)).sum();
        let promised_long_term = model.link_use(&link.key).long;
        let lendable = link.capacity.saturating_sub(promised_long_term).saturating_sub(needed);

        let mut by_endpoint: BTreeMap<Endpoint, Vec<(&'a Metalink, Borrower)>> = BTreeMap::new();
        for &metalink in metalinks {
            let max_loan = self.max_loan(model, metalink);
            if max_loan > 0 {
                let borrower = Borrower { promise: metalink.rate, max_loan };
                by_endpoint.entry(metalink.endpoint).or_default().push((metalink, borrower));
            }
        }

        // The access link's maximum for one endpoint holds for promises and loans together.
        let mut endpoints = Vec::new();
        for (endpoint, borrowers) in &by_endpoint {
            let room = link.endpoint_maximum.saturating_sub(model.promised_to(&link.key, endpoint));
            endpoints
                .push(EndpointShare { room, borrowers: borrowers.iter().map(|(_, borrower)| *borrower).collect() });
        }

        let borrowers = by_endpoint.values().flatten().map(|(metalink, _)| *metalink);
        borrowers.zip(share(lendable, &endpoints)).map(|(to, loan)| Offer { to, loan }).collect()
    }

    /// The highest loan that a metalink needs and may get, in bit/s.
    fn max_loan(&self, model: &Model, metalink: &Metalink) -> u64 {
        if metalink.yields || self.refused.contains(&metalink.mli) {
            return 0;
        }
        let needed = self.histories.get(&metalink.mli).map_or(0, |history| history.extra_demand(metalink.rate));
        needed.min(max_rate_by_policy(model, metalink).saturating_sub(metalink.rate))
    }

    /// The new loan, or the current one if the increase is insignificant.
    fn significant_loan(&self, metalink: &Metalink, loan: u64) -> u64 {
        let before = self.loan(metalink.mli);
        let min_increase = metalink.rate.saturating_add(before) / MIN_RAISE_DIVISOR;
        if loan > before && loan - before < min_increase { before } else { loan }
    }
}

/// An access link that lends, with its short-term metalinks.
struct LendingLink<'a> {
    link: &'a AccessLink,
    metalinks: Vec<&'a Metalink>,
}

fn metalinks_on<'a>(links: &[LendingLink<'a>]) -> impl Iterator<Item = &'a Metalink> {
    links.iter().flat_map(|link| &link.metalinks).copied()
}

/// A possible loan.
struct Offer<'a> {
    to: &'a Metalink,
    /// In bit/s.
    loan: u64,
}

/// Reduces loans, in proportion to the promised rates, until their sum is at most `lendable`.
fn reduce_to_fit(lendable: u64, offers: &mut [Offer<'_>]) {
    let borrowers = offers.iter().map(|offer| Borrower { promise: offer.to.rate, max_loan: offer.loan }).collect();
    // No limit for single endpoints applies here, so all borrowers count as those of one.
    let all = [EndpointShare { room: lendable, borrowers }];
    for (offer, loan) in offers.iter_mut().zip(share(lendable, &all)) {
        offer.loan = loan;
    }
}

/// The highest rate, with its loan, that the policy of the metalink's network (its *metanet*) allows, in bit/s. If the
/// metanet's owner admits each endpoint by hand, that decision limits only the promised rate.
fn max_rate_by_policy(model: &Model, metalink: &Metalink) -> u64 {
    let is_no_longer_admitted = PolicyEffect::at_next_renewal(model, metalink) == PolicyEffect::Ends;
    if is_no_longer_admitted {
        return 0;
    }
    match model.metanet(metalink.metanet).map(|metanet| metanet.admission) {
        Some(Admission::Automatic { up_to }) => up_to,
        Some(Admission::ByOperator) | None => u64::MAX,
    }
}

#[cfg(test)]
mod tests;
