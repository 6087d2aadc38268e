//! Multicast: the state of many groups in many domains, in simulated time, and the rate at which a router copies packets.

mod copies;

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use dmux_frm::DropReason;
use dmux_frm::identity::Identity;
use dmux_frm::igmp::Change;
use dmux_frm::membership::MAX_ENTRIES;
use dmux_frm::router::Status;
use dmux_frm::scope::Scope;
use dmux_frm::simulation::{DELAY, Simulation, key};
use dmux_lab::namespace::{self, Privileges};
use dmux_overlay::daemon::Router;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

const DOMAINS: usize = 100;
/// Links of each new domain, to domains that are drawn by their degree (Barabási and Albert).
const LINKS_PER_DOMAIN: usize = 2;
/// Length of the payload of a packet, which sets its datagrams apart from those with updates.
const PAYLOAD: usize = 1300;
/// Bytes of the IPv4 and UDP headers around it.
const HEADERS: usize = 28;

pub fn run(pipeline: &Path, quick: bool) -> Result<()> {
    namespace::enter(Privileges::highest())?;
    println!(
        "| groups | member domains | routing state of a router, median / largest | copies between domains | of those: to a \
         domain without members | off the tree | header, mean / largest | packets from the source, mean / largest |"
    );
    println!("| ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: |");
    for groups in if quick { [100, 1000] } else { [10_000, 100_000] } {
        println!("{}", simulate(groups)?);
    }
    copies::run(pipeline, quick)
}

fn links(random: &mut StdRng) -> Vec<(usize, usize)> {
    let mut links = vec![(0, 1)];
    for domain in 2..DOMAINS {
        let mut others = BTreeSet::new();
        while others.len() < LINKS_PER_DOMAIN {
            let ends: [usize; 2] = links[random.random_range(0..links.len())].into();
            others.insert(ends[random.random_range(0..2)]);
        }
        links.extend(others.into_iter().map(|other| (other, domain)));
    }
    links
}

/// The table's row for this number of groups. Each gets one packet, from a random domain.
fn simulate(groups: u32) -> Result<String> {
    let mut random = StdRng::seed_from_u64(1);
    let mut network = Simulation::new(DOMAINS, &links(&mut random), 1);
    let group = |n| Ipv4Addr::from_bits(Ipv4Addr::new(225, 0, 0, 0).to_bits() + n);
    let mut joins = vec![Vec::new(); DOMAINS];
    for n in 0..groups {
        // Sizes follow Zipf's law: one group in k has members in k domains or more.
        let size = DOMAINS.min((1.0 / random.random::<f64>()) as usize);
        rand::seq::index::sample(&mut random, DOMAINS, size)
            .into_iter()
            .for_each(|domain| joins[domain].push(group(n)));
    }
    let hosts = joins.iter().map(|groups| groups.len().div_ceil(MAX_ENTRIES)).max().unwrap_or(0);
    let identities: Vec<_> = (0..=hosts).map(|n| Identity::new(key(n))).collect();
    let senders: Vec<_> =
        (0..DOMAINS).map(|domain| network.add_host(domain, &identities[0], Scope::default())).collect();
    for (domain, groups) in joins.iter().enumerate() {
        for (groups, identity) in groups.chunks(MAX_ENTRIES).zip(&identities[1..]) {
            let host = network.add_host(domain, identity, Scope::default());
            groups.iter().for_each(|group| network.listen(host, *group, Change::Exclude, &[]));
        }
    }
    network.run(Duration::from_secs(15));

    let statuses = |network: &Simulation| -> Vec<Status> {
        network.routers.iter().flatten().map(|router| router.status()).collect()
    };
    let mut states: Vec<_> = statuses(&network).iter().map(|status| status.route_bytes).collect();
    states.sort_unstable();
    network.backbone_lengths = Some(Vec::new());
    let mut received = 0;
    let mut from_source = Vec::new();
    for n in 0..groups {
        let domain = random.random_range(0..DOMAINS);
        from_source.push(network.send_at_once(senders[domain], group(n), &[0; PAYLOAD]));
        if n % 100 == 99 {
            network.run(DELAY);
            received += network.hosts.iter_mut().map(|host| host.received.drain(..).count()).sum::<usize>();
        }
    }
    network.run(Duration::from_secs(1));
    received += network.hosts.iter().map(|host| host.received.len()).sum::<usize>();
    let members: usize = joins.iter().map(Vec::len).sum();
    ensure!(received == members, "{members} members have received {received} packets");

    let lengths = network.backbone_lengths.take().unwrap_or_default();
    let headers: Vec<_> = lengths.into_iter().filter_map(|length| length.checked_sub(PAYLOAD + HEADERS)).collect();
    let share = |reason| {
        let count: u64 = statuses(&network).iter().filter_map(|status| status.dropped.get(&reason)).sum();
        format!("{count} ({:.2} %)", 100.0 * count as f64 / headers.len() as f64)
    };
    let spread = |all: &[usize]| {
        format!("{:.1} / {}", all.iter().sum::<usize>() as f64 / all.len() as f64, all.iter().max().unwrap_or(&0))
    };
    let [median, largest] = [DOMAINS / 2, DOMAINS - 1].map(|rank| states[rank] / 1000);
    Ok(format!(
        "| {groups} | {members} | {median} / {largest} kB | {} | {} | {} | {} bytes | {} |",
        headers.len(),
        share(DropReason::NoMembers),
        share(DropReason::OffTree),
        spread(&headers),
        spread(&from_source),
    ))
}

#[cfg(test)]
mod tests {
    #[test]
    fn each_member_of_the_simulation_gets_its_packet_once() {
        assert!(super::simulate(200).unwrap().starts_with("| 200 |"));
    }
}
