//! How commands and browsers reach a held lab. The tests assume that this machine has no files in /etc/dmux.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};

use super::Terminal;
use crate::support::namespace::inside;
use crate::support::{reserve_processors, wait};

/// Starts a lab as a user does, who has not chosen a socket and is in no namespace of a lab.
const AS_USER: &str = "env -u DMUX_LAB -u DMUX_LAB_APART -u DMUX_API -u BROWSER -u DISPLAY -u WAYLAND_DISPLAY \
                       XDG_RUNTIME_DIR=. DMUX_CONTEXTS=contexts.toml";
const NO_CONTROLLER: &str = "no controller answers at 127.0.0.1:51710";

impl Terminal {
    /// The response of the lab's dashboard to a request for the list of gateways.
    fn gateways_in_dashboard(&self) -> String {
        let printed = || Some(self.jobs[0].log().split_once("until Ctrl-C: http://")?.1.split_once('\n')?.0.to_owned());
        let link = wait("the dashboard's address is printed", printed);
        let (address, token) = link.split_once("/#token=").unwrap();
        assert!(address.starts_with("127.0.0.1:"), "{address}");

        let body = r#"{"resource": "gateways", "freshness": "current", "limit": 10}"#;
        let mut stream = TcpStream::connect(address).unwrap();
        let head = format!("Host: {address}\r\nAuthorization: Bearer {token}\r\nContent-Length: {}", body.len());
        write!(stream, "POST /api/list HTTP/1.0\r\n{head}\r\n\r\n{body}").unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        response
    }
}

/// The test's own namespace stands for the user's machine, so that its port 51710 is free.
#[test]
fn commands_and_the_dashboard_reach_a_lab_in_namespaces_unless_the_machine_has_a_real_network() {
    let _processors = reserve_processors();
    inside(|| {
        let mut terminal = Terminal::with_lab(&format!("{AS_USER} dmux lab protocols --dashboard"), "", &[]);
        let get = format!("{AS_USER} dmux get gateways");
        let printed = terminal.run(&get);
        assert!(printed.contains("talking to the held lab protocols") && printed.contains("oslo"), "{printed}");
        let response = terminal.gateways_in_dashboard();
        assert!(response.contains(" 200 ") && response.contains("oslo"), "{response}");

        // A gateway that is down, a controller at another address, and a machine of the lab.
        assert!(terminal.failure(&format!("DMUX_DIR=gateway {get}")).contains(NO_CONTROLLER));
        assert!(terminal.failure(&format!("{get} --api 127.0.0.1")).contains(NO_CONTROLLER));
        assert!(terminal.failure(&format!("{AS_USER} dmux lab exec bob -- dmux get gateways")).contains(NO_CONTROLLER));

        let hung_controller = TcpListener::bind("127.0.0.1:51710").unwrap();
        assert!(!terminal.failure(&get).contains("held lab"));
        drop(hung_controller);

        terminal.run(&format!("{AS_USER} dmux lab kill berlin"));
        assert!(terminal.run(&format!("{get} --local")).contains("paris"));

        terminal.jobs[0].kill();
        let complaint = terminal.failure(&get);
        assert!(complaint.contains("its lab was killed") && complaint.contains(NO_CONTROLLER), "{complaint}");
    });
}
