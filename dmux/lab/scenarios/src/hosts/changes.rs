//! Unmodified programs after changes of the laptop's network: a narrower line, and IPv6 that comes and goes.
//!
//! ```text
//!   laptop ─── berlin (1460 bytes) ─── … ─── router ─── server
//!     ╎                                                   ╎
//!     ╎╌╌╌╌╌╌╌╌╌╌╌╌ a provider with IPv6 ╌╌╌╌╌╌╌╌╌╌╌╌╌╌╌╌╌╌╌╎
//! ```

use std::fs;
use std::net::{SocketAddr, UdpSocket};
use std::path::Path;
use std::thread;
use std::time::Instant;

use anyhow::ensure;
use dmux_lab::namespace::{self, NetNamespace};
use dmux_lab::network::{End, cable};
use dmux_lab::on_path;
use serde_json::json;

use super::{CLIENTS, EchoConnection, Lab, Machines, Report, SERVER, human, ms};
use crate::machines::{attach, program, skip, text_record};
use crate::operator::until_synced;
use crate::sshd;
use crate::topology::LAPTOP;
use crate::web_server::FILE_SIZE;

/// Path of the QUIC server of ngtcp2, and its port.
const QUIC_SERVER: &str = "/usr/sbin/gtlsserver";
const QUIC_PORT: &str = "4433";
/// The DNS server's answer.
const NAME: &str = "the server";
/// MTU of the narrower line: DS-Lite, and many clouds.
const NARROW: u16 = 1460;
/// Address of the laptop in the provider's network.
const NATIVE: &str = "2001:db8:b::2";

/// Starts the server's DNS, SSH and QUIC. Returns the configuration file for ssh, if its server is installed.
pub(super) fn start_servers(lab: &mut Lab, server: &NetNamespace) -> anyhow::Result<Option<String>> {
    serve_names(server)?;
    let ssh = sshd::start(lab, server, &format!("Host server\nHostName {SERVER}\n"))?;
    if ssh.is_some() {
        fs::write(lab.testbed.path("ssh/file"), vec![b'x'; FILE_SIZE])?;
    }
    start_quic_server(lab, server)?;
    Ok(ssh)
}

/// Runs all steps. `ssh` is the result of [`start_servers`].
pub(super) async fn all(
    lab: &mut Lab,
    report: &mut Report,
    machines: &Machines,
    conversation: &EchoConnection,
    ssh: Option<&str>,
) -> anyhow::Result<()> {
    narrow_line(lab, report, machines, conversation).await?;
    programs(lab, report, machines, ssh).await?;
    native_ipv6(report, machines, conversation).await?;
    programs(lab, report, machines, ssh).await
}

fn serve_names(server: &NetNamespace) -> anyhow::Result<()> {
    let socket = server.run(|| UdpSocket::bind(SocketAddr::from((SERVER, 53))))??;
    thread::spawn(move || {
        let mut question = [0; 512];
        while let Ok((length, from)) = socket.recv_from(&mut question) {
            // The client may have closed its socket.
            let _ = socket.send_to(&text_record(&question[..length], NAME), from);
        }
    });
    Ok(())
}

/// Starts a QUIC server, if one is installed.
fn start_quic_server(lab: &mut Lab, server: &NetNamespace) -> anyhow::Result<()> {
    if !Path::new(QUIC_SERVER).is_file() {
        return Ok(());
    }
    let dir = lab.testbed.dir.join("quic");
    fs::create_dir_all(&dir)?;
    let path = |name: &str| dir.join(name).display().to_string();
    let key = rcgen::KeyPair::generate()?;
    let certificate = rcgen::CertificateParams::new(["server".to_owned()])?.self_signed(&key)?;
    fs::write(path("key"), key.serialize_pem())?;
    fs::write(path("certificate"), certificate.pem())?;
    fs::write(path("file"), vec![b'x'; FILE_SIZE])?;
    let (address, root) = (SERVER.to_string(), dir.display().to_string());
    lab.start_program(
        "quic",
        server,
        &[QUIC_SERVER, "-q", "-d", &root, &address, QUIC_PORT, &path("key"), &path("certificate")],
    )
}

/// Downloads the file by HTTP/3.
async fn quic_download(lab: &Lab, report: &mut Report, machines: &Machines) -> anyhow::Result<()> {
    let into = lab.testbed.dir.join("quic-download");
    fs::create_dir_all(&into)?;
    let (address, option) = (SERVER.to_string(), format!("--download={}", into.display()));
    let line = ["gtlsclient", "-q", "--exit-on-all-streams-close", &option, &address, QUIC_PORT, "https://server/file"];
    if !Path::new(QUIC_SERVER).is_file() {
        skip(report, &line, "gtlsserver");
        return Ok(());
    }
    program(report, &machines.laptop, &line, "").await?;
    if on_path(line[0]).is_some() {
        let length = fs::metadata(into.join("file")).map_or(0, |file| file.len());
        ensure!(length == FILE_SIZE as u64, "QUIC: {length} of {FILE_SIZE} bytes have arrived");
    }
    Ok(())
}

