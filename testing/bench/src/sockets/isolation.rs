//! Figure 3a: two metalinks and a legacy flow of one host share its link.

use std::fmt::Write;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use super::Hosts;
use super::flow::{Calls, Flow};
use crate::table::{Better, Cell, Row};

/// Rate of the link, Mbit/s.
const LINK: f64 = 100.0;
/// Protocol number and rate of a metalink, Mbit/s.
type Metalink = (u16, f64);
/// Name, metalink and colour of each flow. Flow `n` starts with interval `n`.
const FLOWS: [(&str, Option<Metalink>, &str); 3] = [
    ("metalink of 15 Mbit/s", Some((253, 15.0)), "#1b6ca8"),
    ("metalink of 30 Mbit/s", Some((254, 30.0)), "#c0392b"),
    ("legacy", None, "#7f8c8d"),
];
const INTERVALS: usize = 5;
const INTERVALS_OF_A_FLOW: usize = 3;
/// Samples in an interval. Those of its first fifth are excluded from its mean, because rates are still changing.
const SAMPLES: usize = 20;
/// Maximum deviation from a rate, %.
const LIMIT: f64 = 1.0;

/// Seconds since the start, and the received bits of each flow.
type Sample = (f64, [u64; 3]);

pub fn measure(interval: Duration, svg: Option<&Path>) -> Result<Vec<Row>> {
    let metalinks: Vec<_> = FLOWS.iter().filter_map(|flow| flow.1).map(|(p, rate)| (p, (rate * 1e6) as u64)).collect();
    let hosts = Hosts::start(&metalinks, (LINK * 1e6) as u64)?;
    let (began, mut flows, mut samples) = (Instant::now(), Vec::new(), Vec::new());
    for step in 0..=INTERVALS * SAMPLES {
        thread::sleep((interval * step as u32 / SAMPLES as u32).saturating_sub(began.elapsed()));
        samples.push((
            began.elapsed().as_secs_f64(),
            std::array::from_fn(|n| flows.get(n).map_or(0, Flow::received_bits)),
        ));
        if step % SAMPLES == 0 {
            let now = step / SAMPLES;
            if let Some((_, metalink, _)) = FLOWS.get(now) {
                flows.push(Flow::start(hosts.pair(metalink.map(|(protocol, _)| protocol))?, Calls::Single)?);
            }
            now.checked_sub(INTERVALS_OF_A_FLOW).and_then(|n| flows.get(n)).inspect(|flow| flow.stop_sending());
        }
    }
    flows.into_iter().try_for_each(Flow::stop)?;
    if let Some(path) = svg {
        std::fs::write(path, draw(&samples)).with_context(|| format!("{} cannot be written", path.display()))?;
    }
    let rows = (0..FLOWS.len()).flat_map(|n| {
        let means = || {
            intervals_of(n).map(|at| (at, rate(&samples[at * SAMPLES + SAMPLES / 5], &samples[(at + 1) * SAMPLES], n)))
        };
        let off = means().map(|(at, mean)| (mean / expected(n, at) - 1.0).abs() * 100.0).fold(0.0, f64::max);
        let (name, metalink, _) = FLOWS[n];
        let rates = Cell::samples(means().map(|(_, mean)| mean).collect());
        let of = if metalink.is_some() { "its rate" } else { "what is left" };
        [
            Row::alone(format!("isolation: {name}, by interval"), "Mbit/s", Better::Higher, rates),
            Row::limited(
                format!("isolation: {name}, worst interval"),
                &format!("% off {of}"),
                Cell::samples(vec![off]),
                LIMIT,
            ),
        ]
    });
    Ok(rows.collect())
}

fn intervals_of(flow: usize) -> std::ops::Range<usize> {
    flow..flow + INTERVALS_OF_A_FLOW
}

/// The rate that a flow should have in an interval, Mbit/s.
fn expected(flow: usize, interval: usize) -> f64 {
    let rate = |n: usize| FLOWS[n].1.map(|(_, rate)| rate);
    let metalinks: f64 = (0..FLOWS.len()).filter(|&n| intervals_of(n).contains(&interval)).filter_map(rate).sum();
    rate(flow).unwrap_or(LINK - metalinks)
}

/// Mean rate of a flow between two samples, Mbit/s.
fn rate(from: &Sample, to: &Sample, flow: usize) -> f64 {
    (to.1[flow] - from.1[flow]) as f64 / (to.0 - from.0) / 1e6
}

fn draw(samples: &[Sample]) -> String {
    let seconds = samples.last().map_or(1.0, |sample| sample.0);
    let (x, y) = (|time: f64| 48.0 + time / seconds * 624.0, |rate: f64| 312.0 - rate / 110.0 * 264.0);
    let mut svg = String::from(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 720 360\" font-family=\"sans-serif\" font-size=\"12\">\n\
         <rect width=\"720\" height=\"360\" fill=\"white\"/>\n<text x=\"18\" y=\"24\">Mbit/s at the receiver</text>\n\
         <text x=\"360\" y=\"350\" text-anchor=\"middle\">seconds</text>\n",
    );
    for rate in [0.0, 15.0, 30.0, 55.0, 70.0, LINK] {
        let (line, text) = (y(rate), y(rate) + 4.0);
        let _ = writeln!(
            svg,
            "<path d=\"M48 {line:.1}H672\" stroke=\"#ddd\"/><text x=\"42\" y=\"{text:.1}\" text-anchor=\"end\">{rate}</text>"
        );
    }
    for (time, _) in samples.iter().step_by(SAMPLES) {
        let _ = writeln!(svg, "<text x=\"{:.1}\" y=\"330\" text-anchor=\"middle\">{time:.0}</text>", x(*time));
    }
    for (n, (name, _, colour)) in FLOWS.into_iter().enumerate() {
        let point =
            |pair: &[Sample]| format!("{:.1},{:.1}", x(pair[0].0.midpoint(pair[1].0)), y(rate(&pair[0], &pair[1], n)));
        let points: Vec<_> = samples.windows(2).map(point).collect();
        let _ = writeln!(
            svg,
            "<polyline fill=\"none\" stroke=\"{colour}\" stroke-width=\"1.5\" points=\"{}\"/>\n\
             <text x=\"{}\" y=\"40\" fill=\"{colour}\">{name}</text>",
            points.join(" "),
            48 + 150 * n
        );
    }
    svg + "</svg>\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_legacy_flow_should_get_what_the_running_metalinks_leave() {
        assert_eq!(intervals_of(2).map(|interval| expected(2, interval)).collect::<Vec<_>>(), [55.0, 70.0, 100.0]);
        assert_eq!(expected(1, 2), 30.0);
    }
}
