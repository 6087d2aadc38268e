//! A phone with only IPv6, behind a line of 1280 bytes. The servers and paris have no IPv6.
//!
//! ```text
//!   phone ── provider ─┬─ berlin ─┬─ paris ─── server2
//!                      └─ oslo ───┘
//! ```

use std::fs;
use std::io::{Read, Write};
use std::net::Ipv6Addr;
use std::sync::Arc;

use anyhow::Context;
use dmux_lab::namespace::NetNamespace;
use dmux_lab::network::{End, cable};
use dmux_lab::on_path;
use dmux_lab::wait::until_async;
use serde_json::json;

use super::GroupConnection;
use crate::machines::{program_on, skip};
use crate::operator::PATIENCE;
use crate::report::Report;
use crate::setup::Lab;
use crate::topology::SERVERS;

const PREFIX: &str = "2001:db8::/48";
const GROUP: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 0x20);
/// A group without an IPv4 address.
pub(super) const QUIC: &str = "[2001:db8::21]:443/udp";
/// The text of a DNS answer of 3,000 bytes.
pub(super) const LONG_TEXT: usize = 2946;
/// The gateways' port to the provider.
const PORT: u16 = 2;
const FILE_SIZE: usize = 100_000;

pub(super) struct Phone {
    machine: Arc<NetNamespace>,
    provider: Arc<NetNamespace>,
}

fn operate(lab: &Lab, line: &str) -> anyhow::Result<String> {
    let line = format!("{line} --api {}", lab.topology.gateway(1).api);
    Ok(lab.testbed.run(&Vec::from_iter(line.split(' ')))?)
}

impl Phone {
    /// `None` if the kernel has no IPv6.
    pub fn connect(lab: &mut Lab) -> anyhow::Result<Option<Self>> {
        if !fs::exists("/proc/sys/net/ipv6")? {
            return Ok(None);
        }
        let machine = lab.add_machine("phone")?;
        let provider = lab.add_machine("provider")?;
        provider.run(|| fs::write("/proc/sys/net/ipv6/conf/all/forwarding", "1"))??;
        cable(
            End::of(&provider, "radio").address("2001:db8:7::1", 64),
            End::of(&machine, "radio").address("2001:db8:7::2", 64).via("2001:db8:7::1"),
        )?;
        // The phone does not know the limit, so it takes path MTU discovery.
        provider.ip("route add 2001:db8:7::2 dev radio mtu lock 1280")?;

        for gateway in &mut lab.topology.gateways {
            let id = gateway.id;
            let mac = gateway.mac;
            gateway.set("site.ipv6.addresses", vec![format!("2001:db8:{id}::1")]);
            if gateway.name != "paris" {
                let device = format!("provider{id}");
                cable(
                    End::here(&device),
                    End::of(&provider, &gateway.name).address(format!("2001:db8:{id}::fe"), 64).address("fe80::1", 64),
                )?;
                gateway.switch.add_port(PORT, &device);
                gateway.configure(|config| {
                    config.port(PORT, "wan", mac).ipv6_next_hop(PORT, "provider", ("address", "fe80::1".into()), 1500)
                });
            }
        }
        provider.ip(&format!("route add {PREFIX} via 2001:db8:1::1"))?;
        Ok(Some(Self { machine, provider }))
    }

    async fn run(&self, report: &mut Report, line: &str, expected: &str) -> anyhow::Result<()> {
        program_on(report, ("phone", &self.machine), &Vec::from_iter(line.split(' ')), expected).await
    }

    pub(crate) async fn steps(&self, lab: &mut Lab, report: &mut Report, server: &NetNamespace) -> anyhow::Result<()> {
        operate(lab, &format!("prefix create {PREFIX}"))?;
        operate(lab, &format!("group create web --ipv6 {GROUP}"))?;
        let connect = async || Ok(GroupConnection::to(&self.machine, GROUP.into()).ok());
        let mut kept = until_async(PATIENCE, "the phone reaches the group", connect).await?;
        kept.go_on()?;
        kept.stream.write_all(&[0; FILE_SIZE])?;
        kept.stream.read_exact(&mut [0; FILE_SIZE]).context("long segments do not pass the narrow line")?;
        let line =
            format!("the groups also have {GROUP}: a phone with only IPv6 gets {FILE_SIZE} bytes over a line of 1280");
        report.step("ipv6", true, vec![line], json!({}));
        if !lab.demonstrates {
            return Ok(());
        }

        self.run(report, &format!("curl --silent --show-error --max-time 10 http://[{GROUP}]/"), SERVERS[0]).await?;
        self.run(report, &format!("dig +noall +stats +bufsize=4096 +time=1 @{GROUP} long.example TXT"), "rcvd: 3000")
            .await?;
        self.run(report, &format!("traceroute -n -q 1 -N 1 -m 6 -U -p 53 {GROUP}"), &format!("3  {GROUP}")).await?;
        self.http3(lab, report, server).await?;

        operate(lab, "gateway drain berlin")?;
        self.provider.ip(&format!("route replace {PREFIX} via 2001:db8:3::1"))?;
        kept.go_on().context("the phone's connection has ended with the drain")?;
        operate(lab, "gateway undrain berlin")?;
        let line = format!(
            "berlin was drained, and the provider's route changed to oslo: the connection stays at {}",
            kept.server
        );
        report.step("drained", true, vec![line], json!({}));
        Ok(())
    }

    async fn http3(&self, lab: &mut Lab, report: &mut Report, server: &NetNamespace) -> anyhow::Result<()> {
        if let Some(missing) = ["gtlsclient", "gtlsserver"].into_iter().find(|program| on_path(program).is_none()) {
            skip(report, &["HTTP/3"], missing);
            return Ok(());
        }
        let [folder, key, certificate] =
            ["", "/member.key", "/member.crt"].map(|file| lab.testbed.path(SERVERS[0]) + file);
        let [pages, here] = ["pages", ""].map(|name| lab.testbed.path(name));
        fs::create_dir_all(&pages)?;
        fs::write(format!("{pages}/file"), [b'x'; FILE_SIZE])?;
        let address = lab.topology.host(SERVERS[0]).address.to_string();
        lab.start_program(
            "http3",
            server,
            &["gtlsserver", "--quiet", "--htdocs", &pages, &address, "443", &key, &certificate],
        )?;
        operate(lab, &format!("group create {QUIC} --name http3"))?;
        lab.start(
            "http3-member",
            server,
            &["member", "--group", QUIC, "--server", &format!("{address}:443"), "--credentials", &folder],
        )?;
        let has_joined =
            async || Ok(operate(lab, "explain --group http3 --client 2001:db8:7::2")?.contains("paris").then_some(()));
        until_async(PATIENCE, "the HTTP/3 server joins", has_joined).await?;

        let line = [
            "gtlsclient",
            "--quiet",
            "--exit-on-all-streams-close",
            "--download",
            &here,
            "2001:db8::21",
            "443",
            "https://web/file",
        ];
        program_on(report, ("phone", &self.machine), &line, "").await?;
        anyhow::ensure!(
            fs::read(lab.testbed.path("file"))? == [b'x'; FILE_SIZE],
            "the download by HTTP/3 is incomplete"
        );
        Ok(())
    }
}
