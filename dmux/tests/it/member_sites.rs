//! Servers that join a group at several gateways, with direct server return.

use std::io::Write;
use std::net::{Ipv4Addr, TcpListener};

use crate::support::namespace::inside;
use crate::support::{DMUX, Gateway, Process, host_address, refused, succeed, wait};

const WEB: &str = "198.51.100.20:80/tcp";
/// The gateway's own address, and one that no gateway has.
const REGISTRATIONS: &str = "192.0.2.1:51700,192.0.2.77:51700";
/// Prints the maximum segment size of a connection to the group.
const SEGMENT_SIZE: &str = "import socket
print(socket.create_connection(('198.51.100.20', 80), 2).getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG))";

#[test]
fn a_server_joins_at_each_gateway_that_answers() {
    inside(|| {
        let ([client, server], gateway) = Gateway::start_with_hosts();
        let api = gateway.api.address().to_string();
        succeed(&["group", "create", WEB, "--name", "web", "--api", &api]);
        let credentials = gateway.certify_member("member", WEB, 2);
        let address = host_address(2);
        server.run(|| {
            let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, 80)).expect("bound");
            std::thread::spawn(move || {
                listener.incoming().flatten().for_each(|mut client| drop(client.write_all(b"x")))
            });
        });
        let mut command = server.command(DMUX);
        command.args(["member", "--group", WEB, "--server", &format!("{address}:80"), "--credentials", &credentials]);
        command.args(["--direct", "--registration", REGISTRATIONS]);
        let mut member = Process::spawn(gateway.dir.path(), "both", &command).unwrap();
        for line in [
            "203.0.113.2:80 is a member of 198.51.100.20:80/tcp at 192.0.2.1:51700",
            "203.0.113.2:80 is not a member of 198.51.100.20:80/tcp at 192.0.2.77:51700: no gateway answers",
        ] {
            wait(line, || member.log().contains(line).then_some(()));
        }

        // 1,440 bytes fit the tunnel, of which TCP's timestamps take 12. The member joins with translated addresses
        // first.
        wait("segments that fit the tunnel", || {
            let output = client.command("python3").args(["-c", SEGMENT_SIZE]).output().expect("python3 runs");
            (output.stdout == b"1428\n").then_some(())
        });

        let create = ["prefix", "create", "203.0.113.0/29", "--gateways", "1", "--registration", "203.0.113.6"];
        let create = [&create[..], &["--api", &api]].concat();
        let try_out = [&create[..], &["--dry-run"]].concat();
        for arguments in [&create, &try_out] {
            refused(arguments, &["203.0.113.0/29 contains server 203.0.113.2:80 of 198.51.100.20:80/tcp"]);
        }
        member.interrupt().unwrap();
        assert!(member.succeeds().unwrap());
        wait("it has left", || {
            (succeed(&["get", "members", "-o", "json", "--api", &api]).trim() == "[]").then_some(())
        });
        succeed(&try_out);
    });
}
