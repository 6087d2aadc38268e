//! `GetPorts`, behind `dmux get ports`: the ports in each site's configuration, with their links and counters in the
//! switch.
//!
//! A site is a gateway's location. A WAN port leads to upstream routers (next hops), and an access port to LANs (access
//! links). A port's violations count how often hosts there have exceeded their leased rates. Each controller reads its
//! own switch, and this call merges the lists.

use std::collections::BTreeMap;
use std::time::Duration;

use dmux_api::states::{self, LinkState};
use dmux_api::v1::dmux_client::DmuxClient;
use dmux_api::v1::{self, GetRequest};
use dmux_p4rt::port_counts::PortCounts;
use tonic::{Response, Status};

use super::switches::READ_WITHIN;
use crate::api::services::DmuxService;
use crate::calls::PeerChannel;
use crate::site::{PortRole, SiteConfig};

/// Deadline for another controller's answer.
const PEER_DEADLINE: Duration = Duration::from_secs(1);

impl DmuxService {
    /// The ports of all switches, or only of this one if `local`; ordered by gateway and number. Gateways whose
    /// controllers do not answer are named in the field `silent`.
    pub(crate) async fn ports(&self, local: bool) -> v1::Ports {
        if local {
            return v1::Ports { ports: self.own_ports().await, ..Default::default() };
        }

        let (own, others) = tokio::join!(self.own_ports(), self.collect_from_other_gateways(PEER_DEADLINE, ports_of));
        let mut ports: Vec<_> = others.answers.into_iter().flat_map(|answer| answer.ports).collect();
        ports.extend(own);
        ports.sort_by_key(|port| (port.gateway, port.number));
        v1::Ports { ports, silent: others.silent }
    }

    async fn own_ports(&self) -> Vec<v1::Port> {
        let reading = self.read_ports().await;
        let violations = self.snapshot.borrow().violations.clone();
        let site = &self.current_config.borrow().site;

        let mut ports = Vec::new();
        for port in &site.ports {
            let number = u32::from(port.number);
            let role = match port.role {
                PortRole::Wan => states::PortRole::Wan,
                PortRole::Access => states::PortRole::Access,
            };
            ports.push(v1::Port {
                gateway: self.config.gateway.id.into(),
                number,
                role: role.into(),
                mac: port.mac.to_string(),
                leads_to: leads_to(site, port.number),
                link: reading.link_state(number).into(),
                counts: reading.counts(number),
                violations: violations.get(&port.number).copied().unwrap_or(0),
            });
        }
        ports
    }

    /// The reading is empty if the switch is disconnected or does not answer in time.
    async fn read_ports(&self) -> PortReading {
        let Some(session) = self.session() else { return PortReading::default() };
        let read = async { tokio::join!(session.read_port_states(), session.read_port_counts()) };
        match tokio::time::timeout(READ_WITHIN, read).await {
            Ok((links, counts)) => PortReading { links: links.ok().flatten(), counts: counts.ok().flatten() },
            Err(_) => PortReading::default(),
        }
    }
}

/// What a switch reports about its ports, by their numbers. A field is `None` if the switch does not report it.
#[derive(Default)]
struct PortReading {
    /// Whether each port has a link. A port that the switch lacks has no entry.
    links: Option<BTreeMap<u32, bool>>,
    counts: Option<BTreeMap<u32, PortCounts>>,
}

impl PortReading {
    fn link_state(&self, port: u32) -> LinkState {
        let Some(links) = &self.links else { return LinkState::Unknown };
        match links.get(&port) {
            None => LinkState::Missing,
            Some(true) => LinkState::Up,
            Some(false) => LinkState::Down,
        }
    }

    fn counts(&self, port: u32) -> Option<v1::PortCounts> {
        let counts = self.counts.as_ref()?.get(&port)?;
        Some(v1::PortCounts {
            received_frames: counts.received_frames,
            received_bytes: counts.received_bytes,
            receive_errors: counts.receive_errors,
            sent_frames: counts.sent_frames,
            sent_bytes: counts.sent_bytes,
            send_errors: counts.send_errors,
        })
    }
}

/// The names of the next hops and access links at a port.
fn leads_to(site: &SiteConfig, port: u16) -> Vec<String> {
    let hops = site.next_hops.iter().filter(|(_, hop)| hop.port == port).map(|(name, _)| name.clone());
    let links = site.access_links.iter().filter(|link| link.ports.contains(&port)).map(|link| link.name.clone());
    hops.chain(links).collect()
}

async fn ports_of(peer: PeerChannel) -> Result<Response<v1::Ports>, Status> {
    DmuxClient::new(peer).get_ports(GetRequest { local: true, ..Default::default() }).await
}
