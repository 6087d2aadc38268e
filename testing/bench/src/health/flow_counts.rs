//! The cost of counting flows with 16 flow addresses, and whether it causes false alarms on a busy machine.

use std::io::Read;
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};

use super::{CLIENT, Client, GROUP, SERVERS, Site};
use crate::process::cpu_time;
use crate::table::{Better, Cell, Row};

pub(super) const FLOW_ADDRESSES: &str = "192.0.2.16/28";
/// Connections of the client. Their flows stay for four minutes.
const FLOWS: usize = 10_000;
/// The controller's interval between two counts.
const COUNT_EVERY: Duration = Duration::from_secs(10);
const SPINNING_THREADS: usize = 10;

impl Site {
    pub(super) fn count_flows(&mut self, quick: bool) -> Result<Vec<Row>> {
        let counts = if quick { 1 } else { 3 };
        let row = |what: &str, unit, samples| {
            Row::alone(format!("16 flow addresses: {what}"), unit, Better::Lower, Cell::samples(samples))
        };
        Client::start(self.machine(CLIENT), Some(GROUP))?.settle(0, Some(SERVERS[0]))?;
        let few = self.processor_times(counts)?;
        let connect = |_| TcpStream::connect(GROUP)?.read_exact(&mut [0]);
        self.machine(CLIENT).run(move || (0..FLOWS).try_for_each(connect))??;
        let many = self.processor_times(counts)?;
        let moved = self.moved_under_load(2 * counts * COUNT_EVERY)?;
        Ok(vec![
            row("gateway with few flows", "ms/s", few),
            row("gateway after 10,000 connections", "ms/s", many),
            row("false alarms on a busy machine", "", vec![moved as f64]),
        ])
    }

    /// The time of controller and switch together during each of some counts, in ms a second.
    fn processor_times(&mut self, counts: u32) -> Result<Vec<f64>> {
        let pids = [self.processes.get("controller1")?.pid(), self.processes.get("switch1")?.pid()];
        let time = || pids.into_iter().map(cpu_time).sum::<Result<Duration>>();
        let sample = |_| {
            let before = time()?;
            std::thread::sleep(COUNT_EVERY);
            Ok(1e3 * (time()? - before).div_duration_f64(COUNT_EVERY))
        };
        (0..counts).map(sample).collect()
    }

    /// The number of times that a client of a router or of a member changes its host, though nothing fails.
    fn moved_under_load(&self, duration: Duration) -> Result<usize> {
        let clients = [Client::start(self.machine(CLIENT), None)?, Client::start(self.machine(CLIENT), Some(GROUP))?];
        for client in &clients {
            client.settle(0, None)?;
        }
        let is_over = AtomicBool::new(false);
        std::thread::scope(|scope| {
            for _ in 0..SPINNING_THREADS {
                scope.spawn(|| {
                    while !is_over.load(Ordering::Relaxed) {
                        std::hint::black_box(());
                    }
                });
            }
            std::thread::sleep(duration);
            is_over.store(true, Ordering::Relaxed);
        });
        let moves = |client: &Client| {
            let answers = client.answers.lock();
            ensure!(answers.last().is_some_and(|(at, _)| at.elapsed() < COUNT_EVERY / 2), "a client gets no answers");
            Ok(answers.windows(2).filter(|pair| pair[0].1 != pair[1].1).count())
        };
        clients.iter().map(moves).sum()
    }
}
