//! Costs of anycast groups at a scale beyond one machine: the evaluation of "Towards a Global IP Anycast Service" (§4.2
//! and §4.3), with the controller's own [`JoinProxy`] in simulated time, and on measured maps.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::path::Path;

use anyhow::{Context, Result};
use dmux_controller::groups::{Count, JoinProxy, RENDEZVOUS_PROXIES};
use dmux_controller::model::GroupAddress;
use dmux_wire::GatewayId;

use crate::rocketfuel::{Random, at, maps};

const MEMBERS: u32 = 120_000;
const PROXIES: [usize; 3] = [100, 1_000, 10_000];
/// Tolerated error of a member count, percent.
const INACCURACIES: [u32; 4] = [0, 5, 25, 50];
/// Duration: the group grows in the first half and shrinks in the second.
const MINUTES: usize = 200;
/// Gateways per hundred cities of a map.
const DENSITIES: [usize; 3] = [10, 25, 50];
const TRIALS: usize = 20_000;

/// Messages per second from all join proxies to the rendezvous proxies, by minute, while members join and leave at
/// random proxies.
fn messages(proxies: usize, inaccuracy: u32) -> Vec<f64> {
    let group: GroupAddress = GroupAddress {
        address: std::net::SocketAddrV4::new([198, 51, 100, 20].into(), 80),
        transport: dmux_controller::model::Transport::Tcp,
    };
    let to: BTreeSet<GatewayId> = (1..=RENDEZVOUS_PROXIES as u16).map(GatewayId).collect();
    let mut random = Random(1);
    let mut all = vec![(JoinProxy::default(), 0_u32); proxies];
    let mut said = 0_u32;
    let mut tell = |proxy: &mut JoinProxy| {
        for &gateway in &to {
            if proxy.next_report(gateway).is_some() {
                said += 1;
                proxy.report_received(gateway, inaccuracy);
            }
        }
        std::mem::take(&mut said)
    };
    for (proxy, _) in &mut all {
        proxy.set_gateways(&to);
    }
    let mut members = Vec::with_capacity(MEMBERS as usize);
    let each = MEMBERS as usize / (MINUTES / 2);
    let mut by_minute = Vec::with_capacity(MINUTES);
    for minute in 0..MINUTES {
        let mut count = 0;
        for _ in 0..each {
            let joins = minute < MINUTES / 2;
            let at = if joins { random.below(proxies) } else { members.swap_remove(random.below(members.len())) };
            if joins {
                members.push(at);
            }
            let (proxy, here) = &mut all[at];
            *here = if joins { *here + 1 } else { *here - 1 };
            proxy.count(group, Count { members: *here, backups: 0 });
            count += tell(proxy);
        }
        by_minute.push(f64::from(count) / 60.0);
    }
    by_minute
}

/// Path stretch through two gateways, relative to the direct path: p50, p90 and p99 of all pairs.
fn stretch(rtts: &[Vec<f64>], percent: usize) -> [f64; 3] {
    let mut random = Random(1);
    let cities = rtts.len();
    let mut ratios = Vec::with_capacity(TRIALS);
    while ratios.len() < TRIALS {
        let mut gateways = BTreeSet::new();
        while gateways.len() < (cities * percent).div_ceil(100) {
            gateways.insert(random.below(cities));
        }
        let nearest = |city: usize| {
            let gateways = gateways.iter().copied();
            gateways.min_by(|&a, &b| rtts[city][a].total_cmp(&rtts[city][b])).unwrap_or(city)
        };
        for _ in 0..100 {
            let (client, member) = (random.below(cities), random.below(cities));
            if client != member {
                let (ingress, join) = (nearest(client), nearest(member));
                let way = rtts[client][ingress] + rtts[ingress][join] + rtts[join][member];
                ratios.push(way / rtts[client][member].max(1.0));
            }
        }
    }
    ratios.sort_by(f64::total_cmp);
    [0.5, 0.9, 0.99].map(|share| at(&ratios, share))
}

/// Prints both tables, and draws the messages to an SVG file.
pub fn run(folder: Option<&Path>, svg: Option<&Path>) -> Result<()> {
    println!(
        "Messages a second to the {RENDEZVOUS_PROXIES} rendezvous proxies of a group that swells to {MEMBERS} members and shrinks again, {MINUTES} minutes in all:\n"
    );
    let heads: Vec<_> = INACCURACIES.iter().map(|percent| format!(" {percent} % |")).collect();
    println!("| gateways |{}", heads.concat());
    println!("| ---: |{}", " ---: |".repeat(INACCURACIES.len()));
    let mut lines = Vec::new();
    for proxies in PROXIES {
        let series = INACCURACIES.map(|inaccuracy| messages(proxies, inaccuracy));
        let means: Vec<_> =
            series.iter().map(|s| format!(" {:.1} |", s.iter().sum::<f64>() / s.len() as f64)).collect();
        println!("| {proxies} |{}", means.concat());
        lines.push((proxies, series));
    }
    if let Some(path) = svg {
        std::fs::write(path, draw(&lines)).with_context(|| format!("{} cannot be written", path.display()))?;
    }
    if let Some(folder) = folder {
        println!(
            "\nThe way client, gateway, gateway, member, as a multiple of that from client to member (p50 / p90 / p99):\n"
        );
        let heads: Vec<_> = DENSITIES.iter().map(|percent| format!(" gateways in {percent} % of cities |")).collect();
        println!("| map | cities |{}", heads.concat());
        println!("| --- | ---: |{}", " ---: |".repeat(DENSITIES.len()));
        for (name, rtts) in maps(folder)? {
            let cells = DENSITIES.map(|percent| {
                let [median, most, nearly_all] = stretch(&rtts, percent);
                format!(" {median:.2} / {most:.2} / {nearly_all:.2} |")
            });
            println!("| {name} | {} |{}", rtts.len(), cells.concat());
        }
    }
    Ok(())
}

