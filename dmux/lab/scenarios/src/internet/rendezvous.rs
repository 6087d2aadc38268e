//! `dmux lab i3`: ssh and rsync between two hosts behind NATs, through i3.
//!
//! ```text
//!   laptop: sshd, `dmux i3 listen`                   desk: ssh, rsync, `dmux i3 connect`
//!      │ ╎ later                                        │
//!   berlin ───────────────── paris ─────────────────── oslo
//!     s1                      s2                        s3
//! ```

use std::fs;
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use dmux_host_client::IPV6;
use dmux_i3::server::Status;
use dmux_lab::namespace::NetNamespace;
use dmux_lab::wait::until_async;
use dmux_overlay::mesh::NeighbourState;
use dmux_wire::ProviderId;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::network::Network;
use super::{BERLIN, OSLO, PARIS, SITES, homes, percentile, site};
use crate::operator::LOAD_PATIENCE;
use crate::report::{Report, human, ms};
use crate::setup::Lab;
use crate::{TUN, open_tun, sshd};

const PROVIDER: ProviderId = ProviderId(7);
/// The provider and the system of the IPv6 router, for the comparison.
const IPV6_ROUTER: (ProviderId, u8) = (ProviderId(9), 4);
/// Interval of the words that ssh echoes, and the time for which they must pass after an event.
const WORD_INTERVAL: Duration = Duration::from_millis(5);
const AFTERMATH: Duration = Duration::from_secs(2);
/// The file that rsync copies during the events, at a rate with which it outlasts them.
const FILE_SIZE: usize = 8 << 20;
const RSYNC_RATE: &str = "--bwlimit=500k";
/// Echoes and time of a measurement.
const ECHOES: usize = 200;
const DOWNLOAD_TIME: Duration = Duration::from_secs(2);
/// Measurements of each way, in turns. The best one counts, because the switches compile their program in the first.
const ROUNDS: usize = 3;

/// State shared by the steps.
struct Rendezvous<'a> {
    lab: &'a mut Lab,
    report: &'a mut Report,
    network: &'a Network,
    laptop: Arc<NetNamespace>,
    desk: Arc<NetNamespace>,
    /// The configuration file of ssh.
    config: String,
}

/// The end of the last echo, and the longest time for one since the last event.
type Echoes = watch::Sender<(Instant, Duration)>;

/// Runs the steps after the gateways' start.
pub(super) async fn steps(lab: &mut Lab, report: &mut Report, network: &Network) -> anyhow::Result<()> {
    for system in SITES {
        let name = format!("s{system}");
        let (address, credentials) = homes::certify(lab, network, system, &name, PROVIDER, lab.topology.protocol)?;
        let identity =
            ["--address", &address.to_string(), "--provider", &PROVIDER.to_string(), "--credentials", &credentials];
        lab.start(&name, network.router(system)?, &[&["i3", "server"], &identity[..]].concat())?;
    }
    let laptop = lab.add_machine("laptop")?;
    let desk = lab.add_machine("desk")?;
    homes::connect(lab, network, &laptop, "home", 6, 0)?;
    homes::connect(lab, network, &desk, "office", OSLO, 1)?;
    let mut rendezvous = Rendezvous { lab, report, network, laptop, desk, config: String::new() };
    rendezvous.listening().await?;
    if !rendezvous.lab.demonstrates {
        return Ok(());
    }

    rendezvous.compared().await?;
    rendezvous.events().await
}

