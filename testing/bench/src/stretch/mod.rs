//! The length of paths through dmux: figures 10, 11 and 13 of the IPdmux paper, on the joined Rocketfuel maps.
//!
//! ```text
//!   direct        client ──────────────────────────────────────────────────▶ server
//!   own anycast   client ─────────────▶ closest router ─┬──────────────────▶ server     first scheme
//!   dmux          client ─▶ gateway ─▶ chosen router ───┴─▶ server's router ─▶ server   second scheme
//! ```

mod deployment;
mod drawing;

use std::path::Path;

use anyhow::{Context, Result};
use dmux_controller::model::{DEFAULT_MARGIN_MS, Policy};

use self::deployment::{Deployment, Operators};
use self::drawing::{Bar, Figure, Panel};
use crate::rocketfuel::{Random, at, maps};

const PERCENTILES: [f64; 5] = [0.1, 0.25, 0.5, 0.75, 0.9];
const SCHEMES: [&str; 2] = ["first routing scheme", "second routing scheme"];

/// Numbers of gateways. With none, the protocol has its own anycast. 24 of 166 cities are the paper's 100 of 687.
const GATEWAYS: [usize; 5] = [0, 12, 24, 50, 100];
const ROUTERS: [usize; 4] = [12, 24, 50, 100];
/// The paper's deployment in the internet.
const FEW_GATEWAYS: usize = 5;

/// Random deployments for each result, and pairs of client and server in each. The paper has as many pairs.
const DEPLOYMENTS: usize = 50;
const PAIRS: usize = 2_000;

const FOUR: Operators = Operators { count: 4, share_prefix: false, ..Operators::ONE };
const PEERS: Operators = Operators { margin_ms: Some(DEFAULT_MARGIN_MS), ..FOUR };
const VARIANTS: [(&str, Operators); 7] = [
    ("one operator, `closest`", Operators::ONE),
    ("one operator, `closest-router`", Operators { policy: Policy::ClosestRouter, ..Operators::ONE }),
    ("four operators, each alone", FOUR),
    ("four peers, a prefix each", PEERS),
    (
        "the same with `closest-router`, margin 0",
        Operators { margin_ms: Some(0), policy: Policy::ClosestRouter, ..PEERS },
    ),
    ("four peers, one prefix", Operators { share_prefix: true, ..PEERS }),
    ("the same with margin 0", Operators { share_prefix: true, margin_ms: Some(0), ..PEERS }),
];
/// The numbers of gateways and of routers at which the variants are compared.
const COMPARED: [(usize, usize); 3] = [(24, 24), (24, 100), (100, 100)];

/// The percentiles of each routing scheme.
#[derive(Debug, Clone, Copy)]
struct Lengths {
    /// Multiples of the direct path.
    ratios: [[f64; 5]; 2],
    /// Round trips beyond the direct one, in ms.
    added: [[f64; 5]; 2],
}

/// Measures the paths. Equal numbers give equal cities and pairs, whatever the operators are.
fn lengths(rtts: &[Vec<f64>], gateways: usize, routers: usize, operators: Operators, runs: usize) -> Result<Lengths> {
    let mut random = Random(1);
    let mut paths = [Vec::new(), Vec::new()];
    for _ in 0..runs {
        let deployment = Deployment::random(rtts, gateways, routers, &mut random);
        let ways = (gateways > 0).then(|| deployment.ways(operators)).transpose()?;
        let closest: Vec<_> = (0..rtts.len()).map(|city| deployment.closest_router(city)).collect();
        for _ in 0..PAIRS {
            let client = random.below(rtts.len());
            let server = (client + 1 + random.below(rtts.len() - 1)) % rtts.len();
            let (gateway, router) = match ways.as_ref().map(|ways| &ways[client]) {
                Some(way) => (way.gateway, way.routers[random.below(way.routers.len())]),
                None => (client, closest[client]),
            };
            let to_router = rtts[client][gateway] + rtts[gateway][router];
            let last = closest[server];
            paths[0].push((to_router + rtts[router][server], rtts[client][server]));
            paths[1].push((to_router + rtts[router][last] + rtts[last][server], rtts[client][server]));
        }
    }
    let percentiles = |of: fn(&(f64, f64)) -> f64| {
        paths.each_ref().map(|paths| {
            let mut values: Vec<_> = paths.iter().map(of).collect();
            values.sort_by(f64::total_cmp);
            PERCENTILES.map(|share| at(&values, share))
        })
    };
    Ok(Lengths {
        ratios: percentiles(|(path, direct)| path / direct.max(1.0)),
        added: percentiles(|(path, direct)| (path - direct) / 1e3),
    })
}

