//! The address at which each site has last proved its key, in machine/addresses.json.
//!
//! A site is known by its key. Its name or address in the network's list is only the first place to look, because the
//! records of a name may change, or come to list other gateways.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use dmux_controller::machines::internal::identify;
use dmux_controller::machines::{Answer, Site, replace_file};
use serde::{Deserialize, Serialize};

use crate::files::Files;

/// Time for the proof of a site at an address that a command has got.
const PROOF_WITHIN: Duration = Duration::from_secs(5);

/// By the fingerprints of the sites' authorities.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SiteAddresses(BTreeMap<String, IpAddr>);

fn file(files: &Files) -> PathBuf {
    files.machine().0.join("addresses.json")
}

/// Notes the address for the site that proves its key there. Returns whether one of the network's sites has.
pub(crate) async fn note_site_at(files: &Files, known: &Answer, address: IpAddr) -> anyhow::Result<bool> {
    let key = identify(&files.machine().caller()?, address, PROOF_WITHIN).await;
    let Some(site) = known.network.sites.iter().find(|site| Some(site.issuer) == key) else { return Ok(false) };

    let mut addresses = SiteAddresses::read(files);
    addresses.set(site, address);
    addresses.write(files)?;
    Ok(true)
}

impl SiteAddresses {
    /// Empty if the file is missing or damaged, because the agent then finds the addresses again.
    pub fn read(files: &Files) -> Self {
        let bytes = fs::read(file(files)).unwrap_or_default();
        serde_json::from_slice(&bytes).unwrap_or_default()
    }

    pub fn write(&self, files: &Files) -> io::Result<()> {
        replace_file(&file(files), &serde_json::to_string(self)?, 0o644)
    }

    pub fn of(&self, site: &Site) -> Option<IpAddr> {
        self.0.get(&site.issuer.to_string()).copied()
    }

    pub fn set(&mut self, site: &Site, address: IpAddr) {
        self.0.insert(site.issuer.to_string(), address);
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