impl Rendezvous<'_> {
    fn status(&self, system: u8) -> Option<Status> {
        let output =
            self.lab.testbed.on(self.network.router(system).ok()?).run(&["i3", "status", "-o", "json"]).ok()?;
        serde_json::from_str::<Vec<Status>>(&output).ok()?.pop()
    }

    async fn servers_are_connected(&self) -> anyhow::Result<()> {
        let sessions =
            |status: Status| status.servers.iter().filter(|other| other.state == NeighbourState::Established).count();
        let connected = async || {
            Ok(SITES.iter().all(|system| self.status(*system).map(sessions) == Some(SITES.len() - 1)).then_some(()))
        };
        until_async(LOAD_PATIENCE, "the servers have found each other", connected).await
    }

    /// Starts a program on the desk, with pipes.
    fn spawn(&self, line: &[&str]) -> anyhow::Result<Child> {
        let mut command = Command::from(self.desk.command(line[0]));
        Ok(command.args(&line[1..]).stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn()?)
    }

    fn ssh(&self, host: &str, command: &str) -> anyhow::Result<Child> {
        self.spawn(&["ssh", "-F", &self.config, host, command])
    }

    async fn listening(&mut self) -> anyhow::Result<()> {
        self.servers_are_connected().await?;
        let [laptop, desk] = ["laptop", "desk"].map(|host| self.lab.testbed.path(host));
        let name = |dir: &str| self.lab.testbed.run(&["i3", "name", "--dir", dir]).map(|name| name.trim().to_owned());
        let laptops_name = name(&laptop)?;
        let desks_name = name(&desk)?;
        self.lab.testbed.run(&["i3", "save", "laptop", &laptops_name, "--dir", &desk])?;
        let port = sshd::PORT.to_string();
        self.lab.start(
            "listener",
            &self.laptop,
            &["i3", "listen", "--to", &port, "--allow", &desks_name, "--dir", &laptop],
        )?;
        let hosts = format!(
            "Host laptop\nProxyCommand '{}' i3 connect %h --dir '{desk}'\n",
            std::env::current_exe()?.display()
        );
        self.config = sshd::start(self.lab, &self.laptop, &hosts)?.context("sshd is not installed")?;
        for (process, text) in [("listener", "listening"), ("sshd", "Server listening")] {
            let process = self.lab.process(process)?;
            until_async(LOAD_PATIENCE, text, async || Ok(process.log().contains(text).then_some(()))).await?;
        }
        let began = Instant::now();
        let output = self.ssh("laptop", "echo hello")?.wait_with_output().await?;
        let took = began.elapsed();
        let lines = vec![
            format!("the servers s1, s2 and s3 have found each other; laptop and desk: {}", homes::description()),
            format!("laptop$ dmux i3 listen --to {port} --allow {desks_name}"),
            format!("desk$ dmux i3 save laptop {laptops_name}"),
            format!("desk$ ssh -o ProxyCommand='dmux i3 connect %h' laptop echo hello    # {}", human(took)),
            String::from_utf8_lossy(&output.stdout).trim().to_owned(),
        ];
        self.report.step("ssh", output.stdout == b"hello\n", lines, json!({ "ms": ms(took) }));
        Ok(())
    }

    /// The median time for an echo, and the rate of a download in Mbit/s.
    async fn measure(&self, host: &str) -> anyhow::Result<(Duration, f64)> {
        let mut cat = self.ssh(host, "cat")?;
        let mut times = Vec::new();
        for _ in 0..ECHOES {
            times.push(echo(&mut cat).await?);
        }
        times.sort_unstable();
        let mut download = self.ssh(host, "cat /dev/zero")?;
        let output = download.stdout.as_mut().context("ssh has no output")?;
        let mut buffer = vec![0; 1 << 16];
        output.read_exact(&mut buffer).await?;
        let began = Instant::now();
        let mut bytes = 0;
        while began.elapsed() < DOWNLOAD_TIME {
            bytes += output.read_exact(&mut buffer).await?;
        }
        Ok((percentile(&times, 50), 8.0 * bytes as f64 / began.elapsed().as_secs_f64() / 1e6))
    }

    async fn compared(&mut self) -> anyhow::Result<()> {
        if let Err(error) = open_tun() {
            self.report.skip(
                "compared",
                vec![format!("ssh over IPv6: not tried, as it needs {TUN}: {error}")],
                json!({}),
            );
            return Ok(());
        }
        let (provider, system) = IPV6_ROUTER;
        let (address, credentials) = homes::certify(self.lab, self.network, system, "ipv6", provider, IPV6)?;
        let machine = self.network.router(system)?;
        machine.run(|| fs::write("/proc/sys/net/ipv6/conf/all/forwarding", "1"))??;
        let line = format!(
            "router --protocol {IPV6} --provider {provider} --address {address} --tun v6 --prefix 2001:db8:7::/48"
        );
        self.lab.start("ipv6", machine, &line.split(' ').chain(["--credentials", &credentials]).collect::<Vec<_>>())?;
        let mut address = String::new();
        for (name, machine) in [("desk-ipv6", &self.desk), ("laptop-ipv6", &self.laptop)] {
            self.lab.start(name, machine, &["client"])?;
            let configured = async || crate::machines::address(machine);
            address = until_async(LOAD_PATIENCE, "a host has IPv6", configured).await?.to_string();
        }
        let mut ways = [("i3", "laptop"), ("IPv6", &address)].map(|(way, host)| (way, host, Duration::MAX, 0.0));
        for _ in 0..ROUNDS {
            for (_, host, shortest, fastest) in &mut ways {
                let (round_trip, mbit) = self.measure(host).await?;
                *shortest = round_trip.min(*shortest);
                *fastest = mbit.max(*fastest);
            }
        }

        let mut lines = vec!["ssh through i3, beside ssh over IPv6 by `dmux client`:".to_owned()];
        let mut measured = json!({});
        for (way, _, round_trip, mbit) in ways {
            lines.push(format!("{way}: echo in {}, download at {mbit:.0} Mbit/s", human(round_trip)));
            measured[way] = json!({ "echo_ms": ms(round_trip), "mbit": mbit });
        }
        self.lab.processes.kill(&["ipv6", "desk-ipv6", "laptop-ipv6"])?;
        self.report.step("compared", true, lines, measured);
        Ok(())
    }

    /// Reports the longest pause of the echoes until they have passed for a while after an event.
    async fn paused(&mut self, echoes: &Echoes, step: &'static str, event: &str) -> anyhow::Result<()> {
        let end = Instant::now() + AFTERMATH;
        let passed = async || Ok(Some(*echoes.borrow()).filter(|(last, _)| *last > end));
        let (_, pause) = until_async(LOAD_PATIENCE, "ssh goes on", passed).await?;
        echoes.send_modify(|(_, longest)| *longest = Duration::ZERO);
        self.report.step(
            step,
            true,
            vec![format!("{event}: ssh paused for {}", human(pause))],
            json!({ "pause_ms": ms(pause) }),
        );
        Ok(())
    }

    async fn events(&mut self) -> anyhow::Result<()> {
        let original: Vec<u8> = (0..FILE_SIZE).map(|_| rand::random()).collect();
        fs::write(self.lab.testbed.path("ssh/file"), &original)?;
        let copy = self.lab.testbed.path("copy");
        let mut rsync =
            self.spawn(&["rsync", RSYNC_RATE, "-e", &format!("ssh -F '{}'", self.config), "laptop:file", &copy])?;
        let mut cat = self.ssh("laptop", "cat")?;
        echo(&mut cat).await?;
        let echoes = Echoes::new((Instant::now(), Duration::ZERO));
        let shared = echoes.clone();
        let mut words = JoinSet::new();
        words.spawn(async move {
            while let Ok(took) = echo(&mut cat).await {
                shared.send_modify(|(last, longest)| (*last, *longest) = (Instant::now(), took.max(*longest)));
            }
        });

        homes::connect(self.lab, self.network, &self.laptop, "cafe", PARIS, 2)?;
        self.paused(&echoes, "listener_moved", "the laptop moved from berlin to paris").await?;
        homes::connect(self.lab, self.network, &self.desk, "hotel", 5, 3)?;
        self.paused(&echoes, "dialler_moved", "the desk moved from oslo to berlin").await?;
        self.lab.process("s2")?.kill();
        self.paused(&echoes, "killed_server", "s2 killed, the server with the laptop's private trigger").await?;
        self.lab.process("s2")?.restart()?;
        self.servers_are_connected().await?;
        self.paused(&echoes, "returned_server", "s2 restarted").await?;
        self.lab.process(&site::switch(BERLIN))?.kill();
        self.paused(&echoes, "killed_gateway", "berlin's switch killed, the desk's gateway").await?;
        self.lab.process(&site::switch(BERLIN))?.restart()?;

        let was_running = rsync.try_wait()?.is_none();
        ensure!(rsync.wait().await?.success(), "rsync has failed");
        let when = if was_running { "through all of these events" } else { "through the first events" };
        let line = format!("rsync has copied {} MiB {when}; the copy is compared with its original", FILE_SIZE >> 20);
        self.report.step("rsync", fs::read(copy)? == original, vec![line], json!({ "through_all": was_running }));
        Ok(())
    }
}

/// Sends a word through `ssh … cat`. Returns the time for its echo.
async fn echo(cat: &mut Child) -> anyhow::Result<Duration> {
    tokio::time::sleep(WORD_INTERVAL).await;
    let began = Instant::now();
    cat.stdin.as_mut().context("ssh has no input")?.write_all(b"word").await?;
    cat.stdout.as_mut().context("ssh has no output")?.read_exact(&mut [0; 4]).await.context("ssh has ended")?;
    Ok(began.elapsed())
}
