//! `dmux lab cloud`: docs/guide/start.md on cloud VMs and in homes.
//!
//! ```text
//!   berlin ── 1:1 NAT ─┐            ┌─ NAT ── server
//!   paris ─── 1:1 NAT ─┼─ Internet ─┼─ NAT ── laptop
//!   oslo ──── 1:1 NAT ─┘            └─ NAT ── stranger
//! ```

use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, TcpStream, UdpSocket};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context;
use dmux_cli::set_up::site_cmd::API_PORT;
use dmux_lab::cloud::{Cloud, Place};
use dmux_lab::wait::until_async;
use dmux_lab::{Process, run};
use serde_json::json;

use crate::flow::{LATE, ROUND};
use crate::machines::{address, program};
use crate::operator::PATIENCE;
use crate::outside::ControllerApi;
use crate::report::{Report, human, ms};
use crate::web_server::{EchoConnection, FILE_SIZE, HTTP, SERVER, serve};

const SITES: [&str; 3] = ["berlin", "paris", "oslo"];
const LIFETIME: Duration = Duration::from_mins(1);

pub fn network(dir: &Path) -> anyhow::Result<Cloud> {
    dmux_lab::on_path("nft").context("this lab needs nft for its NATs: install nftables")?;
    let mut cloud = Cloud::new(dir, &std::env::current_exe()?)?;
    for (names, place) in [(SITES, Place::Rented), (["server", "laptop", "stranger"], Place::Home)] {
        names.iter().try_for_each(|name| cloud.add(name, place).map(drop))?;
    }
    serve(SERVER.into())?;
    cloud.on("server").run(|| serve(Ipv4Addr::UNSPECIFIED.into()))??;
    Ok(cloud)
}

/// The controllers' APIs, each on the loopback interface of its VM.
pub(crate) fn controllers(cloud: &Cloud) -> Vec<ControllerApi> {
    let address = (Ipv4Addr::LOCALHOST, API_PORT).into();
    SITES.iter().map(|name| ControllerApi { address, namespace: Some(cloud.on(name).namespace()) }).collect()
}

/// Builds the network and checks it. The demonstration then kills a gateway, and lets certificates expire.
pub(crate) async fn all(cloud: &mut Cloud, report: &mut Report, demonstrates: bool) -> anyhow::Result<()> {
    report.say("dmux lab: three cloud VMs with one address each, and a server and a laptop behind home routers\n");
    let berlin = cloud.machines["berlin"].public;
    let mut up = format!("up --address {berlin} --ipv6");
    if demonstrates {
        up += &format!(" --certificate-lifetime {}s", LIFETIME.as_secs());
    }
    let success = start(cloud, "berlin", &up).await?;
    report.step("up", true, vec![format!("berlin$ dmux {up}"), success], json!({}));

    // A laptop that misses berlin at first takes another gateway, which can die without the router.
    if demonstrates {
        cloud.on("laptop").ip(&format!("route add unreachable {berlin}"))?;
    }
    for (name, kind) in
        [("paris", "gateway"), ("oslo", "gateway"), ("server", "member --group 80/tcp"), ("laptop", "client")]
    {
        let token = run(&mut cloud.dmux("berlin", &format!("invite {kind}")))?;
        let success = start(cloud, name, &format!("join {token}")).await?;
        let lines = vec![format!("berlin$ dmux invite {kind}"), format!("{name}$ dmux join {token:.20}…"), success];
        report.step("join", true, lines, json!({ "machine": name }));
    }
    let expiry = Instant::now() + LIFETIME;
    if demonstrates {
        let stranger = cloud.dmux("stranger", &format!("client --service {berlin}"));
        cloud.processes.add(Process::spawn(&cloud.dir, "stranger", &stranger)?);
    }

    until_async(PATIENCE, "the laptop has IPv6", async || Ok(Some(get(cloud, SERVER.into(), "/")?))).await?;
    program(report, cloud.on("laptop"), &["curl", "-sS", "-m", "10", &format!("http://[{SERVER}]/")], "hello").await?;
    if !demonstrates {
        return pages(cloud, report).await;
    }

    cloud.on("laptop").ip(&format!("route delete unreachable {berlin}"))?;
    pages(cloud, report).await?;
    let dead = killed_gateway(cloud, report).await?;
    renewal(cloud, report, expiry).await?;

    start(cloud, dead, "up").await?;
    until_async(PATIENCE, "all is well", async || Ok(Some(run(&mut cloud.dmux(dead, "status"))?))).await?;
    report.step(
        "returned",
        true,
        vec![format!("{dead} has returned with expired certificates, and all is well")],
        json!({}),
    );
    refusals(cloud, report).await
}

async fn start(cloud: &mut Cloud, name: &str, line: &str) -> anyhow::Result<String> {
    cloud.start(name, line)?;
    until_async(PATIENCE, &format!("{name} is connected"), async || Ok(cloud.success(name)?)).await
}

