//! Web servers: short connections to a server at the client's gateway and at another one, and parallel downloads. The
//! server is nginx, the client is `ab` (ApacheBench).

use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use dmux_lab::wait::until;

use super::network::{Network, Server, Via};
use super::{Measured, Plan, Quantity, TURNS, compare, ensure_installed};
use crate::table::Better;

const PROGRAMS: [&str; 2] = ["nginx", "ab"];
const PORT: u16 = 80;
const GROUP_PORT: &str = "80/tcp";
pub(crate) const DOWNLOAD: &str = "/1MB";
const DOWNLOAD_BYTES: usize = 1_000_000;
const PARALLEL_DOWNLOADS: &str = "100";
const CONNECTIONS: &str = "50";
/// `ab` reserves memory for this number of requests, which no run reaches.
const MAX_REQUESTS: &str = "10000000";
pub(crate) const STREAM_PORT: u16 = 5201;
const STREAM_TIME: Duration = Duration::from_secs(1);
/// Bytes of each read and write, as in iperf3.
const STREAM_BLOCK: usize = 128 << 10;
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// Short connections to a server at the client's gateway.
pub(super) fn connections(network: &mut Network, plan: Plan) -> Result<Measured> {
    network.proxy(PORT)?;
    start(network, Server::Near)?;
    let quantities: [Quantity; 4] = [
        ("requests", "1/s", Better::Higher),
        ("refused, reset or failed", "", Better::Lower),
        ("p99", "ms", Better::Lower),
        ("CPU time of the switch", "µs/request", Better::Lower),
    ];
    let paths = [Via::Group, Via::Kernel, Via::Haproxy, Via::Direct];
    Ok(compare(network, "short connections", &paths, plan.repetitions(TURNS), quantities, |network, via| {
        request_repeatedly(network, Server::Near, via, plan.turn_seconds())
    }))
}

/// Short connections to a server at another gateway.
pub(super) fn remote_connections(network: &mut Network, plan: Plan) -> Result<Measured> {
    start(network, Server::Far)?;
    let quantities: [Quantity; 4] = [
        ("requests", "1/s", Better::Higher),
        ("refused, reset or failed", "", Better::Lower),
        ("p99", "ms", Better::Lower),
        ("CPU time of both switches", "µs/request", Better::Lower),
    ];
    let name = "short connections, server at another gateway";
    Ok(compare(
        network,
        name,
        &[Via::Group, Via::Kernel, Via::Forwarders],
        plan.repetitions(TURNS),
        quantities,
        |network, via| request_repeatedly(network, Server::Far, via, plan.turn_seconds()),
    ))
}

/// Parallel downloads from the server of [`connections`].
pub(super) fn downloads(network: &mut Network, plan: Plan) -> Result<Measured> {
    ensure_installed(&PROGRAMS)?;
    let quantities: [Quantity; 3] =
        [("time", "ms", Better::Lower), ("failed", "", Better::Lower), ("CPU time of the switch", "ms", Better::Lower)];
    let (name, paths) =
        ("100 parallel downloads of 1 MB", [Via::Group, Via::Kernel, Via::Haproxy, Via::Forwarders, Via::Direct]);
    Ok(compare(network, name, &paths, plan.repetitions(15), quantities, |network, via| {
        let before = network.switch_time()?;
        let count = PARALLEL_DOWNLOADS;
        let report = benchmark(network, &["-c", count, "-n", count], Server::Near, via, DOWNLOAD)?;
        let switch = (network.switch_time()? - before).as_secs_f64() * 1e3;
        Ok([figure(&report, "Time taken for tests:")? * 1e3, failures(&report)?, switch])
    }))
}

/// Requests in turn on one connection to the server of [`connections`].
pub(super) fn round_trips(network: &mut Network, plan: Plan) -> Result<Measured> {
    ensure_installed(&PROGRAMS)?;
    let paths = [Via::Group, Via::Kernel, Via::Haproxy];
    Ok(compare(
        network,
        "requests in turn",
        &paths,
        plan.repetitions(15),
        [("rate", "1/s", Better::Higher)],
        |network, via| {
            let report = benchmark(network, &["-k", "-c", "1", "-n", "5000"], Server::Near, via, "/")?;
            Ok([figure(&report, "Requests per second:")?])
        },
    ))
}

