//! `dmux client --encrypt`: packets between a client and its router are encrypted.

use std::net::TcpStream;
use std::time::Duration;

use crate::hosts::{connect, router, serve, talk};
use crate::support::namespace::inside;
use crate::support::{DMUX, Gateway, Process, host_address, succeed, wait};

#[test]
fn a_client_that_requires_encryption_accepts_certified_routers_only() {
    inside(|| {
        let ([here, there], gateway) = Gateway::start_with_hosts();
        let credentials = gateway.certify("r", 7, host_address(2));
        let mut first = router(&gateway, &there, 2, &credentials);
        let server = serve(&there);
        let path = |name: &str| gateway.dir.path().join(name).display().to_string();
        let client = |name: &str, authority: &str| {
            let mut command = here.command(DMUX);
            command.args(["client", "--encrypt", "require", "--authority", authority]);
            Process::spawn(gateway.dir.path(), name, &command).unwrap()
        };

        let mut encrypted = client("client", &path("authority/ca.crt"));
        let mut stream = connect(&here, server);
        talk(&mut stream);
        assert!(encrypted.log().contains("packets to the router are encrypted"), "{}", encrypted.log());
        let shown = here.command(DMUX).args(["client", "status"]).output().expect("dmux runs");
        let shown = String::from_utf8_lossy(&shown.stdout);
        assert!(shown.contains("encryption  yes, with router r"), "{shown}");
        // The new router has no keys, and the client agrees on new ones.
        first.kill();
        let _second = router(&gateway, &there, 2, &credentials);
        talk(&mut stream);
        encrypted.kill();

        succeed(&["ca", "init", "--out", &path("other")]);
        let deceived = client("deceived", &path("other/ca.crt"));
        wait("the client rejects the router", || {
            deceived.log().contains("no encryption with this router").then_some(())
        });
        let attempt = here.run(move || TcpStream::connect_timeout(&server, Duration::from_millis(500)));
        assert!(attempt.is_err(), "there is no IPv6 without encryption");
    });
}
