//! `dmux lab exec`, `kill` and `start`, and the socket at which a held lab answers them.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::env;
use std::ffi::OsString;
use std::fs;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use clap::Subcommand;
use dmux_cli::api_client::ApiArgs;
use dmux_cli::held_labs::{self, Answer, Description, Entrance, LabError, MAX_MESSAGE, Request, SOCKET_VARIABLE};
use dmux_cli::output::{error_text, print_line};
use dmux_lab::{Gateway, Processes};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::timeout;

use crate::outside::{self, ControllerApi, Outside};
use crate::report::Report;

/// Folder of that module, in the lab's directory.
pub const PYTHON_FOLDER: &str = "python";
/// The machine with the switches and the controllers.
const GATEWAYS: &str = "gateways";
/// Time in which a request must arrive.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Subcommand)]
pub enum LabCommand {
    /// Run a command on a machine of the held lab.
    Exec {
        /// Name of the machine. "gateways" has the switches and the controllers.
        machine: String,
        /// The command and its arguments.
        #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
        command: Vec<OsString>,
    },
    /// Kill a process of the held lab, as `kill -9` does.
    Kill {
        /// Name of the process, or of a gateway for its switch and its controller.
        name: String,
    },
    /// Start a process of the held lab again.
    Start {
        /// Name of the process, or of a gateway for its switch and its controller.
        name: String,
    },
    /// The process that a held lab leaves outside its namespaces.
    #[command(hide = true)]
    Outside {
        #[arg(long)]
        dashboard: bool,
    },
}

/// The socket of a host's `dmux endpoint --sockets`.
pub fn endpoint_socket(dir: &Path, machine: &str) -> PathBuf {
    dir.join(format!("{machine}.sockets"))
}

/// Runs a subcommand of `dmux lab`.
pub(crate) async fn run(command: LabCommand) -> anyhow::Result<()> {
    let (request, program) = match command {
        LabCommand::Exec { machine, command } => (Request::Enter(machine), command),
        LabCommand::Kill { name } => (Request::Kill(name), Vec::new()),
        LabCommand::Start { name } => (Request::Start(name), Vec::new()),
        LabCommand::Outside { dashboard } => return outside::run(dashboard).await,
    };
    let socket = chosen_socket()?;
    match (held_labs::ask(&socket, &request)?, request) {
        (Answer::Entrance(entrance), Request::Enter(machine)) => match exec(&entrance, &machine, &program)? {},
        (Answer::Done(text), _) => print_line(text),
        (Answer::Refused(why), _) => bail!(why),
        (Answer::Entrance(_) | Answer::Description(_), _) => Err(LabError::OtherRelease(socket).into()),
    }
}

/// The socket of the selected lab or of the first one. After the first lab has ended, that of the only other lab.
fn chosen_socket() -> Result<PathBuf, LabError> {
    let first = held_labs::first_socket();
    let Err(error) = held_labs::connect(&first) else { return Ok(first) };
    match held_labs::only_lab(&held_labs::sockets())? {
        Some(lab) => Ok(lab.socket),
        None => Err(error),
    }
}

/// Replaces this process by a program on a machine.
fn exec(entrance: &Entrance, machine: &str, program: &[OsString]) -> anyhow::Result<Infallible> {
    let mut command = Command::new("nsenter");
    for (kind, file) in &entrance.namespaces {
        // The kernel refuses to enter the user namespace that a process is in.
        if fs::read_link(file).ok() != fs::read_link(format!("/proc/self/ns/{kind}")).ok() {
            command.arg(format!("--{kind}={file}"));
        }
    }
    command.args(["--preserve-credentials", "--"]).args(program);
    let before = env::var_os("PYTHONPATH").unwrap_or_default();
    let others = env::split_paths(&before).filter(|folder| !folder.as_os_str().is_empty());
    command.env("PYTHONPATH", env::join_paths(others.chain([entrance.dir.join(PYTHON_FOLDER)]))?);
    command.env("DMUX_ENDPOINT", endpoint_socket(&entrance.dir, machine));
    if let Some(api) = &entrance.api {
        command.env("DMUX_API", api);
    }
    Err(command.exec()).context("`nsenter` (util-linux) cannot be run")
}

/// The parts of a held lab that commands use.
pub struct HeldLab<'a> {
    /// The name, as in `dmux lab NAME`.
    pub name: String,
    pub dir: &'a Path,
    /// The gateways whose switch and controller are processes of the lab.
    pub gateways: &'a [Gateway],
    /// The controllers of the cluster that commands talk to, in the order in which they are tried.
    pub controllers: Vec<ControllerApi>,
    pub processes: &'a mut Processes,
    /// Files of the machines' network namespaces.
    pub machines: &'a BTreeMap<String, String>,
}

/// The lab's socket. Dropping it removes its file.
pub struct ControlSocket {
    listener: UnixListener,
    path: PathBuf,
    description: Description,
}

impl Drop for ControlSocket {
    fn drop(&mut self) {
        // The user may have removed it.
        let _ = fs::remove_file(&self.path);
    }
}