/// One connection, on which the server sends from memory.
pub(super) fn stream(network: &mut Network, plan: Plan) -> Result<Measured> {
    network.proxy(STREAM_PORT)?;
    let listener = network.machine(Server::Near).run(|| TcpListener::bind(("0.0.0.0", STREAM_PORT)))??;
    send_streams(listener);
    let connect = |network: &Network, via| -> Result<TcpStream> {
        let address = SocketAddr::from((Server::Near.address(via), STREAM_PORT));
        Ok(network.client.run(move || TcpStream::connect_timeout(&address, CONNECT_TIMEOUT))??)
    };
    network.join(Server::Near, &format!("{STREAM_PORT}/tcp"), |network| connect(network, Via::Group).is_ok())?;
    let quantities = [("rate", "Mbit/s", Better::Higher)];
    Ok(compare(
        network,
        "one TCP stream",
        &[Via::Group, Via::Kernel, Via::Haproxy, Via::Forwarders],
        plan.repetitions(TURNS),
        quantities,
        |network, via| Ok([receive_stream(connect(network, via)?)?]),
    ))
}

/// Sends from memory to each connection that has sent a byte. Health checks send none.
pub(crate) fn send_streams(listener: TcpListener) {
    std::thread::spawn(move || {
        for mut connection in listener.incoming().flatten() {
            std::thread::spawn(move || -> std::io::Result<()> {
                connection.read_exact(&mut [0])?;
                let block = vec![1; STREAM_BLOCK];
                loop {
                    connection.write_all(&block)?;
                }
            });
        }
    });
}

/// The rate at which a server of [`send_streams`] sends, in Mbit/s.
pub(crate) fn receive_stream(mut connection: TcpStream) -> Result<f64> {
    connection.set_read_timeout(Some(STREAM_TIME))?;
    connection.write_all(&[0])?;

    let mut block = vec![0; STREAM_BLOCK];
    let mut bytes = 0;
    let began = Instant::now();
    while began.elapsed() < STREAM_TIME {
        bytes += connection.read(&mut block)?;
    }
    Ok(bytes as f64 * 8e-6 / began.elapsed().as_secs_f64())
}

/// Measures what each connection of [`send_stream`] sends, and passes on its rate in Mbit/s.
pub(crate) fn receive_streams(listener: TcpListener) -> mpsc::Receiver<f64> {
    let (rates, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        for mut connection in listener.incoming().flatten() {
            let rates = rates.clone();
            std::thread::spawn(move || -> Result<()> {
                // Health checks send nothing.
                connection.read_exact(&mut [0])?;
                Ok(rates.send(receive_stream(connection)?)?)
            });
        }
    });
    receiver
}

/// Sends from memory until the server ends the connection.
pub(crate) fn send_stream(mut connection: TcpStream) -> Result<()> {
    connection.set_write_timeout(Some(STREAM_TIME))?;
    let block = vec![1; STREAM_BLOCK];
    while connection.write_all(&block).is_ok() {}
    Ok(())
}

fn request_repeatedly(network: &Network, server: Server, via: Via, seconds: u64) -> Result<[f64; 4]> {
    let before = network.switch_time()?;
    // `-t` resets the number of requests.
    let options = ["-c", CONNECTIONS, "-t", &seconds.to_string(), "-n", MAX_REQUESTS];
    let report = benchmark(network, &options, server, via, "/")?;
    let switch = (network.switch_time()? - before).as_secs_f64() * 1e6 / figure(&report, "Complete requests:")?;
    Ok([figure(&report, "Requests per second:")?, failures(&report)?, figure(&report, "99%")?, switch])
}

