//! Finds the address of each site, for the tunnels and the questions. `site_addresses` has the reason.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use dmux_controller::machines::internal::identify;
use dmux_controller::machines::{Caller, Network, Site};
use dmux_controller::model::Fingerprint;
use dmux_netdev::kernel;
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use tokio::time::Instant;

use super::writer::Writer;
use crate::address::{has_route, look_up, resolve};
use crate::files::Files;
use crate::site_addresses::SiteAddresses;

/// Two round trips of a full line. An address at which nothing answers is given up sooner.
const IDENTIFY_WITHIN: Duration = Duration::from_secs(6);
/// Intervals at which a site is looked for: while the machine has a tunnel, and otherwise.
const SEARCH_EVERY: Duration = Duration::from_mins(1);
const RETRY_EVERY: Duration = Duration::from_secs(5);

/// The last search for a site.
struct Search {
    host: String,
    /// The address in the file afterwards. `dmux up --gateway` changes that, which calls for another search.
    stored: Option<IpAddr>,
    found: Option<IpAddr>,
    at: Instant,
}

pub(super) struct Locator<'a> {
    files: &'a Files,
    searches: BTreeMap<Fingerprint, Search>,
    writer: Writer,
}

impl<'a> Locator<'a> {
    pub fn new(files: &'a Files) -> Self {
        Self { files, searches: BTreeMap::new(), writer: Writer::default() }
    }

    /// The addresses of a network's sites, in their order.
    pub async fn locate(&mut self, network: &Network, has_tunnel: bool) -> Vec<Option<IpAddr>> {
        let stored = SiteAddresses::read(self.files);
        let due: Vec<_> = network.sites.iter().filter(|site| self.is_due(site, stored.of(site), has_tunnel)).collect();
        if !due.is_empty()
            && let Ok(caller) = self.files.machine().caller()
        {
            let searches = due.iter().map(|site| self.search(&caller, site, network, &stored, has_tunnel));
            let results = join_all(searches).await;
            for (site, found) in due.iter().zip(results) {
                let search = Search { host: site.host.clone(), stored: None, found, at: Instant::now() };
                self.searches.insert(site.issuer, search);
            }
            self.store(network, &stored);
        }

        network.sites.iter().map(|site| self.searches.get(&site.issuer)?.found).collect()
    }

    async fn search(
        &self,
        caller: &Caller,
        site: &Site,
        network: &Network,
        stored: &SiteAddresses,
        has_tunnel: bool,
    ) -> Option<IpAddr> {
        let searcher = Searcher { caller, site, stored };
        if site.machine == network.own {
            return searcher.own_address().await;
        }
        // Gateways use only IPv4 among themselves.
        if network.own.gateway().is_some() {
            let listed: Vec<_> = resolve(&site.host).await.into_iter().map(IpAddr::V4).collect();
            return searcher.best_ipv4(&listed).await;
        }

        let is_cut_off = !has_tunnel && self.searches.contains_key(&site.issuer);
        let uses_ipv6 = network.sites.iter().any(|any| matches!(stored.of(any), Some(IpAddr::V6(_))));
        searcher.address(is_cut_off || uses_ipv6).await
    }

    fn is_due(&self, site: &Site, stored: Option<IpAddr>, has_tunnel: bool) -> bool {
        let Some(last) = self.searches.get(&site.issuer) else { return true };
        let interval = if has_tunnel && last.found.is_some() { SEARCH_EVERY } else { RETRY_EVERY };
        last.host != site.host || last.stored != stored || last.at.elapsed() >= interval
    }

    /// Writes the results, unless a command has changed the file since it had the addresses `before`.
    fn store(&mut self, network: &Network, before: &SiteAddresses) {
        let mut addresses = before.clone();
        addresses.keep_only(&network.sites);
        for site in &network.sites {
            if let Some(found) = self.searches.get(&site.issuer).and_then(|search| search.found) {
                addresses.set(site, found);
            }
        }

        // On a full disk, only a restart loses the addresses.
        let files = self.files.clone();
        let old = before.clone();
        let new = addresses.clone();
        let is_written =
            self.writer.write(move || SiteAddresses::read(&files) == old && new.write(&files).is_ok()) == Some(true);
        let in_file = if is_written { &addresses } else { before };
        for site in &network.sites {
            if let Some(search) = self.searches.get_mut(&site.issuer) {
                search.stored = in_file.of(site);
            }
        }
    }
}

/// A search for one site.
struct Searcher<'a> {
    caller: &'a Caller,
    site: &'a Site,
    stored: &'a SiteAddresses,
}

impl Searcher<'_> {
    /// The address of this machine's own site, which may be unable to reach its public address.
    async fn own_address(&self) -> Option<IpAddr> {
        let listed = resolve(&self.site.host).await;
        let own = listed.iter().find(|address| kernel::has(**address)).or(listed.first());
        own.copied().or(self.stored.ipv4_of(self.site)).map(IpAddr::V4)
    }

    /// The address of another site. It is of IPv6 only while IPv4 does not lead there. Unless `doubts_ipv4`, an IPv4
    /// route is taken for enough, which spares the wait for a site that is down.
    async fn address(&self, doubts_ipv4: bool) -> Option<IpAddr> {
        let mut listed = look_up(&self.site.host).await;
        let mut ipv6: Vec<_> = listed.extract_if(.., |address| address.is_ipv6()).collect();
        ipv6.extend(self.stored.ipv6_of(self.site).map(IpAddr::V6));
        ipv6.retain(|address| has_route(*address));

        let ipv4 = self.best_ipv4(&listed).await;
        let routed_ipv4 = ipv4.filter(|address| has_route(*address));
        let trusts_ipv4 = routed_ipv4.is_some() && !doubts_ipv4;
        if trusts_ipv4 || ipv6.is_empty() {
            return ipv4;
        }

        let (by_ipv4, by_ipv6) = tokio::join!(self.first_with_key(routed_ipv4.as_slice()), self.first_with_key(&ipv6));
        let present = self.stored.of(self.site);
        // If the site is down, nothing shows which family is the better one.
        let unproved = present.filter(|address| has_route(*address)).or(routed_ipv4).or(ipv6.first().copied());
        by_ipv4.or(by_ipv6).or(unproved)
    }

    /// The best guess. A choice among several addresses needs the proof of the site's key.
    async fn best_ipv4(&self, listed: &[IpAddr]) -> Option<IpAddr> {
        let stored = self.stored.ipv4_of(self.site).map(IpAddr::V4);
        let former = stored.filter(|address| !listed.contains(address));
        if listed.len() + usize::from(former.is_some()) <= 1 {
            return listed.first().copied().or(former);
        }
        // If the site is only down, a later search finds it at a listed address.
        self.first_with_key(listed).await.or(stored).or(listed.first().copied())
    }

    /// The first of these addresses at which the site proves its key.
    async fn first_with_key(&self, addresses: &[IpAddr]) -> Option<IpAddr> {
        let attempt = async |address| (identify(self.caller, address, IDENTIFY_WITHIN).await, address);
        let mut attempts: FuturesUnordered<_> = addresses.iter().copied().map(attempt).collect();
        while let Some((key, address)) = attempts.next().await {
            if key == Some(self.site.issuer) {
                return Some(address);
            }
        }
        None
    }
}
