//! `dmux i3` on a gateway. `held_labs` runs the manual's commands.

mod beside_tcp;

#[expect(dead_code, reason = "its main")]
#[path = "../../../protocols/i3/examples/private_triggers.rs"]
mod private_triggers;

use std::fs;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::{Command, Output, Stdio};

use dmux_wire::{ProtocolId, ProviderId};
use rustix::process::{Pid, Signal, kill_process};

use crate::support::namespace::{Host, inside};
use crate::support::{DMUX, Gateway, PATIENCE, Process, host_address, refused, succeed, wait};

/// Two hosts and a server at one gateway.
struct Network {
    server: Process,
    laptop: Host,
    desk: Host,
    _machine: Host,
    gateway: Gateway,
}

impl Network {
    fn start() -> Self {
        let ([laptop, desk, machine], gateway) = Gateway::start_with_hosts();
        gateway.testbed.issue_provider(ProviderId(9), &[ProtocolId(257)]).unwrap();
        gateway.testbed.issue_router("s1", ProviderId(9), host_address(3)).unwrap();
        let line = format!("exec $DMUX i3 server --address {} --provider 9 --credentials s1", host_address(3));
        let server = Process::spawn(gateway.dir.path(), "server", &shell(&gateway, &machine, &line)).unwrap();
        wait("the server registers", || server.log().contains("registered").then_some(()));
        Self { server, laptop, desk, _machine: machine, gateway }
    }

    /// Starts `dmux i3 listen` on the laptop. Returns it with the last word that it prints: its name or its ticket.
    fn listen(&self, log: &str, options: &str) -> (Process, String) {
        let line = format!("exec $DMUX i3 listen --dir laptop {options}");
        let listener =
            Process::spawn(self.gateway.dir.path(), log, &shell(&self.gateway, &self.laptop, &line)).unwrap();
        let marker = if options.contains("--allow") { "listening as " } else { "dmux i3 connect " };
        let word =
            wait("the listener is ready", || Some(listener.log().split_once(marker)?.1.split_once('\n')?.0.to_owned()));
        (listener, word)
    }

    fn on_desk(&self, line: &str) -> Output {
        shell(&self.gateway, &self.desk, line).output().unwrap()
    }

    fn fails(&self, name: &str, words: &str) {
        let output = self.on_desk(&format!("$DMUX i3 connect --dir desk {name}"));
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(1) && said.contains(words) && output.stdout.is_empty(), "{said}");
    }
}

fn shell(gateway: &Gateway, host: &Host, line: &str) -> Command {
    let mut command = host.command("sh");
    command.args(["-c", line]).env("DMUX", DMUX).current_dir(&gateway.dir);
    command
}

#[test]
#[ignore = "long"]
fn a_ticket_carries_files_in_both_directions_once() {
    inside(|| {
        let mut network = Network::start();
        let dir = network.gateway.dir.path();
        let [up, down] = [3, 5].map(|step| (0..3_000_000_u32).map(|n| ((n * step) >> 8 ^ n) as u8).collect::<Vec<_>>());
        fs::write(dir.join("up"), &up).unwrap();
        fs::write(dir.join("down"), &down).unwrap();
        let (mut listener, ticket) = network.listen("first", "<down >received");
        let (name, _) = ticket.split_once('-').unwrap();
        network.fails(name, "does not admit this host's key");
        network.fails(&format!("{name}-{name}"), "did not issue this ticket");
        let output = network.on_desk(&format!("$DMUX i3 connect --dir desk {ticket} <up"));
        assert!(output.status.success() && output.stdout == down, "{}", String::from_utf8_lossy(&output.stderr));
        assert!(listener.succeeds().unwrap() && fs::read(dir.join("received")).unwrap() == up);
        network.fails(name, "no host listens at this name");

        let (mut listener, ticket) = network.listen("second", "--to 9");
        assert!(ticket.starts_with(name), "the name stays");
        network.fails(&ticket, "cannot connect to the port of its --to");
        network.fails(&ticket, "used already");
        listener.kill();
        network.fails(name, "the listener does not answer");
        network.server.kill();
        network.fails(name, "no i3 server answers");
    });
}

