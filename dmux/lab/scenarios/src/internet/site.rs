//! The gateways' side: a switch and a controller that announces the anycast prefix to the router of its system.

use std::time::{Duration, Instant};

use dmux_lab::Gateway;
use toml::Table;

use super::network::wan;
use super::topology::{as_number, gateway, router, site_as};
use crate::operator::until_synced;
use crate::setup::Lab;

/// Port of the switch to the system's router.
const WAN_PORT: u16 = 1;

/// Name of the process of a site's switch.
pub fn switch(system: u8) -> String {
    format!("switch{system}")
}

/// Starts the sites. Returns the time until their switches had all entries.
pub(crate) async fn start(lab: &mut Lab) -> anyhow::Result<Duration> {
    let start = Instant::now();
    for site in &mut lab.topology.gateways {
        add_upstream(site, u8::try_from(site.id)?);
    }
    lab.start_gateways()?;
    for site in &lab.topology.gateways {
        until_synced(site).await?;
    }
    for router in lab.topology.hosts.clone() {
        lab.start_router(router.name)?;
    }
    Ok(start.elapsed())
}

/// All addresses but those of the gateway's own router are reached through the system's router.
fn add_upstream(site: &mut Gateway, system: u8) {
    let mac = site.mac;
    site.switch.add_port(WAN_PORT, &wan(system));
    site.configure(|config| {
        config.port(WAN_PORT, "wan", mac).resolved_next_hop(WAN_PORT, "upstream", router(system), &["0.0.0.0/0"])
    });
    let mut neighbour = Table::new();
    neighbour.insert("address".into(), router(system).to_string().into());
    neighbour.insert("as".into(), as_number(system).into());
    site.set("gateway.address", gateway(system).to_string());
    site.set("announce.as", site_as(system));
    site.set("announce.neighbours", vec![neighbour]);
}
