//! Starts the `dmux` processes of a test network, and keeps their certificates, configurations and logs in one folder.

use std::ffi::OsString;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use dmux_host_base::link::LinkSpec;
use dmux_lab_hosts::namespace::NetNamespace;
use dmux_wire::{MacAddr, ProtocolId, ProviderId};

use crate::{Error, Gateway, Process, Result, Switch, run, site};

/// UDP port of every [`Router`].
pub const ROUTER_PORT: u16 = 4000;

/// A `dmux router` at the end of a link.
#[derive(Debug, Clone)]
pub struct Router<'a> {
    /// Name of its process, and of the folder with its credentials.
    pub name: &'a str,
    pub address: Ipv4Addr,
    pub protocol: ProtocolId,
    pub provider: ProviderId,
    pub link: LinkSpec,
    pub mac: MacAddr,
    pub gateway_mac: MacAddr,
}

/// The `dmux` program and a folder.
#[derive(Debug, Clone)]
pub struct Testbed {
    dmux: PathBuf,
    /// A program and its arguments that run `dmux`, such as `nsenter`; usually empty.
    wrapper: Vec<OsString>,
    pub dir: PathBuf,
    /// Folder of the logs; at first `dir`.
    pub logs: PathBuf,
    /// Whether embedded switches compile their program while they load it, as measurements of rates need.
    pub compiles_at_load: bool,
}

impl Testbed {
    /// Creates the folder if it is missing.
    pub fn new(dmux: &Path, dir: &Path) -> Result<Self> {
        fs::create_dir_all(dir).map_err(Error::write(dir))?;
        Ok(Self {
            dmux: dmux.to_owned(),
            wrapper: Vec::new(),
            dir: dir.to_owned(),
            logs: dir.to_owned(),
            compiles_at_load: false,
        })
    }

    /// The same testbed, whose processes are started by a program such as `chrt --idle 0`.
    pub fn under(&self, wrapper: &[&str]) -> Self {
        Self { wrapper: wrapper.iter().map(OsString::from).collect(), ..self.clone() }
    }

    /// The same testbed, whose processes run on a machine.
    pub fn on(&self, machine: &NetNamespace) -> Self {
        let command = machine.command(&self.dmux);
        let mut wrapper = vec![command.get_program().to_owned()];
        wrapper.extend(command.get_args().map(OsString::from));
        // The last argument is `dmux`.
        wrapper.pop();
        Self { wrapper, ..self.clone() }
    }

    /// The path of a file in the folder, as an argument.
    pub fn path(&self, name: &str) -> String {
        self.dir.join(name).display().to_string()
    }

