//! Finds the address of each site, for the tunnels and the questions. `site_addresses` has the reason.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use dmux_controller::machines::internal::identify;
use dmux_controller::machines::{Caller, Network, Site};
use dmux_controller::model::Fingerprint;
use dmux_host::kernel;
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use tokio::time::Instant;

use crate::address::{has_route, resolve, resolve_for_tunnel};
use crate::files::Files;
use crate::site_addresses::SiteAddresses;

const IDENTIFY_WITHIN: Duration = Duration::from_secs(2);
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
}

impl<'a> Locator<'a> {
    pub fn new(files: &'a Files) -> Self {
        Self { files, searches: BTreeMap::new() }
    }

    /// The addresses of a network's sites, in their order.
    pub async fn locate(&mut self, network: &Network, has_tunnel: bool) -> Vec<Option<IpAddr>> {
        let stored = SiteAddresses::read(self.files);
        let due: Vec<_> = network.sites.iter().filter(|site| self.is_due(site, stored.of(site), has_tunnel)).collect();
        if !due.is_empty()
            && let Ok(caller) = self.files.machine().caller()
        {
            let searches = due.iter().map(|site| search(&caller, site, site.machine == network.own, stored.of(site)));
            for (site, found) in due.iter().zip(join_all(searches).await) {
                let search = Search { host: site.host.clone(), stored: None, found, at: Instant::now() };
                self.searches.insert(site.issuer, search);
            }
            self.store(network, &stored);
        }

        network.sites.iter().map(|site| self.searches.get(&site.issuer)?.found).collect()
    }

    fn is_due(&self, site: &Site, stored: Option<IpAddr>, has_tunnel: bool) -> bool {
        let Some(last) = self.searches.get(&site.issuer) else { return true };
        let interval = if has_tunnel && last.found.is_some() { SEARCH_EVERY } else { RETRY_EVERY };
        last.host != site.host || last.stored != stored || last.at.elapsed() >= interval
    }

    /// Writes the results, unless a command has changed the file since it had the addresses `before`.
    fn store(&mut self, network: &Network, before: &SiteAddresses) {
        let mut addresses = SiteAddresses::default();
        for site in &network.sites {
            if let Some(found) = self.searches.get(&site.issuer).and_then(|search| search.found) {
                addresses.set(site, found);
            }
        }

        // On a full disk, only a restart loses the addresses.
        let is_written = SiteAddresses::read(self.files) == *before && addresses.write(self.files).is_ok();
        let in_file = if is_written { &addresses } else { before };
        for site in &network.sites {
            if let Some(search) = self.searches.get_mut(&site.issuer) {
                search.stored = in_file.of(site);
            }
        }
    }
}

/// The best guess. A choice among several addresses needs the proof of the site's key.
async fn search(caller: &Caller, site: &Site, is_own: bool, stored: Option<IpAddr>) -> Option<IpAddr> {
    // A site may be unable to reach its own public address.
    if is_own {
        let listed = resolve(&site.host).await;
        let own = listed.iter().find(|address| kernel::has(**address)).or(listed.first());
        return own.copied().map(IpAddr::V4).or(stored);
    }

    // The network's list may lack an IPv6 address, so a machine that gave it up could not find it again.
    if let Some(address @ IpAddr::V6(_)) = stored
        && has_route(address)
        && identify(caller, address, IDENTIFY_WITHIN).await == Some(site.issuer)
    {
        return Some(address);
    }

    let listed = resolve_for_tunnel(&site.host).await;
    let former = stored.filter(|address| !listed.contains(address));
    if listed.len() + usize::from(former.is_some()) <= 1 {
        return listed.first().copied().or(former);
    }

    let proves_key = async |address| (identify(caller, address, IDENTIFY_WITHIN).await, address);
    let mut attempts: FuturesUnordered<_> = listed.iter().copied().map(proves_key).collect();
    while let Some((key, address)) = attempts.next().await {
        if key == Some(site.issuer) {
            return Some(address);
        }
    }
    // No listed address has the site. If the site is only down, a later search finds it there.
    stored.or(listed.first().copied())
}
