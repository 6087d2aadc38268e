//! The compared switches: dmux and BMv2, each a process that is controlled by P4Runtime.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use dmux_lab::wait::until_async;
use dmux_lab::{DEVICE_ID, Process, SwitchKind, Testbed, on_path};
use dmux_p4rt::ElectionId;
use dmux_p4rt::client::{Arbitration, Commit, Events, Session, Target, insert};
use dmux_p4rt::p4::v1::forwarding_pipeline_config::Cookie;
use dmux_p4rt::p4::v1::{ForwardingPipelineConfig, TableEntry, Update};

use crate::gateway::Pipeline;
use crate::process::{dmux_binary, testbed, version};

const ELECTION: ElectionId = ElectionId(1);
const COOKIE: u64 = 0xd11;
const READY_WITHIN: Duration = Duration::from_secs(15);
/// BMv2 takes seconds for a batch of a thousand updates on a busy machine.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// `dmux switch`.
    Dmux,
    /// `simple_switch_grpc`.
    Bmv2,
}

impl Kind {
    /// Path of the program, or why it cannot be measured.
    pub fn program(self) -> Result<PathBuf> {
        match self {
            Self::Dmux => dmux_binary(),
            Self::Bmv2 => on_path("simple_switch_grpc").context("not on PATH"),
        }
    }

    /// Name and version for the table.
    pub fn title(self) -> String {
        match (self, self.program()) {
            (Self::Dmux, _) => "dmux switch".to_owned(),
            (Self::Bmv2, Ok(program)) => format!("BMv2 simple_switch_grpc {}", version(&program)),
            (Self::Bmv2, Err(_)) => "BMv2 simple_switch_grpc".to_owned(),
        }
    }
}

/// A running switch with a loaded program, and a primary session.
pub struct Switch {
    pub kind: Kind,
    /// Session for reads and writes.
    pub session: Session,
    pub process: Process,
    pub program_sent: Instant,
    // Kept, because without a receiver each packet-in would count as lost.
    _events: Events,
}

impl Switch {
    /// Starts a switch and loads `pipeline`. Its log goes to `dir`.
    pub(crate) async fn start(kind: Kind, ports: &[(u16, String)], pipeline: &Pipeline, dir: &Path) -> Result<Self> {
        Self::start_with(kind, &[], ports, pipeline, &testbed(dir)?).await.context(kind.title())
    }

    /// As [`start`](Self::start), with further command-line options.
    pub(crate) async fn start_with(
        kind: Kind,
        options: &[&str],
        ports: &[(u16, String)],
        pipeline: &Pipeline,
        testbed: &Testbed,
    ) -> Result<Self> {
        let mut switch = dmux_lab::Switch::new()?;
        let name;
        (name, switch.kind) = match kind {
            Kind::Dmux => ("dmux-switch", SwitchKind::Embedded),
            Kind::Bmv2 => ("bmv2", SwitchKind::Bmv2),
        };
        switch.add_options(options);
        for (number, interface) in ports {
            switch.add_port(*number, interface);
        }
        let mut process = testbed.start_switch(name, &switch)?;
        let mut target = Target::new(format!("http://{}", switch.p4runtime), DEVICE_ID);
        target.call_timeout = CALL_TIMEOUT;
        target.pipeline_timeout = CALL_TIMEOUT;
        let connect = async || {
            process.check()?;
            Ok(Some(Session::connect(target.clone(), Some(ELECTION)).await?))
        };
        let (session, events) = until_async(READY_WITHIN, "the switch answers", connect).await?;
        ensure!(session.arbitration() == Arbitration::Primary, "another client is the primary");
        let config = ForwardingPipelineConfig {
            p4info: Some(pipeline.info.raw().clone()),
            p4_device_config: pipeline.json.clone(),
            cookie: Some(Cookie { cookie: COOKIE }),
        };
        let program_sent = Instant::now();
        session.set_pipeline(config, Commit::Replace).await.context("the switch refuses the program")?;
        Ok(Self { kind, session, process, program_sent, _events: events })
    }

    /// Inserts entries, each of which must be accepted, and verifies their number.
    pub(crate) async fn install(&self, entries: &[TableEntry]) -> Result<()> {
        let updates = entries.iter().cloned().map(insert).collect();
        write_all(&self.session, updates).await?;
        let read = self.session.read_table(0).await?.len();
        ensure!(
            read == entries.len(),
            "{}: {} entries were written and {read} read back",
            self.kind.title(),
            entries.len()
        );
        Ok(())
    }
}

/// Writes updates, each of which must be accepted.
pub(crate) async fn write_all(session: &Session, updates: Vec<Update>) -> Result<()> {
    let results = session.write(updates).await?;
    if let Some((n, Err(error))) = results.iter().enumerate().find(|(_, r)| r.is_err()) {
        bail!("update {n} of {} was refused: {error}", results.len());
    }
    Ok(())
}