    /// The command `dmux ARGUMENTS…`.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(self.wrapper.first().map_or(self.dmux.as_os_str(), OsString::as_os_str));
        if let [_, options @ ..] = &self.wrapper[..] {
            command.args(options).arg(&self.dmux);
        }
        command.args(arguments);
        command
    }

    /// Runs `dmux ARGUMENTS…`, which must succeed. Returns its output.
    pub fn run(&self, arguments: &[&str]) -> Result<String> {
        run(&mut self.command(arguments))
    }

    /// Starts `dmux ARGUMENTS…`.
    pub fn start(&self, name: &str, arguments: &[&str]) -> Result<Process> {
        Process::spawn(&self.logs, name, &self.command(arguments))
    }

    pub fn start_switch(&self, name: &str, switch: &Switch) -> Result<Process> {
        Process::spawn(&self.logs, name, &switch.command(self.command(&[]), self.compiles_at_load)?)
    }

    /// Writes the configuration of a gateway's controller to `controllerID.toml`. Returns the file's path.
    pub fn write_config(&self, gateway: &Gateway) -> Result<String> {
        let file = self.path(&format!("controller{}.toml", gateway.id));
        let text = site::configuration(Command::new(&self.dmux), gateway).map_err(io::Error::other);
        text.and_then(|text| fs::write(&file, text)).map_err(Error::write(file.as_ref()))?;
        Ok(file)
    }

    /// Writes the configuration of a gateway's controller, and starts it as `controllerID`.
    pub fn start_controller(&self, gateway: &Gateway, options: &[&str]) -> Result<Process> {
        let file = self.write_config(gateway)?;
        self.start(&format!("controller{}", gateway.id), &[&["controller", "--config", &file], options].concat())
    }

    /// Starts `switchID`, and `controllerID` as a first member of its cluster.
    pub fn start_gateway(&self, gateway: &Gateway) -> Result<[Process; 2]> {
        let switch = self.start_switch(&format!("switch{}", gateway.id), &gateway.switch)?;
        Ok([switch, self.start_controller(gateway, &["--bootstrap"])?])
    }

    /// Starts a router with the credentials that [`issue_router`](Self::issue_router) has written.
    pub fn start_router(&self, router: &Router<'_>, options: &[&str]) -> Result<Process> {
        let mut command = self.command(&["router"]);
        for (flag, value) in [
            ("--address", router.address.to_string()),
            ("--port", ROUTER_PORT.to_string()),
            ("--protocol", router.protocol.to_string()),
            ("--provider", router.provider.to_string()),
            ("--credentials", self.path(router.name)),
            ("--link", router.link.to_string()),
            ("--mac", router.mac.to_string()),
            ("--gateway-mac", router.gateway_mac.to_string()),
        ] {
            command.args([flag, &value]);
        }
        Process::spawn(&self.logs, router.name, command.args(options))
    }

    /// Creates the CA that the controllers trust, in the folder `authority`.
    pub fn create_authority(&self) -> Result<()> {
        self.run(&["ca", "init", "--name", "dmux lab authority", "--out", &self.path("authority")]).map(drop)
    }

    /// Creates a CA in the folder `controllers`, and issues the certificate of all controllers to the folder `peering`.
    pub fn issue_peering_certificate(&self) -> Result<()> {
        self.run(&["ca", "init", "--name", "dmux lab controllers", "--out", &self.path("controllers")])?;
        let options = ["--ca", &self.path("controllers"), "--name", "controller", "--out", &self.path("peering")];
        self.run(&[&["ca", "controller"], &options[..]].concat()).map(drop)
    }

    /// Issues a provider's certificate to the folder `providerID`, unless that exists.
    pub fn issue_provider(&self, provider: ProviderId, protocols: &[ProtocolId]) -> Result<()> {
        let out = self.path(&format!("provider{provider}"));
        if Path::new(&out).exists() {
            return Ok(());
        }
        let mut command = self.command(&["ca", "provider", "--ca", &self.path("authority"), "--out", &out]);
        command.args(["--id", &provider.to_string(), "--name", &format!("provider {provider}")]);
        for protocol in protocols {
            command.args(["--protocol", &protocol.to_string()]);
        }
        run(&mut command).map(drop)
    }

    /// Issues the certificate of a provider's router to the folder `name`. Returns the folder's path.
    pub fn issue_router(&self, name: &str, provider: ProviderId, address: Ipv4Addr) -> Result<String> {
        let issuer = self.path(&format!("provider{provider}"));
        self.issue(name, address, self.command(&["ca", "router", "--issuer", &issuer]))
    }

    /// Issues the certificate of a member of these groups to the folder `name`. Returns the folder's path.
    pub fn issue_member(&self, name: &str, groups: &[String], address: Ipv4Addr) -> Result<String> {
        let mut command = self.command(&["ca", "member", "--ca", &self.path("authority")]);
        command.args(groups.iter().flat_map(|group| ["--group", group]));
        self.issue(name, address, command)
    }

    fn issue(&self, name: &str, address: Ipv4Addr, mut command: Command) -> Result<String> {
        let out = self.path(name);
        run(command.args(["--address", &address.to_string(), "--name", name, "--out", &out]))?;
        Ok(out)
    }
}
