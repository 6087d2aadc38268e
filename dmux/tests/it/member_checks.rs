//! Health checks of anycast group members, with servers that listen, stop listening and fail.

use std::io::{Read, Write};
use std::net::{SocketAddrV4, TcpListener, TcpStream, UdpSocket};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};

use dmux_tls::{Acceptor, Refusals, TlsIdentity};
use rcgen::{CertificateParams, KeyPair};
use rustix::process::Signal;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_stream::StreamExt;
use tokio_stream::wrappers::TcpListenerStream;

use crate::hosts::talk;
use crate::support::members::{self, GROUP, WEB};
use crate::support::namespace::{Host, inside};
use crate::support::{DMUX, Gateway, PATIENCE, Process, host_address, refused, succeed, wait};

const NAMES: &str = "198.51.100.20:53/udp";
/// Port of the servers.
const PORT: u16 = 8080;

fn server_address(port: u16) -> String {
    format!("{}:{PORT}", host_address(port))
}

/// Starts `dmux member` on a server's host, with a certificate.
pub fn member(gateway: &Gateway, host: &Host, port: u16, group: &str, more: &[&str]) -> Process {
    let folder = format!("server{port}");
    let credentials = gateway.testbed.path(&folder);
    if !Path::new(&credentials).exists() {
        gateway.certify_member(&folder, group, port);
    }

    let mut command = host.command(DMUX);
    command.args(["member", "--group", group, "--server", &server_address(port), "--credentials", &credentials]);
    Process::spawn(gateway.dir.path(), &format!("member{port}"), command.args(more)).unwrap()
}

/// Waits until a member has logged this number of lines, of which the last contains the text.
pub fn wait_for_line(member: &Process, number: usize, text: &str) {
    wait(&format!("line {number}: {text}"), || {
        let log = member.log();
        // Without a line that is not complete yet.
        let last = log.rsplit_once('\n')?.0.lines().nth(number - 1)?;
        assert!(last.contains(text), "{log}");
        Some(())
    });
}

/// A TCP server that sends its host's port number and then echoes.
pub struct Echo(TcpListener);

impl Echo {
    pub fn start(host: &Host, port: u16) -> Self {
        Self(members::serve(host, port, SocketAddrV4::new(host_address(port), PORT)))
    }

    /// Refuses new connections, and goes on with those that it has.
    fn stop_listening(self) {
        rustix::net::shutdown(&self.0, rustix::net::Shutdown::Both).expect("shutdown");
    }
}

/// Connects to the group. Returns the connection and the port number of the server's host.
pub fn connect(host: &Host) -> Option<(TcpStream, u16)> {
    members::connect(host, PATIENCE)
}

#[test]
fn connections_continue_when_their_server_stops_listening() {
    inside(|| {
        let ([here, first, second], gateway) = Gateway::start_with_hosts();
        let api = gateway.api.address().to_string();
        succeed(&["group", "create", WEB, "--name", "web", "--affinity", "no", "--api", &api]);
        let server = Echo::start(&first, 2);
        let _other = Echo::start(&second, 3);
        let members = [(2, &first), (3, &second)].map(|(port, host)| member(&gateway, host, port, WEB, &[]));
        members.iter().for_each(|member| wait_for_line(member, 1, "is a member of"));
        let mut old = wait("a connection to the first server", || connect(&here).filter(|(_, port)| *port == 2)).0;
        talk(&mut old);

        server.stop_listening();
        wait_for_line(&members[0], 2, "gets no new flows of 198.51.100.20:80/tcp and keeps its connections");
        // The switch has the change a moment later.
        wait("new connections go to the second server", || {
            (0..16).all(|_| connect(&here).is_some_and(|(_, port)| port == 3)).then_some(())
        });
        talk(&mut old);

        let _server = Echo::start(&first, 2);
        wait_for_line(&members[0], 3, "is a member of");
        wait("new connections go to the first server again", || connect(&here).filter(|(_, port)| *port == 2));
        talk(&mut old);
        assert_eq!(members[0].log().lines().count(), 3, "one line for each change: {}", members[0].log());
    });
}

