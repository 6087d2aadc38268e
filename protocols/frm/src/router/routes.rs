//! The routes between multicast routers, by a path vector as in BGP. A *domain* is one router with its hosts. Each
//! route has the path to a domain, and that domain's *group filter*: a Bloom filter of the groups with members there,
//! which is sent in parts, called *pages*.
//!
//! The backbone passes the updates of neighbours to [`Routes::receive`], and takes those for them from
//! [`Routes::next_update`]. Updates are not queued. A change only marks its domain as *pending* for each neighbour, and
//! an update is the difference between the best route and what the neighbour was sent.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::group_filter::{GroupFilter, Key, Page, PageId, is_overfull};
use crate::DropReason;

/// A domain is one router with its hosts, and is named by the address of that router.
pub type Domain = Ipv4Addr;

/// Maximum number of domains on a path.
pub const MAX_PATH: usize = 24;
/// Maximum routes of one neighbour, and pages in all their filters (64 MiB).
const MAX_DOMAINS: usize = 4096;
const MAX_PAGES: usize = 1 << 18;

/// A change of one route. A new route's pages come before its path, so that it is never used without them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Update {
    /// The path from the sender to the domain. An empty one withdraws the route.
    Path { domain: Domain, path: Vec<Domain> },
    /// One page of the domain's group filter.
    Page { domain: Domain, id: PageId, page: Box<Page> },
}

#[derive(Debug, Default)]
struct Route {
    /// The domains from the neighbour to the destination. Empty while only pages have arrived.
    path: Vec<Domain>,
    filter: GroupFilter,
}

#[derive(Debug, Default)]
struct Neighbour {
    /// Its routes (Adj-RIB-In), and the number of their pages.
    received: BTreeMap<Domain, Route>,
    pages: usize,
    /// The routes that it has from this router (Adj-RIB-Out).
    sent: BTreeMap<Domain, Route>,
    /// Domains for which it may need updates, and the one of the last update. They take turns, so none starves.
    pending: BTreeSet<Domain>,
    last: Option<Domain>,
}

/// The routes of all neighbours, and the best one to each domain.
#[derive(Debug)]
pub struct Routes {
    own: Domain,
    /// The route to this domain, with an empty path.
    local: Route,
    neighbours: BTreeMap<Domain, Neighbour>,
    /// The neighbour with the best route to each other domain.
    best: BTreeMap<Domain, Domain>,
}

impl Routes {
    pub fn new(own: Domain) -> Self {
        Self { own, local: Route::default(), neighbours: BTreeMap::new(), best: BTreeMap::new() }
    }

    /// Announces a new filter of this domain.
    pub fn set_own_filter(&mut self, filter: GroupFilter) {
        self.local.filter = filter;
        self.mark_pending(self.own);
    }

    /// Adds a neighbour whose session has begun. It gets all routes.
    pub fn add_neighbour(&mut self, neighbour: Domain) {
        let pending = self.best.keys().copied().chain([self.own]).collect();
        self.neighbours.insert(neighbour, Neighbour { pending, ..Neighbour::default() });
    }

    /// Removes a neighbour, with its routes.
    pub fn remove_neighbour(&mut self, neighbour: Domain) {
        for domain in self.neighbours.remove(&neighbour).unwrap_or_default().received.into_keys() {
            self.select_best(domain);
        }
    }

    /// Applies a neighbour's update. An invalid one withdraws its route.
    pub fn receive(&mut self, from: Domain, update: Update) -> Result<(), DropReason> {
        let (Update::Path { domain, .. } | Update::Page { domain, .. }) = update;
        let Some(neighbour) = self.neighbours.get_mut(&from) else { return Err(DropReason::NotANeighbour) };

        // The route is taken out, and is put back only if the update is valid.
        let known = neighbour.received.remove(&domain);
        neighbour.pages -= known.as_ref().map_or(0, |route| route.filter.pages().len());
        // A neighbour with too many routes has no room, which refuses the route: each filter has at least one page.
        let room = if neighbour.received.len() < MAX_DOMAINS { MAX_PAGES - neighbour.pages } else { 0 };
        let result = match self.updated(from, known.unwrap_or_default(), update, room) {
            Ok(Some(route)) => {
                if let Some(neighbour) = self.neighbours.get_mut(&from) {
                    neighbour.pages += route.filter.pages().len();
                    neighbour.received.insert(domain, route);
                }
                Ok(())
            }
            Ok(None) => Ok(()),
            Err(reason) => Err(reason),
        };

        self.select_best(domain);
        result
    }

    /// A route after an update; `None` after a withdrawal. `room` is the number of pages that it may have.
    fn updated(
        &self,
        from: Domain,
        mut route: Route,
        update: Update,
        room: usize,
    ) -> Result<Option<Route>, DropReason> {
        match update {
            Update::Path { path, .. } if path.is_empty() => return Ok(None),
            Update::Path { domain, path } => {
                self.check_path(from, domain, &path)?;
                route.path = path;
            }
            Update::Page { page, .. } if is_overfull(&page) => return Err(DropReason::FullFilter),
            Update::Page { domain, id, page } => {
                // The id has no count if the filter would be too large, or the page's index is outside it.
                id.page_count().ok_or(DropReason::Malformed)?;
                route.filter.set(id, self.shared_page(domain, id, page));
            }
        }

        if route.filter.pages().len() > room {
            return Err(DropReason::TooManyDomains);
        }
        Ok(Some(route))
    }

