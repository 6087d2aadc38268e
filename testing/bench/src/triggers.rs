//! An i3 server with a million triggers, beside one with a thousand: in memory, without sockets.

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use dmux_frm::simulation::{key, path};
use dmux_i3::client::Client;
use dmux_i3::server::Server;
use dmux_i3::{Id, Target};
use dmux_overlay::daemon::Router;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

const TRIGGERS_PER_HOST: usize = 1000;
const PACKETS: usize = 100_000;
const PAYLOAD: usize = 1200;
const REPETITIONS: usize = 9;
const NOW: Duration = Duration::ZERO;

pub fn run() -> Result<()> {
    println!("| triggers | memory for each | time for a packet |\n| ---: | ---: | ---: |");
    for count in [1_000, 1_000_000] {
        let (bytes, time) = measure(count)?;
        let memory = if count > TRIGGERS_PER_HOST { format!("{} bytes", bytes / count) } else { String::new() };
        println!("| {count} | {memory} | {} ns |", time.as_nanos());
    }
    Ok(())
}

/// Passes a host's messages to the server, and its answers back, until there are none.
fn exchange(server: &mut Server, host: usize, client: &mut Client) {
    while !client.output.is_empty() {
        client.output.drain(..).for_each(|message| server.receive_from_host(NOW, path(host << 16), &message));
        server.output().0.drain(..).for_each(|(_, answer)| drop(client.receive(NOW, &answer)));
    }
}

fn attach(server: &mut Server, host: usize) -> Client {
    let mut client = Client::new(key(host), 1);
    client.poll(NOW);
    exchange(server, host, &mut client);
    client
}

fn resident_bytes() -> Result<usize> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let kilobytes =
        status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.trim().strip_suffix(" kB")?.parse().ok());
    kilobytes.map(|kilobytes: usize| kilobytes << 10).context("/proc/self/status has no VmRSS")
}

/// The server's memory, and the median time for a packet to a random trigger.
fn measure(count: usize) -> Result<(usize, Duration)> {
    let id = |n: usize| Id::of(&n.to_string());
    let before = resident_bytes()?;
    let mut server = Server::new(Ipv4Addr::LOCALHOST, key(0), u64::MAX, [1; 32]);
    for host in 1..=count / TRIGGERS_PER_HOST {
        let mut client = attach(&mut server, host);
        (0..TRIGGERS_PER_HOST)
            .try_for_each(|n| client.insert(NOW, id((host - 1) * TRIGGERS_PER_HOST + n), Target::Host))?;
        exchange(&mut server, host, &mut client);
    }
    let bytes = resident_bytes()?.saturating_sub(before);
    let mut sender = attach(&mut server, 0);
    let mut random = StdRng::seed_from_u64(1);
    let mut times = Vec::new();
    for _ in 0..REPETITIONS {
        let mut took = Duration::ZERO;
        // In batches, so that the packets are in the cache, as they are after a system call.
        for _ in 0..PACKETS / 32 {
            (0..32).try_for_each(|_| sender.send(NOW, &[id(random.random_range(0..count))], &[0; PAYLOAD]))?;
            let began = Instant::now();
            sender.output.iter().for_each(|message| server.receive_from_host(NOW, path(0), message));
            server.output().0.clear();
            took += began.elapsed();
            sender.output.clear();
        }
        times.push(took / PACKETS as u32);
    }
    let status = server.status();
    ensure!(status.triggers == count && status.to_hosts == (REPETITIONS * PACKETS) as u64, "{status:?}");
    times.sort_unstable();
    Ok((bytes, times[REPETITIONS / 2]))
}