/// The body of a page, as the laptop gets it.
fn get(cloud: &Cloud, server: IpAddr, path: &str) -> io::Result<String> {
    let mut stream = cloud.on("laptop").run(move || TcpStream::connect_timeout(&(server, HTTP).into(), LATE))??;
    stream.set_read_timeout(Some(LATE))?;
    stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    Ok(answer.lines().last().unwrap_or_default().to_owned())
}

async fn pages(cloud: &Cloud, report: &mut Report) -> anyhow::Result<()> {
    let laptop = cloud.machines["laptop"].public;
    let mut lines =
        vec![format!("the server at home answers at each gateway's address, and sees the laptop's, {laptop}:")];
    let mut is_right = get(cloud, SERVER.into(), "/file")?.len() == FILE_SIZE;
    for site in SITES.map(|name| cloud.machines[name].public.into()) {
        // The server may still be joining, and has SNAT until its first direct request has passed.
        let direct = async || {
            let page = get(cloud, site, "/")?;
            anyhow::ensure!(page == format!("hello, {laptop}"), "{site} answers {page:?}");
            Ok(Some(page))
        };
        let page = until_async(PATIENCE, "the server sees the laptop", direct).await?;
        is_right &= get(cloud, site, "/file")?.len() == FILE_SIZE;
        lines.push(format!("http://{site}/: {page}"));
    }
    report.step("pages", is_right, lines, json!({}));
    Ok(())
}

/// Returns the gateway's name.
async fn killed_gateway(cloud: &mut Cloud, report: &mut Report) -> anyhow::Result<&'static str> {
    let connection = EchoConnection::begin(cloud.on("laptop"))?;
    connection.go_on(Instant::now()).await?;
    let log = cloud.processes.get("laptop")?.log();
    let dead = std::cmp::max_by_key("paris", "oslo", |name| log.rfind(&format!("uses gateway {name}")));

    let began = Instant::now();
    cloud.processes.get(dead)?.kill();
    let pause = connection.go_on(began).await?;
    let line =
        format!("{dead}, the laptop's gateway, was killed (kill -9): a TCP connection paused for {}", human(pause));
    report.step("killed_gateway", true, vec![line], json!({ "pause_ms": ms(pause) }));
    Ok(dead)
}

/// Sends datagrams through the router, and requests to the server, until all first certificates have expired.
async fn renewal(cloud: &Cloud, report: &mut Report, expiry: Instant) -> anyhow::Result<()> {
    report.say("            waiting until the first certificates have expired");
    let ends = [cloud.on("laptop").run(|| UdpSocket::bind("[::]:0"))??, UdpSocket::bind((SERVER, 0))?];
    ends.iter().try_for_each(|end| end.set_read_timeout(Some(LATE)))?;
    let round = || {
        let [laptop, far] = &ends;
        laptop.send_to(b"word", far.local_addr()?)?;
        far.send_to(b"word", far.recv_from(&mut [0; 4])?.1)?;
        laptop.recv(&mut [0; 4])?;
        get(cloud, cloud.machines["berlin"].public.into(), "/")
    };

    let mut sent = 0;
    let mut lost = 0;
    while Instant::now() < expiry + LATE {
        sent += 1;
        lost += usize::from(round().is_err());
        tokio::time::sleep(ROUND).await;
    }
    let line = format!(
        "the certificates of one minute have renewed themselves: {lost} of {sent} datagrams and pages were lost"
    );
    report.step("renewal", sent > 0 && lost == 0, vec![line], json!({ "sent": sent, "lost": lost }));
    Ok(())
}

async fn refusals(cloud: &mut Cloud, report: &mut Report) -> anyhow::Result<()> {
    cloud.processes.check()?;
    let line = "a stranger's `dmux client` has asked berlin all the time, and has no IPv6 address".to_owned();
    report.step("stranger", address(cloud.on("stranger"))?.is_none(), vec![line], json!({}));

    get(cloud, SERVER.into(), "/").context("the laptop before its revocation")?;
    let mut lines = Vec::new();
    for line in ["get machines", "revoke --machine laptop"] {
        lines.push(format!("berlin$ dmux {line}"));
        lines.extend(run(&mut cloud.dmux("berlin", line))?.lines().map(str::to_owned));
    }
    let began = Instant::now();
    let is_cut_off = async || {
        // The time before the request, which fails only at its timeout.
        let asked_after = began.elapsed();
        Ok(get(cloud, SERVER.into(), "/").is_err().then_some(asked_after))
    };
    let took = until_async(PATIENCE, "the laptop is cut off", is_cut_off).await?;
    lines.push(format!("after {}, the laptop gets nothing", human(took)));
    report.step("revoked", get(cloud, SERVER.into(), "/").is_err(), lines, json!({ "ms": ms(took) }));
    Ok(())
}
