//! The gateways' side: a switch and a controller that announces the anycast prefix to the router of its system.

use std::time::{Duration, Instant};

use toml::{Table, Value};

use super::network::wan;
use super::topology::{as_number, gateway, router, site_as};
use crate::lab::operator::{Operator, until};
use crate::lab::setup::{Lab, site_config};
use crate::lab::steps::LOAD_PATIENCE;
use crate::lab::topology::Gateway;

/// Port of the switch to the system's router.
const WAN_PORT: u16 = 1;

/// Name of the process of a site's switch.
pub fn switch(system: u8) -> String {
    format!("switch{system}")
}

/// Starts the sites. Returns the time until their switches had all entries.
pub async fn start(lab: &mut Lab, sites: &[u8]) -> anyhow::Result<Duration> {
    let start = Instant::now();
    for &system in sites {
        let config = controller_config(lab, system);
        lab.configure(system.into(), &config)?;
        lab.start_switch_with(system.into(), &[format!("{WAN_PORT}@{}", wan(system))])?;
        lab.start_controller(system.into())?;
    }
    for Gateway { name, api, .. } in &lab.topology.gateways {
        let operator = Operator::new(*api)?;
        let synced = async || Ok((operator.own_switch().await?.state == "synced").then_some(()));
        until(LOAD_PATIENCE, &format!("the switch of {name} holds its plan"), synced).await?;
    }
    for router in lab.topology.hosts.clone() {
        lab.start_router(router.name)?;
    }
    Ok(start.elapsed())
}

/// All addresses but those of the gateway's own router are reached through the system's router.
fn controller_config(lab: &Lab, system: u8) -> String {
    let site = lab.topology.gateway(system.into());
    let (address, neighbour_as) = (Value::from(router(system).to_string()), i64::from(as_number(system)).into());
    let neighbour = Table::from_iter([("address".to_owned(), address.clone()), ("as".to_owned(), neighbour_as)]);
    site_config(&lab.topology, site)
        .set("gateway.address", gateway(system).to_string())
        .port(WAN_PORT, "wan", site.mac())
        .set("site.next_hops.upstream.port", i64::from(WAN_PORT))
        .set("site.next_hops.upstream.address", address)
        .set("site.next_hops.upstream.mtu", 1500)
        .route("0.0.0.0/0", &["upstream"])
        .set("announce.as", i64::from(site_as(system)))
        .set("announce.neighbours", vec![neighbour])
        .to_string()
}