const PANEL: f64 = 300.0;
const HEIGHT: f64 = 300.0;
const MARGIN: f64 = 44.0;
const COLOURS: [&str; 4] = ["#1b6ca8", "#c0392b", "#7f8c8d", "#2e8b57"];
/// Window of the drawn moving average, minutes.
const SMOOTHED: usize = 5;
/// Ticks of the logarithmic scale.
const DECADES: [f64; 5] = [0.01, 0.1, 1.0, 10.0, 100.0];

/// Draws a panel for each number of gateways.
fn draw(lines: &[(usize, [Vec<f64>; INACCURACIES.len()])]) -> String {
    let width = PANEL * lines.len() as f64 + MARGIN;
    let inner = HEIGHT - 2.0 * MARGIN;
    let y = |rate: f64| {
        let [low, .., high] = DECADES;
        HEIGHT - MARGIN - (rate.clamp(low, high) / low).log10() / (high / low).log10() * inner
    };
    let mut out = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {width} {HEIGHT}\" font-family=\"sans-serif\" font-size=\"11\">\n\
         <rect width=\"{width}\" height=\"{HEIGHT}\" fill=\"white\"/>\n\
         <text x=\"6\" y=\"14\">messages a second to the rendezvous proxies; counts may be wrong by</text>\n"
    );
    for (n, (percent, colour)) in INACCURACIES.iter().zip(COLOURS).enumerate() {
        let x = 430 + 48 * n;
        let _ = writeln!(out, "<text x=\"{x}\" y=\"14\" fill=\"{colour}\">{percent} %</text>");
    }
    for (n, (proxies, series)) in lines.iter().enumerate() {
        let left = MARGIN + PANEL * n as f64;
        let x = |minute: usize| left + minute as f64 / MINUTES as f64 * (PANEL - 24.0);
        for rate in DECADES {
            let _ = writeln!(out, "<path d=\"M{left:.1} {0:.1}H{1:.1}\" stroke=\"#ddd\"/>", y(rate), x(MINUTES));
            if n == 0 {
                let (x, y) = (left - 6.0, y(rate) + 4.0);
                let _ = writeln!(out, "<text x=\"{x:.1}\" y=\"{y:.1}\" text-anchor=\"end\">{rate}</text>");
            }
        }
        for minute in [0, MINUTES / 2, MINUTES] {
            let (x, y) = (x(minute), HEIGHT - MARGIN + 16.0);
            let _ = writeln!(out, "<text x=\"{x:.1}\" y=\"{y:.1}\" text-anchor=\"middle\">{minute}</text>");
        }
        let (middle, below) = (x(MINUTES / 2), HEIGHT - 10.0);
        let _ = writeln!(
            out,
            "<text x=\"{middle:.1}\" y=\"{below:.1}\" text-anchor=\"middle\">minutes, {proxies} gateways</text>"
        );
        for (rates, colour) in series.iter().zip(COLOURS) {
            let means = rates.chunks(SMOOTHED).map(|rates| rates.iter().sum::<f64>() / rates.len() as f64);
            let middle = |n: usize| n * SMOOTHED + SMOOTHED / 2;
            let points: Vec<_> =
                means.enumerate().map(|(n, rate)| format!("{:.1},{:.1}", x(middle(n)), y(rate))).collect();
            let _ = writeln!(out, "<polyline fill=\"none\" stroke=\"{colour}\" points=\"{}\"/>", points.join(" "));
        }
    }
    out + "</svg>\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gateways_in_every_city_are_no_detour() {
        let line: Vec<Vec<f64>> =
            (0..20_i32).map(|a| (0..20_i32).map(|b| 5_000.0 * f64::from((a - b).abs())).collect()).collect();
        assert_eq!(stretch(&line, 100), [1.0; 3]);
        let [median, _, most] = stretch(&line, 20);
        assert!(median >= 1.0 && most > 1.0, "{median} {most}");
    }

    #[test]
    fn rough_counts_need_fewer_messages() {
        let sum = |inaccuracy| messages(10, inaccuracy).iter().sum::<f64>() * 60.0;
        // Each join and each leave is sent to all rendezvous proxies.
        assert_eq!(sum(0).round(), f64::from(2 * MEMBERS) * RENDEZVOUS_PROXIES as f64);
        assert!(sum(5) < sum(0) / 50.0 && sum(50) < sum(5) / 4.0, "{} {}", sum(5), sum(50));
    }
}