/// Runs `ab` on the client, and returns its report.
fn benchmark(network: &Network, options: &[&str], server: Server, via: Via, path: &str) -> Result<String> {
    let url = format!("http://{}{path}", server.address(via));
    // -r: continue after a failed connection, which is counted.
    let output = network.client.command("ab").args(["-q", "-r"]).args(options).arg(url).output()?;
    let (report, errors) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    ensure!(output.status.success(), "ab: {}", errors.split_whitespace().collect::<Vec<_>>().join(" "));
    Ok(report.into_owned())
}

/// The first number after a label.
pub(crate) fn figure(report: &str, label: &str) -> Result<f64> {
    let value = report.lines().find_map(|line| line.trim_start().strip_prefix(label)?.split_whitespace().next());
    value.and_then(|value| value.parse().ok()).with_context(|| format!("ab reports no \"{label}\""))
}

pub(crate) fn failures(report: &str) -> Result<f64> {
    // Only present if there are any.
    Ok(figure(report, "Failed requests:")? + figure(report, "Non-2xx responses:").unwrap_or_default())
}

/// Starts nginx on a server, and makes it the member of a group.
fn start(network: &mut Network, server: Server) -> Result<()> {
    ensure_installed(&PROGRAMS)?;
    let arguments = write_site(&network.testbed.dir.join(format!("nginx-{server:?}")))?;
    network.serve(server, "nginx", &arguments.each_ref().map(String::as_str))?;
    network.join(server, GROUP_PORT, |network| accepts(network, server, Via::Group))?;
    // The kernel resolves the addresses of both neighbours with the first connection.
    let is_settled = || (network.check(Via::Kernel).is_err() || accepts(network, server, Via::Kernel)).then_some(());
    until(Duration::from_secs(10), "nginx is reached through nftables", is_settled)?;
    Ok(())
}

/// Writes the pages and the configuration of nginx. Returns its arguments.
pub(crate) fn write_site(dir: &Path) -> Result<[String; 4]> {
    fs::create_dir_all(dir.join("html"))?;
    fs::write(dir.join("html/index.html"), "hello\n")?;
    fs::write(dir.join("html").join(DOWNLOAD.trim_start_matches('/')), vec![b'x'; DOWNLOAD_BYTES])?;

    let dir = dir.to_str().context("the directory's path is not UTF-8")?;
    let file = format!("{dir}/nginx.conf");
    fs::write(&file, configuration(dir))?;
    Ok(["-c".to_owned(), file, "-e".to_owned(), format!("{dir}/error.log")])
}

fn accepts(network: &Network, server: Server, via: Via) -> bool {
    let address = SocketAddr::from((server.address(via), PORT));
    network.client.run(move || TcpStream::connect_timeout(&address, CONNECT_TIMEOUT)).is_ok_and(|result| result.is_ok())
}

/// One process, which ends with this program. Temporary files are in `dir`, because other folders may belong to root.
fn configuration(dir: &str) -> String {
    let temporary: String = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|kind| format!(" {kind}_temp_path {dir}/{kind};\n"))
        .concat();
    format!(
        "user root;\ndaemon off;\nmaster_process off;\npid {dir}/nginx.pid;\n\
         events {{ worker_connections 8192; }}\n\
         http {{\n access_log off;\n{temporary}\
         \x20server {{ listen {PORT} backlog=4096; root {dir}/html; }}\n}}\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    const REPORT: &str = "Complete requests:      42544\n\
                          Failed requests:        3\n\
                          \x20  (Connect: 0, Receive: 3, Length: 0, Exceptions: 0)\n\
                          Non-2xx responses:      2\n\
                          Requests per second:    7089.86 [#/sec] (mean)\n\n\
                          \x20 98%     20\n  99%     24\n 100%     51 (longest request)\n";

    #[test]
    fn figures_of_a_report_are_found_by_their_labels() {
        assert_eq!(figure(REPORT, "Requests per second:").unwrap(), 7089.86);
        assert_eq!(figure(REPORT, "99%").unwrap(), 24.0);
        assert_eq!(failures(REPORT).unwrap(), 5.0);
        assert_eq!(failures("Failed requests:        0\n").unwrap(), 0.0);
        assert!(failures("").is_err());
    }
}
