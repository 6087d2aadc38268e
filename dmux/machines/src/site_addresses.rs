//! The addresses at which each site has last proved its key, in machine/addresses.json and machine/ipv6-addresses.json.
//!
//! A site is known by its key. Its name or address in the network's list is only the first place to look, because the
//! records of a name may change, or come to list other gateways.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use dmux_controller::machines::internal::identify;
use dmux_controller::machines::{Answer, Site, replace_file};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::address::{has_route, look_up, without_brackets};
use crate::files::Files;

const IPV4_FILE: &str = "addresses.json";
const IPV6_FILE: &str = "ipv6-addresses.json";
/// Time for the proof of a site at an address that a command has got.
const PROOF_WITHIN: Duration = Duration::from_secs(5);

/// A machine keeps this while it uses IPv4, because the network's list may have no way to find it again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Ipv6Entry {
    address: Ipv6Addr,
    is_used: bool,
}

/// By the fingerprints of the sites' authorities.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct SiteAddresses {
    ipv4: BTreeMap<String, Ipv4Addr>,
    ipv6: BTreeMap<String, Ipv6Entry>,
}

/// Notes the address of the site that proves its key at a host. Returns whether one of the network's sites has.
pub(crate) async fn note_site_at(files: &Files, known: &Answer, host: &str) -> anyhow::Result<bool> {
    let caller = files.machine().caller()?;
    let mut candidates = look_up(without_brackets(host)).await;
    candidates.sort_by_key(IpAddr::is_ipv6);

    for address in candidates.into_iter().filter(|address| has_route(*address)) {
        let key = identify(&caller, address, PROOF_WITHIN).await;
        let Some(site) = known.network.sites.iter().find(|site| Some(site.issuer) == key) else { continue };

        let mut addresses = SiteAddresses::read(files);
        addresses.set(site, address);
        addresses.write(files)?;
        return Ok(true);
    }
    Ok(false)
}

/// Empty if the file is missing or damaged, because the agent then finds the addresses again.
fn read_file<T: DeserializeOwned + Default>(files: &Files, name: &str) -> T {
    let bytes = fs::read(files.machine().0.join(name)).unwrap_or_default();
    serde_json::from_slice(&bytes).unwrap_or_default()
}

fn write_file(files: &Files, name: &str, content: &impl Serialize) -> io::Result<()> {
    replace_file(&files.machine().0.join(name), &serde_json::to_string(content)?, 0o644)
}

impl SiteAddresses {
    pub fn read(files: &Files) -> Self {
        Self { ipv4: read_file(files, IPV4_FILE), ipv6: read_file(files, IPV6_FILE) }
    }

    pub fn write(&self, files: &Files) -> io::Result<()> {
        write_file(files, IPV6_FILE, &self.ipv6)?;
        write_file(files, IPV4_FILE, &self.ipv4)
    }

    /// The address in use.
    pub fn of(&self, site: &Site) -> Option<IpAddr> {
        match self.ipv6.get(&site.issuer.to_string()) {
            Some(entry) if entry.is_used => Some(entry.address.into()),
            _ => self.ipv4_of(site).map(IpAddr::V4),
        }
    }

    pub fn ipv4_of(&self, site: &Site) -> Option<Ipv4Addr> {
        self.ipv4.get(&site.issuer.to_string()).copied()
    }

    pub fn ipv6_of(&self, site: &Site) -> Option<Ipv6Addr> {
        self.ipv6.get(&site.issuer.to_string()).map(|entry| entry.address)
    }

    /// Makes this the address in use. That of the other family stays known.
    pub fn set(&mut self, site: &Site, address: IpAddr) {
        let key = site.issuer.to_string();
        match address {
            IpAddr::V6(address) => _ = self.ipv6.insert(key, Ipv6Entry { address, is_used: true }),
            IpAddr::V4(address) => {
                if let Some(entry) = self.ipv6.get_mut(&key) {
                    entry.is_used = false;
                }
                self.ipv4.insert(key, address);
            }
        }
    }

    /// Forgets all other sites.
    pub fn keep_only(&mut self, sites: &[Site]) {
        let keys: Vec<_> = sites.iter().map(|site| site.issuer.to_string()).collect();
        self.ipv4.retain(|key, _| keys.contains(key));
        self.ipv6.retain(|key, _| keys.contains(key));
    }

    /// A copy of an answer for reaching its sites, in which their hosts are these addresses.
    pub fn applied_to(&self, known: &Answer) -> Answer {
        let mut answer = known.clone();
        for site in &mut answer.network.sites {
            if let Some(address) = self.of(site) {
                site.host = address.to_string();
            }
        }
        answer
    }
}
