//! Metrics of this gateway's access links, for `metrics.rs`.
//!
//! An access link is a LAN whose hosts, the endpoints, lease rates from its capacity. One such rate is a metalink, and
//! its lease is long-term or short-term. A long-term claim that does not fit waits, and short-term leases yield to it.
//! A violation is an endpoint's exceeding of a rate.

use std::collections::BTreeMap;

use dmux_metrics::Text;
use dmux_wire::GatewayId;

use crate::internal::model::{LeaseKind, LinkKey, LinkUse, Model};
use crate::internal::plan::SiteConfig;

/// Metrics of the site's access links. Capacities and promises are shown for links that are configured in the cluster.
/// `violations` are by port. Prometheus recommends bytes as the unit; these rates are in bit/s as everywhere in dmux,
/// because promises are exact to the bit.
pub(super) fn access_links(
    text: &mut Text,
    own: GatewayId,
    site: &SiteConfig,
    model: &Model,
    violations: &BTreeMap<u16, u64>,
) {
    let mut links = Vec::new();
    for lan in &site.access_links {
        let key = LinkKey { gateway: own, name: lan.name.clone() };
        if let Some(link) = model.access_link(&key) {
            links.push(LinkFigures { name: &lan.name, capacity: link.capacity, promises: model.link_use(&key) });
        }
    }

    per_link(text, &links, "capacity_bits_per_second", "Assignable capacity.", |link| link.capacity);

    let help = "Rate that is promised to metalinks, by the kind of their leases.";
    let mut promised = text.family("dmux_access_link_promised_bits_per_second", help);
    for LinkFigures { name, promises, .. } in &links {
        promised.sample(&[("link", name), ("lease", &LeaseKind::Long)], promises.long);
        promised.sample(&[("link", name), ("lease", &LeaseKind::Short)], promises.short);
    }

    let help = "Rate of short-term leases that are not renewed, because long-term claims wait.";
    per_link(text, &links, "yielding_bits_per_second", help, |link| link.promises.yielding);
    let help = "Rate of long-term claims that wait for capacity.";
    per_link(text, &links, "waiting_bits_per_second", help, |link| link.promises.waiting);
    per_link(text, &links, "metalinks", "Metalinks.", |link| link.promises.metalinks as u64);

    let help = "Rate violations of endpoints: at most one a second for each metalink and control MLI.";
    let mut violated = text.family("dmux_access_link_violations_total", help);
    for link in &site.access_links {
        let times = link.ports.iter().filter_map(|port| violations.get(port));
        violated.sample(&[("link", &link.name)], times.sum::<u64>());
    }
}

/// An access link that both the site's file and the cluster have.
struct LinkFigures<'a> {
    name: &'a str,
    capacity: u64,
    promises: LinkUse,
}

/// Writes the metric `dmux_access_link_SUFFIX`, with one sample for each link.
fn per_link(
    text: &mut Text,
    links: &[LinkFigures<'_>],
    suffix: &str,
    help: &str,
    value_of: fn(&LinkFigures<'_>) -> u64,
) {
    let name = format!("dmux_access_link_{suffix}");
    let mut family = text.family(&name, help);
    for link in links {
        family.sample(&[("link", &link.name)], value_of(link));
    }
}