fn label(gateways: usize) -> String {
    if gateways == 0 { "own".into() } else { gateways.to_string() }
}

/// Prints a table with a row for each name. Each cell has the median and the 90th percentile of both schemes.
fn print_table(corner: &str, columns: &[String], rows: &[(String, Vec<[[f64; 5]; 2]>)], digits: usize) {
    println!("\n| {corner} | {} |\n| --- |{}", columns.join(" | "), " ---: |".repeat(columns.len()));
    for (name, cells) in rows {
        let scheme = |[_, _, median, _, most]: [f64; 5]| format!("{median:.digits$} / {most:.digits$}");
        let cells: Vec<_> = cells.iter().map(|cell| cell.map(scheme).join("; ")).collect();
        println!("| {name} | {} |", cells.join(" | "));
    }
}

/// Measures by the numbers of gateways and routers, prints the table, and returns a panel for each scheme.
fn by_numbers(
    rtts: &[Vec<f64>],
    gateways: &[usize],
    figure: fn(Lengths) -> [[f64; 5]; 2],
    digits: usize,
) -> Result<Vec<Panel>> {
    let mut rows = Vec::new();
    for &count in gateways {
        let cell = |routers: &usize| lengths(rtts, count, *routers, Operators::ONE, DEPLOYMENTS).map(figure);
        rows.push((label(count), ROUTERS.iter().map(cell).collect::<Result<Vec<_>>>()?));
    }
    let columns = ROUTERS.map(|routers| format!("{routers} routers"));
    print_table("gateways", &columns, &rows, digits);
    let panel = |(scheme, title): (usize, &str)| {
        let bars = |column: usize| {
            let bar = |(label, cells): &(String, Vec<[[f64; 5]; 2]>)| Bar {
                label: label.clone(),
                percentiles: cells[column][scheme],
            };
            rows.iter().map(bar).collect()
        };
        let groups = columns.iter().enumerate().map(|(n, name)| (name.clone(), bars(n))).collect();
        Panel { title: title.to_owned(), groups }
    };
    Ok(SCHEMES.into_iter().enumerate().map(panel).collect())
}

/// Prints the tables, and draws stretch.svg and five-gateways.svg into a folder.
pub fn run(folder: &Path, drawings: Option<&Path>) -> Result<()> {
    let (name, rtts) = maps(folder)?.pop().context("there is no map")?;
    println!("Map {name}, {} cities. Median / 90th percentile; first scheme, then second.", rtts.len());
    println!("\nPath length as a multiple of the direct path:");
    let panels = by_numbers(&rtts, &GATEWAYS, |lengths| lengths.ratios, 2)?;
    let ratios = Figure { unit: "path length / direct path", from: 1.0, step: 0.25, panels };
    println!("\nRound trip beyond the direct one, ms:");
    let panels = by_numbers(&rtts, &[0, FEW_GATEWAYS], |lengths| lengths.added, 0)?;
    let added = Figure { unit: "round trip beyond the direct one, ms", from: 0.0, step: 25.0, panels };

    println!("\nPath length as a multiple of the direct path:");
    let mut rows = Vec::new();
    for (name, operators) in VARIANTS {
        let cell = |&(gateways, routers)| Ok(lengths(&rtts, gateways, routers, operators, DEPLOYMENTS)?.ratios);
        rows.push((name.to_owned(), COMPARED.iter().map(cell).collect::<Result<_>>()?));
    }
    print_table("", &COMPARED.map(|(gateways, routers)| format!("{gateways} gateways, {routers} routers")), &rows, 2);

    let Some(drawings) = drawings else { return Ok(()) };
    for (file, figure) in [("stretch.svg", ratios), ("five-gateways.svg", added)] {
        let path = drawings.join(file);
        std::fs::write(&path, figure.svg()).with_context(|| format!("{} cannot be written", path.display()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line() -> Vec<Vec<f64>> {
        (0..24_i32).map(|a| (0..24_i32).map(|b| 20_000.0 * f64::from((a - b).abs())).collect()).collect()
    }

    #[test]
    fn gateways_and_routers_in_every_city_are_no_detour() {
        let Lengths { ratios, added } = lengths(&line(), 24, 24, Operators::ONE, 1).unwrap();
        assert_eq!((ratios, added), ([[1.0; 5]; 2], [[0.0; 5]; 2]));
    }

    #[test]
    fn peers_under_one_prefix_are_as_good_as_one_operator_and_better_than_each_alone() {
        let most = |operators| lengths(&line(), 24, 8, operators, 2).unwrap().added[0][4];
        let together = most(Operators { share_prefix: true, ..PEERS });
        assert!(together <= most(Operators::ONE) + 40.0, "{together}");
        assert!(together < most(FOUR), "{together}");
    }
}
