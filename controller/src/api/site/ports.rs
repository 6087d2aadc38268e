//! `GetPorts`: the configured ports of a site, with their state in the switch.

use std::time::Duration;

use dmux_api::states::{self, LinkState};
use dmux_api::v1::dmux_client::DmuxClient;
use dmux_api::v1::{self, GetRequest};

use super::switches::READ_WITHIN;
use crate::api::services::DmuxService;
use crate::site::{PortRole, SiteConfig};

/// Deadline for another controller's answer.
const PEER_DEADLINE: Duration = Duration::from_secs(1);

impl DmuxService {
    /// The ports of all switches, by gateway and number. Switches are missing if their controllers do not answer.
    pub(crate) async fn ports(&self, local: bool) -> v1::Ports {
        if local {
            return v1::Ports { ports: self.own_ports().await, ..Default::default() };
        }
        let request = GetRequest { local: true, ..Default::default() };
        let others =
            self.peer_answers(PEER_DEADLINE, move |peer| async move { DmuxClient::new(peer).get_ports(request).await });
        let (own, (others, silent)) = tokio::join!(self.own_ports(), others);
        let mut ports: Vec<_> = others.into_iter().flat_map(|answer| answer.ports).chain(own).collect();
        ports.sort_by_key(|port| (port.gateway, port.number));
        v1::Ports { ports, silent }
    }

    async fn own_ports(&self) -> Vec<v1::Port> {
        let (mut links, mut counts) = (None, None);
        if let Some(session) = self.session() {
            let read = async { tokio::join!(session.read_port_states(), session.read_port_counts()) };
            if let Ok((states, frames)) = tokio::time::timeout(READ_WITHIN, read).await {
                (links, counts) = (states.ok().flatten(), frames.ok().flatten());
            }
        }
        let violations = self.snapshot.borrow().violations.clone();
        let site = &self.current.borrow().site;
        let port = |port: &crate::site::Port| {
            let number = u32::from(port.number);
            let counts = counts.as_ref().and_then(|counts| counts.get(&number));
            v1::Port {
                gateway: self.config.gateway.id.into(),
                number,
                role: match port.role {
                    PortRole::Wan => states::PortRole::Wan,
                    PortRole::Access => states::PortRole::Access,
                }
                .into(),
                mac: port.mac.to_string(),
                leads_to: leads_to(site, port.number),
                link: match links.as_ref().map(|links| links.get(&number)) {
                    None => LinkState::Unknown,
                    Some(None) => LinkState::Missing,
                    Some(Some(true)) => LinkState::Up,
                    Some(Some(false)) => LinkState::Down,
                }
                .into(),
                counts: counts.map(|counts| v1::PortCounts {
                    received_frames: counts.received_frames,
                    received_bytes: counts.received_bytes,
                    receive_errors: counts.receive_errors,
                    sent_frames: counts.sent_frames,
                    sent_bytes: counts.sent_bytes,
                    send_errors: counts.send_errors,
                }),
                violations: violations.get(&port.number).copied().unwrap_or(0),
            }
        };
        site.ports.iter().map(port).collect()
    }
}

fn leads_to(site: &SiteConfig, port: u16) -> Vec<String> {
    let hops = site.next_hops.iter().filter(|(_, hop)| hop.port == port).map(|(name, _)| name.clone());
    let links = site.access_links.iter().filter(|link| link.ports.contains(&port)).map(|link| link.name.clone());
    hops.chain(links).collect()
}
