//! BMv2 (`simple_switch_grpc`) as a child process, which exits with this one. A `Target` starts it, and exchanges
//! frames with it through a gRPC stream. BMv2 listens on two free ports of the loopback interface: for P4Runtime, and
//! for its data plane.

use std::net::TcpListener;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use dmux_p4rt::client::{Events, Session};
use rustix::process::{Signal, set_parent_process_death_signal};
use tokio::time::Instant;
use tonic::transport::{Channel, Endpoint};

use super::{CPU_PORT, DEVICE_ID, Frame, bmv2_dataplane};

/// Timeout for BMv2's start: a second on an idle machine.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout of one exchange of frames: usually half a second.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A running `simple_switch_grpc`.
pub(super) struct Bmv2 {
    process: Child,
    /// The address of its data plane, and the connection to that once it is open.
    dataplane: String,
    channel: Option<Channel>,
    /// Its output, whose last line explains an exit.
    log: tempfile::NamedTempFile,
}

impl Drop for Bmv2 {
    fn drop(&mut self) {
        // Both fail only if the process has already ended.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// A free port, because BMv2 cannot choose one and report it.
fn free_port() -> Result<u16> {
    Ok(TcpListener::bind("127.0.0.1:0").context("no free port")?.local_addr()?.port())
}

impl Bmv2 {
    /// Starts BMv2. Returns the address of its P4Runtime server.
    pub(super) async fn start(program: &Path) -> Result<(Self, String)> {
        let address = format!("127.0.0.1:{}", free_port()?);
        let dataplane = format!("127.0.0.1:{}", free_port()?);
        let log = tempfile::NamedTempFile::new().context("no file for BMv2's log")?;

        let mut command = Command::new(program);
        command
            .args(["--no-p4", "--device-id", &DEVICE_ID.to_string(), "--"])
            .args(["--grpc-server-addr", &address, "--dp-grpc-server-addr", &dataplane])
            .args(["--cpu-port", &CPU_PORT.to_string()])
            .stdin(Stdio::null())
            .stdout(log.reopen()?)
            .stderr(log.reopen()?);
        // SAFETY: prctl is async-signal-safe, and nothing else runs between fork and exec here.
        unsafe { command.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::KILL))?)) };

        let process = command.spawn().with_context(|| format!("{} cannot be started", program.display()))?;
        Ok((Self { process, dataplane, channel: None, log }, address))
    }

    /// Opens the session once BMv2 listens.
    pub(super) async fn connect(&mut self, address: &str) -> Result<(Session, Events)> {
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            match super::connect(address).await {
                Ok(session) => return Ok(session),
                Err(error) => {
                    self.ensure_running()?;
                    if Instant::now() >= deadline {
                        return Err(error);
                    }
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            }
        }
    }

    /// Fails if BMv2 has ended.
    pub(super) fn ensure_running(&mut self) -> Result<()> {
        if let Some(status) = self.process.try_wait()? {
            let output = std::fs::read_to_string(self.log.path()).unwrap_or_default();
            let last = output.lines().rev().find(|l| !l.trim().is_empty()).unwrap_or("").to_owned();
            bail!("BMv2 ended with {status}: {last}");
        }
        Ok(())
    }

    /// Collects frames while `meanwhile` runs, and for a moment before and after, because BMv2 does not report when it
    /// listens or has processed the packet-outs.
    pub(super) async fn listen(&mut self, meanwhile: impl Future<Output = Result<()>>) -> Result<Vec<Frame>> {
        // Only an exchange shows whether BMv2 is ready.
        self.exchange(&[]).await?;
        let channel = self.channel().await?;
        let meanwhile = async {
            tokio::time::sleep(super::QUIET).await;
            meanwhile.await?;
            tokio::time::sleep(super::QUIET).await;
            Ok(())
        };
        let out = tokio::time::timeout(EXCHANGE_TIMEOUT, bmv2_dataplane::listen(channel, meanwhile)).await;
        out.context("BMv2 has not finished with packet-outs")??.context("BMv2's data plane is not ready")
    }

    /// The connection to the data plane, which is opened at the first call.
    async fn channel(&mut self) -> Result<Channel> {
        Ok(match &self.channel {
            Some(channel) => channel.clone(),
            None => {
                let endpoint = Endpoint::from_shared(format!("http://{}", self.dataplane))?;
                let channel = endpoint.connect().await.context("BMv2's data plane does not answer")?;
                self.channel.insert(channel).clone()
            }
        })
    }

    /// Sends frames and collects all results, except for packet-ins.
    pub(super) async fn exchange(&mut self, frames: &[Frame]) -> Result<Vec<Frame>> {
        let channel = self.channel().await?;
        let exchange = async {
            loop {
                match bmv2_dataplane::exchange(channel.clone(), frames).await? {
                    Some(out) => return Ok(out),
                    None => tokio::time::sleep(POLL_INTERVAL).await,
                }
            }
        };

        match tokio::time::timeout(EXCHANGE_TIMEOUT, exchange).await {
            Ok(Ok(out)) => Ok(out),
            Ok(Err(error)) => {
                // If BMv2 has ended, report that rather than the broken connection.
                tokio::time::sleep(POLL_INTERVAL).await;
                self.ensure_running()?;
                Err(error)
            }
            Err(_) => bail!("BMv2 has not finished with {} frames after {EXCHANGE_TIMEOUT:?}", frames.len()),
        }
    }
}