impl HeldLab<'_> {
    /// Opens the socket, and prints the commands that can be used.
    pub(crate) fn listen(&mut self, report: &Report, outside: Option<&Outside>) -> anyhow::Result<ControlSocket> {
        let (api, network) = match outside {
            Some(outside) => (outside.api.clone(), outside.network.clone()),
            None => (self.addresses(), held_labs::network_namespace()),
        };
        let description = Description { name: self.name.clone(), api, network };

        // Connecting removes the socket of a lab that was killed.
        let mut path = held_labs::first_socket();
        let _ = held_labs::connect(&path);
        let has_other_lab = held_labs::sockets().iter().any(|other| held_labs::connect(other).is_ok());
        let listener = UnixListener::bind(&path).or_else(|_| {
            path = held_labs::further_socket();
            UnixListener::bind(&path)
        });
        let listener = listener.with_context(|| format!("set {SOCKET_VARIABLE} to a path for the lab's socket"))?;

        report.say("\nThe lab stays up until Ctrl-C. In another terminal:");
        if has_other_lab || path != held_labs::first_socket() {
            report.say(&format!("  export {SOCKET_VARIABLE}={}    # selects this lab among others", path.display()));
        }
        for line in self.commands(&description, outside) {
            report.say(&format!("  {line}"));
        }
        report.say(&format!("Logs and certificates are in {}.", self.dir.display()));
        Ok(ControlSocket { listener, path, description })
    }

    fn commands(&mut self, description: &Description, outside: Option<&Outside>) -> Vec<String> {
        let mut lines = Vec::new();
        if outside.map_or_else(ApiArgs::would_find_labs, |outside| outside.finds_labs) {
            lines.push("dmux status    # the other commands find the lab in the same way".to_owned());
        } else {
            lines.push(format!("export DMUX_API={}    # or else commands go to your real network", description.api));
            lines.push("dmux status".to_owned());
        }

        let prefix = if outside.is_some() { format!("dmux lab exec {GATEWAYS} -- ") } else { String::new() };
        for Gateway { api, name, .. } in self.gateways {
            lines.push(format!("{prefix}dmux status --api {api}    # the controller of {name}"));
        }
        if !self.machines.is_empty() {
            lines.push(format!("dmux lab exec MACHINE -- COMMAND    # {}", self.machine_names()));
        }
        lines.push(format!("dmux lab kill|start NAME    # {}", self.process_names()));
        lines
    }

    /// The API addresses in the lab's own namespace: all, so that commands go on working when the user has killed the first.
    fn addresses(&self) -> String {
        let reachable = self.controllers.iter().filter(|controller| controller.namespace.is_none());
        reachable.map(|controller| controller.address.to_string()).collect::<Vec<_>>().join(",")
    }

    /// Answers commands. It must run on the main thread, because processes end with the thread that starts them.
    pub(crate) async fn serve(&mut self, socket: &ControlSocket) -> anyhow::Result<()> {
        loop {
            let (stream, _) = socket.listener.accept().await.context("the lab's socket has failed")?;
            if let Err(error) = self.exchange(stream, &socket.description).await {
                tracing::debug!(%error, "a command for the lab was not answered");
            }
        }
    }

    async fn exchange(&mut self, mut stream: UnixStream, description: &Description) -> anyhow::Result<()> {
        ensure!(held_labs::is_own_user(&stream), "it belongs to another user");
        let mut message = Vec::new();
        timeout(REQUEST_TIMEOUT, (&mut stream).take(MAX_MESSAGE).read_to_end(&mut message)).await??;

        let answer = self.answer(serde_json::from_slice(&message)?, description);
        let answer = answer.unwrap_or_else(|error| Answer::Refused(error_text(&error)));
        stream.write_all(&serde_json::to_vec(&answer)?).await?;
        Ok(stream.shutdown().await?)
    }

    fn answer(&mut self, request: Request, description: &Description) -> anyhow::Result<Answer> {
        let (name, is_start) = match request {
            Request::Describe => return Ok(Answer::Description(description.clone())),
            Request::Enter(machine) => return self.entrance(&machine).map(Answer::Entrance),
            Request::Kill(name) => (name, false),
            Request::Start(name) => (name, true),
        };
        let names = match self.gateways.iter().find(|gateway| gateway.name == name) {
            Some(Gateway { id, .. }) => vec![format!("switch{id}"), format!("controller{id}")],
            None => vec![name],
        };
        let known = self.process_names();
        let mut lines = Vec::new();
        for name in names {
            let process = self.processes.get(&name).map_err(|_| anyhow!("the lab has no {name:?}; it has {known}"))?;
            let outcome = match (is_start, process.check().is_ok()) {
                (true, true) => "runs already",
                (true, false) => process.restart().map(|()| "is started")?,
                (false, true) => {
                    process.kill();
                    "is killed"
                }
                (false, false) => "does not run",
            };
            lines.push(format!("{name} {outcome}"));
        }
        Ok(Answer::Done(lines.join("\n")))
    }

    fn entrance(&self, machine: &str) -> anyhow::Result<Entrance> {
        let own = |kind| format!("/proc/{}/ns/{kind}", std::process::id());
        let is_own = machine == GATEWAYS;
        let network = if is_own { Some(own("net")) } else { self.machines.get(machine).cloned() };
        let network =
            network.with_context(|| format!("the lab has no machine {machine:?}; it has {}", self.machine_names()))?;
        let addresses = self.addresses();
        let api = if is_own && !addresses.is_empty() { Some(addresses) } else { None };
        let namespaces = vec![("user".into(), own("user")), ("net".into(), network)];
        Ok(Entrance { namespaces, dir: self.dir.to_owned(), api })
    }

    fn machine_names(&self) -> String {
        self.machines.keys().map(String::as_str).chain([GATEWAYS]).collect::<Vec<_>>().join(", ")
    }

    fn process_names(&mut self) -> String {
        let name = |(name, runs): (&str, bool)| if runs { name.to_owned() } else { format!("{name} (ended)") };
        let gateways = self.gateways.iter().map(|gateway| gateway.name.clone());
        gateways.chain(self.processes.states().map(name)).collect::<Vec<_>>().join(", ")
    }
}
