//! Programs see the same through i3 as on a direct TCP connection.

use std::io::ErrorKind;
use std::net::Shutdown;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

/// Port 7007 of the desk, forwarded to the second port of a listener that starts later.
struct Forward {
    server: TcpListener,
    dialler: Process,
    listener: Process,
    network: Network,
}

impl Forward {
    fn start() -> Self {
        let network = Network::start();
        let name = |options| String::from_utf8(network.on_desk(&format!("$DMUX i3 name {options}")).stdout).unwrap();
        let line = format!("exec $DMUX i3 connect --from 7007 --port 7 --dir desk {}", name("--dir laptop"));
        let dialler =
            Process::spawn(network.gateway.dir.path(), "dialler", &shell(&network.gateway, &network.desk, &line))
                .unwrap();
        wait("the port is open", || dialler.log().contains("listening at").then_some(()));
        let (listener, _) = network.listen("listener", &format!("--to 9 --to 7 --allow {}", name("--dir desk")));
        let server = network.laptop.run(|| TcpListener::bind("127.0.0.1:7")).unwrap();
        socket2::SockRef::from(&server).set_read_timeout(Some(PATIENCE)).unwrap();
        Self { server, dialler, listener, network }
    }

    fn pair(&self, is_direct: bool) -> [TcpStream; 2] {
        let (host, port) = if is_direct { (&self.network.laptop, 7) } else { (&self.network.desk, 7007) };
        let ends =
            [host.run(move || TcpStream::connect(("127.0.0.1", port))).unwrap(), self.server.accept().unwrap().0];
        for end in &ends {
            end.set_read_timeout(Some(PATIENCE)).unwrap();
            end.set_nodelay(true).unwrap();
        }
        ends
    }
}

fn rest(mut end: &TcpStream) -> (Vec<u8>, Option<ErrorKind>) {
    let mut bytes = Vec::new();
    let error = end.read_to_end(&mut bytes).err();
    (bytes, error.map(|error| error.kind()))
}

/// Plays the steps of a seed. Returns what both programs have read, with the kind of each end.
fn play(seed: u64, mut ends: [TcpStream; 2]) -> Vec<(Vec<u8>, Option<ErrorKind>)> {
    let mut random = StdRng::seed_from_u64(seed);
    ends.rotate_left(random.random_range(0..2));
    let (mut unread, mut is_shut) = ([0; 2], [false; 2]);
    let mut seen = Vec::new();
    for _ in 0..random.random_range(0..10) {
        let own = random.random_range(0..2);
        match random.random_range(0..8) {
            0..4 if !is_shut[own] => {
                let bytes: Vec<u8> = (0..random.random_range(1..3000)).map(|_| random.random()).collect();
                ends[own].write_all(&bytes).unwrap();
                unread[1 - own] += bytes.len();
            }
            4 if !is_shut[own] => {
                ends[own].shutdown(Shutdown::Write).unwrap();
                is_shut[own] = true;
            }
            5 => std::thread::sleep(Duration::from_millis(random.random_range(0..30))),
            _ if is_shut[1 - own] => {
                seen.push(rest(&ends[own]));
                unread[own] = 0;
            }
            _ => {
                let mut bytes = vec![0; std::mem::take(&mut unread[own])];
                ends[own].read_exact(&mut bytes).unwrap();
                seen.push((bytes, None));
            }
        }
    }

    // The kernel closes the socket of a killed program, with a reset if data has arrived that it has not read.
    let [killed, mut survivor] = ends;
    if unread[0] > 0 {
        killed.peek(&mut [0]).unwrap();
    }
    socket2::SockRef::from(&killed).set_linger(random.random_bool(0.3).then_some(Duration::ZERO)).unwrap();
    drop(killed);
    seen.push(rest(&survivor));
    wait("writes fail", || survivor.write_all(b"more").err());
    seen
}

#[test]
#[ignore = "long"]
fn writes_pauses_half_closes_resets_and_kills_have_the_same_results() {
    inside(|| {
        let forward = Forward::start();
        let mut resets = 0;
        for seed in 0..150 {
            let [direct, forwarded] = [true, false].map(|is_direct| play(seed, forward.pair(is_direct)));
            let summary = [&direct, &forwarded].map(|seen| seen.last().map(|(bytes, end)| (bytes.len(), *end)));
            assert!(direct == forwarded, "seed {seed}: {summary:?}");
            resets += direct.iter().filter(|(_, end)| end.is_some()).count();
        }
        assert!((30..120).contains(&resets), "{resets}");
    });
}

#[test]
#[ignore = "long"]
fn all_promised_connections_pass_beside_paused_ones_and_a_second_listener() {
    inside(|| {
        let mut forward = Forward::start();
        (0..25).for_each(|_| drop(forward.pair(false)));
        let mut pairs: Vec<_> = (0..256).map(|_| forward.pair(false)).collect();
        let network = &forward.network;
        assert_eq!(
            rest(&network.desk.run(|| TcpStream::connect("127.0.0.1:7007")).unwrap()).1,
            Some(ErrorKind::ConnectionReset)
        );
        assert!(forward.dialler.log().contains("at most 256"));
        for [_, server] in &mut pairs[1..7] {
            server.set_write_timeout(Some(Duration::from_millis(500))).unwrap();
            std::io::copy(&mut std::io::repeat(0), server).unwrap_err();
        }

        let (mut second, ticket) = network.listen("second", "</dev/null");
        assert!(
            network.on_desk(&format!("$DMUX i3 connect --dir desk {ticket}")).status.success()
                && second.succeeds().unwrap()
        );
        let copy = network.on_desk("cp -r laptop copy && timeout 20 $DMUX i3 listen --dir copy");
        assert!(String::from_utf8_lossy(&copy.stderr).contains("has this key"), "{copy:?}");
        network.fails("--port 8 $($DMUX i3 name --dir laptop)", "no --to with this port");
        let status = dmux_lab::run(&mut shell(&network.gateway, &network.laptop, "$DMUX i3 status")).unwrap();
        assert!(status.contains("256 open") && status.contains("a server answers"), "{status}");

        let [client, server] = &mut pairs[0];
        server.write_all(b"part").unwrap();
        client.read_exact(&mut [0; 4]).unwrap();
        forward.listener.kill();
        forward.dialler.terminate().unwrap();
        assert_eq!([rest(client).1, rest(server).1], [Some(ErrorKind::ConnectionReset); 2]);
    });
}

#[test]
#[ignore = "check"]
fn only_a_transfer_that_was_written_whole_succeeds() {
    inside(|| {
        let network = Network::start();
        for (log, output, sender, status) in [
            ("short", "/dev/full", "echo hello |", 1),
            ("long", "/dev/full", "head -c 9000000 /dev/zero |", 1),
            (
                "stopped",
                "part",
                "(echo hello; until test -s part; do sleep 0.1; done; kill $(cat pid); sleep 1) |",
                143,
            ),
        ] {
            let (mut listener, ticket) = network.listen(log, &format!("</dev/null >{output}"));
            let sent =
                network.on_desk(&format!("{sender} sh -c 'echo $$ >pid; exec $DMUX i3 connect --dir desk {ticket}'"));
            assert_eq!((sent.status.code(), listener.succeeds().unwrap()), (Some(status), false), "{sent:?}");
        }
    });
}