/// Moves the laptop back to berlin. Nothing reports the MTU of its line there.
async fn narrow_line(
    lab: &mut Lab,
    report: &mut Report,
    machines: &Machines,
    conversation: &EchoConnection,
) -> anyhow::Result<()> {
    lab.process("switch1")?.restart()?;
    until_synced(lab.topology.gateway(1)).await?;
    let [berlin, paris] = LAPTOP;
    namespace::ip(&format!("link set {berlin} mtu {NARROW}"))?;
    let began = Instant::now();
    attach(lab, &machines.laptop, lab.topology.host(berlin))?;
    machines.laptop.ip(&format!("address flush dev {paris}"))?;
    let pause = conversation.go_on(began).await?;
    let line = format!(
        "the laptop moved back to berlin, where its line takes {NARROW} bytes only: the connection paused for {}",
        human(pause)
    );
    report.step("narrow_line", true, vec![line], json!({ "mtu": NARROW, "pause_ms": ms(pause) }));
    Ok(())
}

/// Downloads, a DNS question and a remote command on the laptop, through dmux.
async fn programs(lab: &Lab, report: &mut Report, machines: &Machines, ssh: Option<&str>) -> anyhow::Result<()> {
    let laptop = &machines.laptop;
    let (page, server) = (format!("http://[{SERVER}]/file"), format!("@{SERVER}"));
    let download = ["curl", "--silent", "--show-error", "--max-time", "10", "--output", "/dev/null", "--write-out"];
    let download = [&download[..], &["%{size_download} bytes from %{remote_ip}", &page]].concat();
    program(report, laptop, &download, &format!("{FILE_SIZE} bytes")).await?;
    program(report, laptop, &["dig", "+short", "+time=1", &server, "who.example", "TXT"], NAME).await?;

    quic_download(lab, report, machines).await?;

    let dir = lab.testbed.dir.join("ssh");
    let (from, to) = (format!("server:{}", dir.join("file").display()), dir.join("copy").display().to_string());
    let config = ssh.unwrap_or("CONFIG");
    let shell = format!("ssh -F {config}");
    // The remote shell expands the variable: the addresses of both ends.
    let command = ["ssh", "-F", config, "server", "echo $SSH_CONNECTION"];
    let copy = ["rsync", "--verbose", "--ignore-times", "--whole-file", "--rsh", &shell, &from, &to];
    for (line, expected) in [(&command[..], CLIENTS.trim_end_matches(":/48")), (&copy[..], "total size")] {
        if ssh.is_some() {
            program(report, laptop, line, expected).await?;
        } else {
            skip(report, line, "sshd");
        }
    }
    Ok(())
}

/// Connects the laptop to a network with IPv6 for a while. The provider passes its own addresses only (BCP 38).
async fn native_ipv6(report: &mut Report, machines: &Machines, conversation: &EchoConnection) -> anyhow::Result<()> {
    let Machines { laptop, server, .. } = machines;
    let provider = NetNamespace::new()?;
    cable(End::of(laptop, "native"), End::of(&provider, "customer").address("2001:db8:b::1", 64))?;
    cable(
        End::of(&provider, "internet").address("2001:db8:c::1", 64),
        End::of(server, "provider").address("2001:db8:c::2", 64),
    )?;
    provider.run(|| fs::write("/proc/sys/net/ipv6/conf/all/forwarding", "1"))??;
    provider.ip(&format!("-6 rule add from {CLIENTS} blackhole"))?;
    server.ip("-6 route add 2001:db8:b::/64 via 2001:db8:c::1")?;
    provider.ip(&format!("-6 route add {SERVER} via 2001:db8:c::2"))?;

    let began = Instant::now();
    laptop.ip(&format!("address add {NATIVE}/64 dev native nodad"))?;
    laptop.ip("-6 route add default via 2001:db8:b::1 metric 1024")?;
    let pause = conversation.go_on(began).await?;
    let line = format!("the laptop's network has got IPv6 of its own: the connection paused for {}", human(pause));
    report.step("native_ipv6", true, vec![line], json!({ "pause_ms": ms(pause) }));
    let page = format!("http://[{SERVER}]/");
    program(report, laptop, &["curl", "--silent", "--show-error", "--max-time", "10", &page], NATIVE).await?;

    let began = Instant::now();
    laptop.ip("link set native down")?;
    let pause = conversation.go_on(began).await?;
    let line = format!("it has lost it again: the connection paused for {}", human(pause));
    report.step("native_ipv6_lost", true, vec![line], json!({ "pause_ms": ms(pause) }));
    Ok(())
}