    /// Checks that a path leads from the neighbour to the domain, and has no loop.
    fn check_path(&self, from: Domain, domain: Domain, path: &[Domain]) -> Result<(), DropReason> {
        if path.first() != Some(&from) || path.last() != Some(&domain) {
            return Err(DropReason::Malformed);
        }
        let distinct: BTreeSet<_> = path.iter().chain([&self.own]).collect();
        let has_loop = distinct.len() < path.len() + 1;
        if path.len() > MAX_PATH || has_loop {
            return Err(DropReason::RoutingLoop);
        }
        Ok(())
    }

    /// An equal page of another neighbour's route, or else this page. Neighbours send the same pages, which are stored
    /// once.
    fn shared_page(&self, domain: Domain, id: PageId, page: Box<Page>) -> Arc<Page> {
        for neighbour in self.neighbours.values() {
            if let Some(route) = neighbour.received.get(&domain)
                && let Some(known) = route.filter.pages().get(usize::from(id.index))
                && **known == *page
            {
                return known.clone();
            }
        }
        page.into()
    }

    /// Selects the shortest path to a domain, and among equally short ones that of the lowest neighbour.
    fn select_best(&mut self, domain: Domain) {
        let paths = self.neighbours.values().filter_map(|neighbour| Some(&neighbour.received.get(&domain)?.path));
        match paths.filter_map(|path| Some((path.len(), *path.first()?))).min() {
            Some((_, neighbour)) => self.best.insert(domain, neighbour),
            None => self.best.remove(&domain),
        };
        self.mark_pending(domain);
    }

    fn mark_pending(&mut self, domain: Domain) {
        for neighbour in self.neighbours.values_mut() {
            neighbour.pending.insert(domain);
        }
    }

    /// The best route to a domain.
    fn route(&self, domain: Domain) -> Option<&Route> {
        if domain == self.own {
            return Some(&self.local);
        }
        self.neighbours.get(self.best.get(&domain)?)?.received.get(&domain)
    }

    /// Whether [`next_update`](Self::next_update) may have an update for a neighbour.
    pub fn has_pending(&self, to: Domain) -> bool {
        self.neighbours.get(&to).is_some_and(|neighbour| !neighbour.pending.is_empty())
    }

    /// The next update for a neighbour. Changes that happen before the call are merged.
    pub fn next_update(&mut self, to: Domain) -> Option<Update> {
        loop {
            let neighbour = self.neighbours.get_mut(&to)?;

            // The next pending domain after the last one, or else the first.
            let later = neighbour.pending.range((neighbour.last.map_or(Unbounded, Excluded), Unbounded));
            let domain = *later.chain(&neighbour.pending).next()?;
            neighbour.last = Some(domain);

            let sent = neighbour.sent.remove(&domain);
            let (update, sent) = self.difference(to, domain, sent);
            let neighbour = self.neighbours.get_mut(&to)?;
            neighbour.sent.extend(sent.map(|route| (domain, route)));
            if update.is_some() {
                return update;
            }
            neighbour.pending.remove(&domain);
        }
    }

    /// Compares the best route to a domain with `sent`, the route that the neighbour `to` has from this router. Returns
    /// the next update for it, if they differ, and the route that the neighbour has after that update.
    fn difference(&self, to: Domain, domain: Domain, sent: Option<Route>) -> (Option<Update>, Option<Route>) {
        // A route that the neighbour would refuse is withdrawn.
        let is_acceptable = |route: &&Route| route.path.len() < MAX_PATH && !route.path.contains(&to);
        let Some(route) = self.route(domain).filter(is_acceptable) else {
            let withdrawal = sent.map(|_| Update::Path { domain, path: Vec::new() });
            return (withdrawal, None);
        };

        // A new route gets its pages first, so that it is never used without them. A known route gets its new path
        // first, because the neighbour is using the old one.
        let mut sent = sent.unwrap_or_default();
        let path = [&[self.own], &route.path[..]].concat();
        let is_new_route = sent.path.is_empty();
        let has_current_path = sent.path == path;
        let differing_page = route.filter.next_difference(&sent.filter);
        let update = match differing_page {
            Some((id, page)) if is_new_route || has_current_path => {
                sent.filter.set(id, page.clone());
                Some(Update::Page { domain, id, page: Box::new(*page) })
            }
            _ if has_current_path => None,
            _ => {
                sent.path.clone_from(&path);
                Some(Update::Path { domain, path })
            }
        };
        (update, Some(sent))
    }