#[test]
fn a_port_outlasts_restarts_of_the_server_and_of_the_listener() {
    inside(|| {
        let mut network = Network::start();
        let echo = network.laptop.run(|| TcpListener::bind("127.0.0.1:7")).unwrap();
        std::thread::spawn(move || {
            for mut stream in echo.incoming().flatten() {
                std::thread::spawn(move || std::io::copy(&mut stream.try_clone()?, &mut stream));
            }
        });
        let desk = String::from_utf8(network.on_desk("$DMUX i3 name --dir desk").stdout).unwrap();
        let options = format!("--to 7 --allow {desk}");
        let (mut listener, name) = network.listen("first", &options);
        let line =
            format!("$DMUX i3 save Laptop {name} --dir desk && exec $DMUX i3 connect laptop --from 7007 --dir desk");
        let _port =
            Process::spawn(network.gateway.dir.path(), "port", &shell(&network.gateway, &network.desk, &line)).unwrap();
        let connect = |desk: &Host| wait("the port is open", || desk.run(|| TcpStream::connect("127.0.0.1:7007")).ok());
        let talk = |stream: &mut TcpStream| {
            stream.set_read_timeout(Some(PATIENCE))?;
            stream.write_all(b"word")?;
            stream.read_exact(&mut [0; 4])
        };
        let mut streams: Vec<_> = (0..20).map(|_| connect(&network.desk)).collect();
        streams.iter_mut().try_for_each(talk).unwrap();
        network.server.restart().unwrap();
        streams.iter_mut().try_for_each(talk).unwrap();

        for log in ["after_a_stop", "after_a_kill"] {
            if log == "after_a_stop" {
                listener.terminate().unwrap()
            } else {
                listener.kill()
            }
            listener.succeeds().unwrap();
            (listener, _) = network.listen(log, &options);
            assert!(talk(&mut streams[0]).is_err());
            streams[0] = connect(&network.desk);
            talk(&mut streams[0]).unwrap();
        }
    });
}

#[test]
fn the_example_meets_at_a_public_trigger_and_goes_on_by_private_ones() {
    inside(|| {
        let network = Network::start();
        let _clients = [("laptop", &network.laptop), ("desk", &network.desk)].map(|(name, host)| {
            let line = "exec $DMUX client --protocol 257 --socket 127.0.0.1:6001 --events";
            Process::spawn(network.gateway.dir.path(), name, &shell(&network.gateway, host, line)).unwrap()
        });
        let run = |line: &str| {
            let arguments: Vec<_> = line.split(' ').map(str::to_owned).collect();
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(private_triggers::run(&arguments)).map_err(|error| error.to_string())
        };
        let send = move || run("send greetings hello");
        assert_eq!(network.desk.run(send), Err("no host receives this topic".into()));
        network.laptop.run(move || drop(std::thread::spawn(move || run("receive greetings"))));
        wait("the receiver answers", || network.desk.run(send).ok());
    });
}

/// ssh ends a login by writing its last message, closing the pipes of its ProxyCommand, and sending SIGHUP.
#[test]
#[ignore = "check"]
fn a_proxy_that_ssh_hangs_up_counts_as_no_failure() {
    inside(|| {
        let network = Network::start();
        let port = network.laptop.run(|| TcpListener::bind("127.0.0.1:22")).unwrap();
        socket2::SockRef::from(&port).set_read_timeout(Some(PATIENCE)).unwrap();
        let (_listener, ticket) = network.listen("listener", "--to 22");
        let mut command = shell(&network.gateway, &network.desk, &format!("exec $DMUX i3 connect --dir desk {ticket}"));
        let mut proxy = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (server, _) = port.accept().unwrap();

        proxy.stdin.take().unwrap().write_all(b"disconnect").unwrap();
        drop(proxy.stdout.take());
        kill_process(Pid::from_child(&proxy), Signal::HUP).unwrap();
        assert_eq!(std::io::read_to_string(server).unwrap(), "disconnect");
        assert!(proxy.wait().unwrap().success());

        let status = wait("the connection is closed", || {
            let status = dmux_lab::run(&mut shell(&network.gateway, &network.laptop, "$DMUX i3 status")).ok()?;
            status.contains("0 open").then_some(status)
        });
        assert!(status.contains("1 in all, 0 failed"), "{status}");
    });
}