#[test]
#[ignore = "check"]
fn a_udp_server_leaves_when_nothing_listens_on_its_port() {
    inside(|| {
        let ([server], gateway) = Gateway::start_with_hosts();
        let api = gateway.api.address().to_string();
        succeed(&["group", "create", NAMES, "--name", "names", "--api", &api]);
        let bind = || server.run(|| UdpSocket::bind((host_address(1), PORT)).expect("bound"));
        let members = || -> usize {
            let members = succeed(&["get", "members", "-o", "json", "--api", &api]);
            serde_json::from_str::<Value>(&members).expect("JSON").as_array().expect("a list").len()
        };
        let member = member(&gateway, &server, 1, NAMES, &[]);
        wait_for_line(&member, 1, &format!("yet, because nothing listens on {}/udp", server_address(1)));
        let socket = bind();
        wait_for_line(&member, 2, "is a member of");
        assert_eq!(members(), 1);
        drop(socket);
        wait_for_line(&member, 3, "has left 198.51.100.20:53/udp");
        wait("the gateway has no member", || (members() == 0).then_some(()));
        let _socket = bind();
        wait_for_line(&member, 4, "is a member of");
    });
}

#[test]
fn an_http_status_or_a_script_decides() {
    inside(|| {
        let ([server], gateway) = Gateway::start_with_hosts();
        succeed(&["group", "create", WEB, "--name", "web", "--api", &gateway.api.address().to_string()]);
        let status = Arc::new(AtomicU16::new(503));
        let current = status.clone();
        server.run(move || {
            let listener = TcpListener::bind((host_address(1), PORT)).expect("bound");
            std::thread::spawn(move || {
                for stream in listener.incoming() {
                    let (mut stream, mut request) = (stream.expect("a connection"), [0; 1000]);
                    let length = stream.read(&mut request).unwrap_or(0);
                    let is_known = request[..length].starts_with(b"GET /up HTTP/1.1\r\nHost: www.example.org\r\n");
                    let status = if is_known { current.load(Ordering::Relaxed) } else { 404 };
                    let _ = write!(stream, "HTTP/1.1 {status} .\r\nContent-Length: 0\r\n\r\n");
                }
            });
        });
        let options = ["--check", "http://www.example.org/up", "--expect", "200", "--fall", "1", "--rise", "1"];
        let mut by_http = member(&gateway, &server, 1, WEB, &options);
        wait_for_line(&by_http, 1, "yet, because it responds to GET /up with status 503");
        status.store(200, Ordering::Relaxed);
        wait_for_line(&by_http, 2, "is a member of");
        status.store(204, Ordering::Relaxed);
        wait_for_line(&by_http, 3, "keeps its connections, because it responds to GET /up with status 204");
        by_http.terminate().unwrap();
        assert!(by_http.succeeds().unwrap());

        let healthy = gateway.dir.path().join("healthy");
        let script = gateway.dir.path().join("check.sh").display().to_string();
        let text =
            format!("#!/bin/sh\n[ \"$1 $2\" = \"{} {PORT}\" ] && test -e {}", host_address(1), healthy.display());
        std::fs::write(&script, text).expect("written");
        let check = format!("script:{script}");
        let arguments = ["member", "--group", WEB, "--server", "203.0.113.1:8080", "--check", &check];
        refused(&arguments, &["is not executable; run chmod +x"]);
        assert!(Command::new("chmod").args(["+x", &script]).status().expect("chmod runs").success());
        std::fs::write(&healthy, "").expect("written");
        let by_script = member(&gateway, &server, 1, WEB, &["--check", &check, "--interval", "100ms"]);
        // Both members have the same log.
        wait_for_line(&by_script, 4, "is a member of");
        std::fs::remove_file(&healthy).expect("removed");
        wait_for_line(&by_script, 5, "check.sh exits with status 1");
    });
}

