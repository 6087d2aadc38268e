//! Memory, descriptors, disk and delays during a soak.

use std::collections::BTreeMap;
use std::fs::{read_dir, read_to_string};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use dmux_lab::cloud::Cloud;

use super::faults::RESTARTED;
use super::network::MACHINES;
use super::traffic::Service;

/// A run is shown as the medians of this many parts.
const PARTS: usize = 6;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Measure {
    Memory,
    Descriptors,
    Disk,
    Delay,
}

impl Measure {
    fn label(self) -> &'static str {
        match self {
            Self::Memory => "memory, kB",
            Self::Descriptors => "descriptors",
            Self::Disk => "disk, kB",
            Self::Delay => "delay, µs",
        }
    }

    /// The increase that is no growth yet. Delays have none, because they depend on the machine's other work.
    fn slack(self) -> Option<u64> {
        match self {
            Self::Memory | Self::Disk => Some(1024),
            Self::Descriptors => Some(2),
            Self::Delay => None,
        }
    }
}

#[derive(Default)]
pub struct History(BTreeMap<(Measure, String), Vec<u64>>);

impl History {
    pub fn sample(&mut self, cloud: &mut Cloud, services: &[Service]) -> Result<()> {
        cloud.processes.check()?;
        let names: Vec<_> = cloud.processes.states().map(|(name, _)| name.to_owned()).collect();
        for name in names.iter().filter(|name| !RESTARTED.contains(&name.as_str())) {
            self.process(name, cloud.processes.get(name)?.pid())?;
        }

        for (name, _) in MACHINES {
            // A file that is renamed meanwhile makes `du` fail, but it still prints the sum.
            let sum = Command::new("du").arg("-sk").arg(cloud.dir.join(name)).output()?.stdout;
            self.add(Measure::Disk, name, first_number(&String::from_utf8_lossy(&sum))?);
        }

        for service in services {
            service.take_delays().into_iter().for_each(|delay| self.add_delay(service.name, delay));
        }
        let began = Instant::now();
        cloud.dmux("berlin", "status").output()?;
        self.add_delay("dmux status", began.elapsed());
        Ok(())
    }

    /// Samples a process and its children. A child that was started again gets a new row.
    fn process(&mut self, name: &str, pid: u32) -> Result<()> {
        let status = read_to_string(format!("/proc/{pid}/status"))?;
        let (_, memory) = status.split_once("RssAnon:").with_context(|| format!("{name} has ended"))?;
        self.add(Measure::Memory, name, first_number(memory)?);
        self.add(Measure::Descriptors, name, read_dir(format!("/proc/{pid}/fd"))?.count() as u64);

        let children = Command::new("ps").args(["-o", "pid=,args=", "--ppid", &pid.to_string()]).output()?.stdout;
        for child in String::from_utf8_lossy(&children).lines() {
            if let [pid, _, command, ..] = child.split_whitespace().collect::<Vec<_>>()[..] {
                self.process(&format!("{name}: {command} {pid}"), pid.parse()?)?;
            }
        }
        Ok(())
    }

    fn add(&mut self, measure: Measure, name: &str, value: u64) {
        self.0.entry((measure, name.to_owned())).or_default().push(value);
    }

    fn add_delay(&mut self, name: &str, delay: Duration) {
        self.add(Measure::Delay, name, delay.as_micros() as u64);
    }

    pub fn table(&self) -> String {
        let rows = self.0.iter().map(|((measure, name), values)| {
            let medians = medians(values).map(|median| median.to_string());
            format!("| {} | {name} | {} |\n", measure.label(), medians.join(", "))
        });
        format!("| measured | of | medians of {PARTS} parts |\n| --- | --- | --- |\n{}", rows.collect::<String>())
    }

    /// The rows that grow: their last median is above the highest of the first half, plus a tenth and the slack.
    pub fn growing(&self) -> impl Iterator<Item = String> {
        self.0.iter().filter_map(|((measure, name), values)| {
            let medians = medians(values);
            let early = medians[..PARTS / 2].iter().max()?;
            let grows = medians[PARTS - 1] > early + early / 10 + measure.slack()?;
            grows.then(|| format!("{name} grows: {} {medians:?}", measure.label()))
        })
    }
}

fn medians(values: &[u64]) -> [u64; PARTS] {
    std::array::from_fn(|n| {
        let mut part = values[n * values.len() / PARTS..((n + 1) * values.len()).div_ceil(PARTS)].to_vec();
        part.sort_unstable();
        part[part.len() / 2]
    })
}

fn first_number(text: &str) -> Result<u64> {
    Ok(text.split_whitespace().next().unwrap_or_default().parse()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leak_is_growth_but_a_warm_up_or_a_peak_is_not() {
        let mut history = History::default();
        for round in 0..240 {
            history.add(Measure::Descriptors, "leak", 20 + round / 10);
            history.add(Measure::Descriptors, "warm-up", 20 + round.min(60));
            history.add(Measure::Descriptors, "peak", if round > 235 { 90 } else { 20 });
        }
        history.add(Measure::Descriptors, "late", 20);

        assert_eq!(Vec::from_iter(history.growing()), ["leak grows: descriptors [22, 26, 30, 34, 38, 42]"]);
    }
}