    /// The paths to the domains that have members for one of the keys, by their filters. A packet has two keys: that of
    /// its group, and that of its group with its source.
    pub fn paths_to_members(&self, keys: [Key; 2]) -> Vec<&[Domain]> {
        let routes = self.best.keys().filter_map(|domain| self.route(*domain));
        routes.filter(|route| keys.iter().any(|key| route.filter.contains(*key))).map(|route| &route.path[..]).collect()
    }

    /// This domain, and then those with a route in the order of their addresses: `most` in all, or fewer.
    pub fn known_domains(&self, most: usize) -> Vec<Domain> {
        [self.own].into_iter().chain(self.best.keys().copied()).take(most).collect()
    }

    /// The number of other domains with a route.
    pub fn domain_count(&self) -> usize {
        self.best.len()
    }

    /// Bytes of all paths and pages, and of the references to these.
    pub fn bytes(&self) -> usize {
        let routes =
            self.neighbours.values().flat_map(|neighbour| neighbour.received.values().chain(neighbour.sent.values()));

        let mut pages = BTreeSet::new();
        let mut bytes = 0;
        for Route { path, filter } in routes.chain([&self.local]) {
            pages.extend(filter.pages().iter().map(Arc::as_ptr));
            bytes += size_of::<Route>() + size_of_val(&path[..]) + size_of_val(filter.pages());
        }
        bytes + pages.len() * size_of::<Page>()
    }
}

#[cfg(test)]
mod tests {
    use dmux_overlay::encoding::{decode, encode};
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    const fn domain(n: u32) -> Domain {
        Domain::from_bits(n)
    }

    fn path(path: &[u32]) -> Update {
        Update::Path { domain: domain(9), path: path.iter().copied().map(domain).collect() }
    }

    fn page(n: u32, order: u8, index: u16, word: u64) -> Update {
        Update::Page { domain: domain(n), id: PageId { salt: 1, order, index }, page: Box::new([word; _]) }
    }

    #[test]
    fn a_bad_update_withdraws_only_the_route_of_its_sender() {
        let long: Vec<u32> = [2].into_iter().chain(100..100 + MAX_PATH as u32).chain([9]).collect();
        for (update, reason) in [
            (path(&[2, 1, 9]), DropReason::RoutingLoop),
            (path(&[2, 4, 5, 4, 9]), DropReason::RoutingLoop),
            (path(&long), DropReason::RoutingLoop),
            (path(&[3, 9]), DropReason::Malformed),
            (path(&[2, 8]), DropReason::Malformed),
            (page(9, 0, 0, u64::MAX), DropReason::FullFilter),
            (page(9, 0, 1, 1), DropReason::Malformed),
            (page(9, 200, 0, 1), DropReason::Malformed),
        ] {
            let mut routes = Routes::new(domain(1));
            for (from, update) in [(2, path(&[2, 9])), (3, path(&[3, 4, 9]))] {
                routes.add_neighbour(domain(from));
                routes.receive(domain(from), update).unwrap();
            }
            assert_eq!(routes.best[&domain(9)], domain(2));
            assert_eq!(routes.receive(domain(2), update), Err(reason));
            assert_eq!(routes.best[&domain(9)], domain(3));
        }
    }

    #[test]
    fn a_filter_cannot_be_filled_by_shrinking_it_and_filters_take_limited_memory() {
        let mut routes = Routes::new(domain(1));
        routes.add_neighbour(domain(2));
        for update in [page(9, 2, 0, u32::MAX.into()), page(9, 2, 1, !u64::from(u32::MAX)), page(9, 1, 1, 0)] {
            routes.receive(domain(2), update).unwrap();
        }
        routes.receive(domain(2), path(&[2, 9])).unwrap();
        assert!(!routes.route(domain(9)).unwrap().filter.pages().iter().any(|page| is_overfull(page)));
        let accepted = (10..100).filter(|n| routes.receive(domain(2), page(*n, 12, 0, 1)).is_ok());
        assert_eq!(accepted.count(), MAX_PAGES / 4096 - 1);
    }

    /// Mutants of a neighbour's updates. No route that results has a loop, or a filter that is too full.
    #[test]
    fn fuzz_updates() {
        let mut routes = Routes::new(domain(1));
        routes.add_neighbour(domain(2));
        let mut random = StdRng::seed_from_u64(1);
        let mut accepted = 0;
        for update in [page(9, 2, 1, 0x5555), path(&[2, 5, 9])].iter().cycle().take(20_000) {
            let mut bytes = encode(update, &[]);
            let at = random.random_range(0..bytes.len().min(20));
            bytes[at] = if random.random() { random.random() } else { random.random_range(0..10) };
            let Ok((update, _)) = decode(&bytes) else { continue };
            accepted += usize::from(routes.receive(domain(2), update).is_ok());
            let Some(Route { path, filter }) = routes.route(domain(9)) else { continue };
            assert!(!path.contains(&domain(1)) && !filter.pages().iter().take(4).any(|page| is_overfull(page)));
        }
        assert!(accepted > 5000, "{accepted}");
    }
}
