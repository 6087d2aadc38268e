//! What the agent of a joined machine has found by its checks. `dmux up` and `dmux join` wait for these results, and
//! `dmux status` shows them on a machine that is no gateway. Any user of the machine may read them.

use std::path::PathBuf;
use std::time::Duration;

use dmux_api::states::{FindingKind, Severity};
use dmux_api::v1::{Finding, StatusReport};
use dmux_host_base::status::{self, Status, StatusRequests};
use serde::{Deserialize, Serialize};

use crate::directories::ETC;
use crate::names::shown_grants;

/// The two parts of the name of the agent's socket.
const KIND: &str = "agent";
const NAME: &str = "status";
const STOPPED: &str = "this machine's agent is stopped, or still runs an earlier release";
const START_AGENT: &str = "`sudo dmux up` starts it; after an upgrade, run `sudo dmux down` first";

/// The directory of this machine's configuration and keys, for a command without `--dir`.
pub(crate) fn directory() -> PathBuf {
    std::env::var_os("DMUX_DIR").map_or(PathBuf::from(ETC), PathBuf::from)
}

/// How a check has ended, from the best result to the worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum State {
    Works,
    /// It works with a limit that its owner may have chosen.
    Note,
    Warning,
    Failing,
}

/// Something that may pass by itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wait {
    /// Completes "waiting for".
    pub what: String,
    pub at_most: Duration,
}

/// The result of one check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Check {
    pub state: State,
    /// What works, or else the cause.
    pub text: String,
    /// Empty if it works.
    pub remedy: String,
    pub wait: Option<Wait>,
    /// The grant that it is about, as `dmux get machines` prints it. `None`: the whole machine.
    pub grant: Option<String>,
}

impl Check {
    pub fn works(text: impl Into<String>) -> Self {
        Self::new(State::Works, text, "")
    }

    pub fn failing(cause: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self::new(State::Failing, cause, remedy)
    }

    pub fn new(state: State, text: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { state, text: text.into(), remedy: remedy.into(), wait: None, grant: None }
    }

    /// Lets a command wait for a better result.
    pub fn waiting_for(self, what: impl Into<String>, at_most: Duration) -> Self {
        Self { wait: Some(Wait { what: what.into(), at_most }), ..self }
    }

    /// The text with its remedy.
    pub fn sentence(&self) -> String {
        if self.remedy.is_empty() { self.text.clone() } else { format!("{}; {}", self.text, self.remedy) }
    }
}

/// Command and agent may be of different releases, so all fields have defaults.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MachineStatus {
    pub name: String,
    pub grants: String,
    pub is_gateway: bool,
    /// The gateway in use, and the MTU of the tunnel to it.
    pub gateway: Option<String>,
    pub mtu: Option<u16>,
    pub checks: Vec<Check>,
    /// The results are old, and new checks are under way.
    #[serde(skip)]
    pub is_checking: bool,
}

impl Status for MachineStatus {
    fn is_measuring(&self) -> bool {
        self.is_checking
    }
}

impl MachineStatus {
    /// The agent's end.
    pub fn listen() -> StatusRequests<Self> {
        status::listen_as(KIND, NAME)
    }

    /// `None` unless this machine has joined, and is no gateway.
    pub(crate) async fn of_this_machine() -> Option<Self> {
        if let Ok(status) = status::query_as::<Self>(KIND, NAME).await {
            return if status.is_gateway { None } else { Some(status) };
        }

        let dir = directory();
        if !dir.join("machine").exists() || dir.join("controller.toml").exists() {
            return None;
        }
        Some(Self { checks: vec![Check::failing(STOPPED, START_AGENT)], ..Self::default() })
    }

    /// For a gateway whose controller does not answer: whether its agent is missing, too, as after `dmux down`.
    pub(crate) async fn missing_agent_of_gateway() -> Option<Finding> {
        let dir = directory();
        let is_gateway = dir.join("machine").exists() && dir.join("controller.toml").exists();
        if !is_gateway || status::query_as::<Self>(KIND, NAME).await.is_ok() {
            return None;
        }
        Some(Finding {
            kind: FindingKind::Agent.into(),
            severity: Severity::Unknown.into(),
            cause: STOPPED.to_owned(),
            remedy: START_AGENT.to_owned(),
            ..Finding::default()
        })
    }

    /// The problems, in the form that a controller reports its own. The worst is the first.
    pub(crate) fn report(&self) -> StatusReport {
        let mut findings = Vec::new();
        for (state, severity) in [(State::Failing, Severity::Critical), (State::Warning, Severity::Warning)] {
            for check in self.checks.iter().filter(|check| check.state == state) {
                findings.push(Finding {
                    kind: FindingKind::Agent.into(),
                    severity: severity.into(),
                    cause: check.text.clone(),
                    remedy: check.remedy.clone(),
                    ..Finding::default()
                });
            }
        }
        StatusReport { findings, reported_by: self.name.clone(), ..StatusReport::default() }
    }

    /// The lines that follow the problems.
    pub(crate) fn summary(&self) -> Vec<String> {
        let mut lines = Vec::new();
        if !self.name.is_empty() {
            lines.push(format!("machine      {}: {}", self.name, shown_grants(&self.grants)));
        }
        if let Some(gateway) = &self.gateway {
            let mtu = self.mtu.map(|mtu| format!(" with an MTU of {mtu} bytes")).unwrap_or_default();
            lines.push(format!("gateway      {gateway}, by an encrypted tunnel{mtu}"));
        }
        for check in &self.checks {
            match check.state {
                State::Works => lines.push(format!("works        {}", check.text)),
                State::Note => lines.push(format!("note         {}", check.sentence())),
                State::Warning | State::Failing => {}
            }
        }
        lines
    }
}