#[test]
#[ignore = "check"]
fn a_missing_server_is_not_blamed_on_the_service_address() {
    inside(|| {
        let ([laptop], gateway) = Gateway::start_with_hosts();
        let command = shell(&gateway, &laptop, "exec $DMUX i3 listen --dir laptop");
        // A listener checks once, and waits only a second for the gateway's ICMP error, which a busy machine may delay.
        let mut attempts = 0;
        let warning = wait("a listener reaches the gateway", || {
            attempts += 1;
            let listener = Process::spawn(gateway.dir.path(), &format!("listener{attempts}"), &command).unwrap();
            wait("the listener warns", || listener.log().contains("no i3 server answers").then_some(()));
            Some(listener.log()).filter(|log| log.contains("is reached"))
        });
        assert!(warning.contains("start `dmux i3 server`") && !warning.contains("--service"), "{warning}");
    });
}

#[test]
fn names_and_nicknames_are_checked() {
    let dir = tempfile::tempdir().unwrap();
    let [own, other] = ["own", "other"].map(|name| dir.path().join(name).display().to_string());
    let [name, others] = [&own, &other].map(|dir| succeed(&["i3", "name", "--dir", dir]).trim().to_owned());
    assert_eq!(succeed(&["i3", "name", "--dir", &own]).trim(), name);
    for _ in 0..2 {
        succeed(&["i3", "save", "laptop", &others.to_uppercase(), "--dir", &own]);
    }
    assert_eq!(succeed(&["i3", "save", "--dir", &own]), format!("{others}  laptop\n"));
    refused(&["i3", "save", "laptop", &name, "--dir", &own], &["is the nickname of", "remove"]);
    let far = succeed(&["i3", "name", "--dir", &own, "--service", "192.0.2.1:5"]);
    succeed(&["i3", "save", "far", &far, "--dir", &other]);
    assert_eq!(succeed(&["i3", "save", "--dir", &other]), format!("{name}@192.0.2.1:5  far\n"));
    refused(&["i3", "save", "odd", &format!("{name}@\u{1b}[2J"), "--dir", &other], &["no ticket"]);
    refused(&["i3", "listen", "--to", "7", "--to", "127.0.0.2:7", "--dir", &own], &["each port once"]);
    refused(&["i3", "save", "../key", &name, "--dir", &own], &["no nickname"]);
    refused(&["i3", "save", &name, "laptop", "--dir", &own], &["no nickname", "and then the name"]);
    refused(&["i3", "connect", &name[1..], "--dir", &own], &["26 letters and digits"]);
    refused(&["i3", "listen", "--allow", "../key", "--dir", &own], &["--allow", "no saved nickname"]);
}

#[test]
fn a_full_disk_leaves_no_half_key() {
    let dir = tempfile::tempdir().unwrap();
    let script = "mount -t tmpfs -o size=4k none . && cd \"$PWD\" && head -c 4096 /dev/zero >filler && \
                  ! $0 i3 name --dir . && rm filler && $0 i3 name --dir .";
    let mut command = Command::new("unshare");
    let output =
        command.args(["--map-root-user", "--mount", "sh", "-c", script, DMUX]).current_dir(&dir).output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && said.contains("No space left"), "{said}");
}
