//! BMv2 with the ports of the embedded switch, for labs and tests. BMv2 opens only network interfaces, which need
//! privileges and have no delays. So a second process has the ports, and exchanges their frames with BMv2 by gRPC.
//!
//! ```text
//!   controller ─ P4Runtime ─ BMv2 ─ p4.bm.DataplaneInterface ─ cables ─ UDP links, interfaces
//! ```

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::Args;
use dmux_softswitch::PortSpec;
use dmux_softswitch::ports::cable::Cable;
use tokio::sync::mpsc;
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Endpoint;
use tonic_prost::ProstCodec;

/// Frames that wait in each direction; further ones are dropped. It is the length of BMv2's own input queue.
const QUEUE: usize = 1024;
/// Interval of the attempts to connect to a BMv2 that is starting.
const RETRY: Duration = Duration::from_millis(20);

#[derive(Debug, Args)]
pub struct Bmv2Args {
    /// Run BMv2 with these ports, and with its data plane at this address.
    #[arg(long, hide = true, value_name = "IP:PORT")]
    pub bmv2_dataplane: Option<SocketAddr>,
    /// Be the ports of the BMv2 that has started this process.
    #[arg(long, hide = true, requires = "bmv2_dataplane")]
    pub cables: bool,
}

/// The flags of `dmux switch` that have an effect with BMv2.
pub struct Settings {
    pub dataplane: SocketAddr,
    pub p4runtime: SocketAddr,
    pub device_id: u64,
    pub cpu_port: u16,
    pub priority_queues: u8,
    pub ports: Vec<PortSpec>,
}

/// A frame to or from BMv2.
#[derive(Clone, PartialEq, prost::Message)]
struct Packet {
    #[prost(uint64, tag = "2")]
    device_id: u64,
    #[prost(uint32, tag = "3")]
    port: u32,
    #[prost(bytes = "vec", tag = "4")]
    frame: Vec<u8>,
}

/// Replaces this process, so that signals for the switch reach BMv2.
pub fn become_bmv2(settings: &Settings) -> anyhow::Result<()> {
    ensure!(settings.ports.iter().all(|port| port.egress.is_none()), "BMv2 has no ports with egress queues");
    let mut cables = Command::new(std::env::current_exe()?);
    cables.args(std::env::args_os().skip(1)).arg("--cables");
    dmux_kernel::process::ending_with_parent(&mut cables)
        .spawn()
        .context("the process for BMv2's ports cannot be started")?;
    let mut bmv2 = Command::new(super::BMV2);
    bmv2.args(["--no-p4", "--device-id", &settings.device_id.to_string(), "--"]);
    bmv2.args(["--grpc-server-addr", &settings.p4runtime.to_string()]);
    bmv2.args(["--dp-grpc-server-addr", &settings.dataplane.to_string()]);
    bmv2.args(["--cpu-port", &settings.cpu_port.to_string()]);
    bmv2.args(["--priority-queues", &settings.priority_queues.to_string()]);
    Err(bmv2.exec()).context("BMv2 cannot be started")
}

pub(crate) async fn carry_frames(settings: &Settings) -> anyhow::Result<()> {
    // BMv2 listens before it is ready, and answers a stream only at its first frame or its end.
    while exchange(settings.dataplane, tokio_stream::empty(), drop).await.is_err() {
        tokio::time::sleep(RETRY).await;
    }
    let (to_switch, received) = mpsc::channel(QUEUE);
    let mut cables = BTreeMap::new();
    for spec in &settings.ports {
        let (sender, frames) = mpsc::channel(QUEUE);
        let port = u32::from(spec.number);
        let device_id = settings.device_id;
        let to_switch = to_switch.clone();
        let deliver = move |frame: &[u8]| drop(to_switch.try_send(Packet { device_id, port, frame: frame.to_vec() }));
        tokio::spawn(Cable::open(spec)?.run(frames, deliver));
        cables.insert(port, sender);
    }
    let send = |Packet { port, frame, .. }| drop(cables.get(&port).map(|cable| cable.try_send(frame)));
    exchange(settings.dataplane, ReceiverStream::new(received), send).await.context("BMv2 has exited")
}

/// Sends frames to BMv2, and passes those that leave its ports to `send`.
async fn exchange(
    dataplane: SocketAddr,
    packets: impl Stream<Item = Packet> + Send + 'static,
    send: impl Fn(Packet),
) -> anyhow::Result<()> {
    let mut client = tonic::client::Grpc::new(Endpoint::from_shared(format!("http://{dataplane}"))?.connect().await?);
    client.ready().await?;
    let path = PathAndQuery::from_static("/p4.bm.DataplaneInterface/PacketStream");
    let mut answers = client.streaming(tonic::Request::new(packets), path, ProstCodec::default()).await?.into_inner();
    while let Some(packet) = answers.message().await? {
        send(packet);
    }
    Ok(())
}