#[test]
fn a_check_by_https_accepts_any_certificate() {
    inside(|| {
        let ([server], gateway) = Gateway::start_with_hosts();
        succeed(&["group", "create", WEB, "--name", "web", "--api", &gateway.api.address().to_string()]);
        let key = KeyPair::generate().expect("a key");
        let certificate = CertificateParams::new(["www.example.org".to_owned()]).and_then(|p| p.self_signed(&key));
        let identity = TlsIdentity {
            cert_pem: certificate.expect("a certificate").pem().into(),
            key_pem: key.serialize_pem().into(),
            client_ca_pem: None,
        };
        let listener = server.run(|| TcpListener::bind((host_address(1), PORT)).expect("bound"));
        listener.set_nonblocking(true).expect("not blocking");
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
            runtime.block_on(async {
                let listener = tokio::net::TcpListener::from_std(listener).expect("a listener");
                let acceptor = Acceptor::new("test", &identity, Refusals::default()).expect("a usable certificate");
                let streams = acceptor.connections(TcpListenerStream::new(listener), |_| None);
                let mut streams = std::pin::pin!(streams);
                while let Some(Ok(mut stream)) = streams.next().await {
                    let _ = stream.read(&mut [0; 1000]).await;
                    let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").await;
                    let _ = stream.shutdown().await;
                }
            });
        });
        let member = member(&gateway, &server, 1, WEB, &["--check", "https:/up"]);
        wait_for_line(&member, 1, "is a member of");
    });
}

#[test]
fn a_check_that_cannot_work_is_refused_at_the_start() {
    let member = |check: &[&str], words: &[&str]| {
        let arguments = ["member", "--group", WEB, "--server", "203.0.113.1:8080"];
        refused(&[&arguments[..], check].concat(), words);
    };
    member(&["--check", "http:up"], &["--check", "does not begin with \"/\"", "http:/up"]);
    member(&["--check", "ping"], &["give tcp, http:/PATH"]);
    member(&["--check", "script:/nonexistent/check"], &["/nonexistent/check cannot be read", "No such file"]);
    member(&["--check", "https:/", "--expect", "OK"], &["--expect \"OK\"", "200-299,401"]);
}

/// A slow download from nginx, which finishes its responses after `nginx -s quit`.
#[test]
#[ignore = "needs nginx"]
fn nginx_finishes_its_downloads_when_it_quits() {
    const LENGTH: usize = 2_000_000;
    inside(|| {
        let ([here, first, second], gateway) = Gateway::start_with_hosts();
        succeed(&["group", "create", WEB, "--name", "web", "--api", &gateway.api.address().to_string()]);
        let dir = gateway.dir.path().display();
        std::fs::write(gateway.dir.path().join("file"), vec![b'x'; LENGTH]).expect("written");
        let config = format!(
            "daemon off; pid {dir}/nginx.pid; error_log stderr; user root; events {{}} http {{ access_log off;
             client_body_temp_path {dir}/t1; proxy_temp_path {dir}/t2; fastcgi_temp_path {dir}/t3;
             uwsgi_temp_path {dir}/t4; scgi_temp_path {dir}/t5;
             server {{ listen {}; root {dir}; limit_rate 400k; }} }}",
            server_address(2)
        );
        let file = gateway.dir.path().join("nginx.conf");
        std::fs::write(&file, config).expect("written");
        let mut command = first.command("nginx");
        let mut nginx = Process::spawn(gateway.dir.path(), "nginx", command.arg("-c").arg(&file)).unwrap();
        let leaving = member(&gateway, &first, 2, WEB, &[]);
        wait_for_line(&leaving, 1, "is a member of");
        let mut download = here.run(|| {
            let mut stream = wait("the switch has the member", || TcpStream::connect(GROUP).ok());
            stream.set_read_timeout(Some(PATIENCE)).expect("a timeout");
            stream.write_all(b"GET /file HTTP/1.0\r\n\r\n").expect("sent");
            stream.read_exact(&mut [0; 1000]).expect("the beginning");
            stream
        });
        let _other = Echo::start(&second, 3);
        let staying = member(&gateway, &second, 3, WEB, &[]);
        wait_for_line(&staying, 1, "is a member of");
        nginx.signal(Signal::QUIT).unwrap();
        wait_for_line(&leaving, 2, "keeps its connections, because nothing listens on");
        let mut rest = Vec::new();
        download.read_to_end(&mut rest).expect("the rest");
        assert!(rest.len() > LENGTH - 1000, "only {} bytes", rest.len());
        assert!(nginx.succeeds().unwrap());
    });
}
