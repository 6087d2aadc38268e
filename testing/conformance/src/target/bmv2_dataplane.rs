//! The client of BMv2's data plane over gRPC (`p4.bm.DataplaneInterface`), whose one message is written by hand. A
//! stream carries frames to BMv2's ports, and the frames that leave them back. `Bmv2` calls it.
//!
//! Each call opens a new stream, because BMv2 shows the end of its work only by closing the stream: it does so after
//! the client has closed its side, and all frames are processed.

use anyhow::{Context, Result};
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic_prost::ProstCodec;

use super::{DEVICE_ID, Frame};

/// A frame to or from BMv2. The `id` of a result is that of the frame that caused it.
#[derive(Clone, PartialEq, prost::Message)]
struct Packet {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(uint64, tag = "2")]
    device_id: u64,
    #[prost(uint32, tag = "3")]
    port: u32,
    #[prost(bytes = "vec", tag = "4")]
    packet: Vec<u8>,
}

/// Sends frames on a separate stream, closes it, and collects the results until BMv2 closes it as well, which it does
/// after the last packet. `None` if BMv2 is not ready yet.
pub(super) async fn exchange(channel: Channel, frames: &[Frame]) -> Result<Option<Vec<Frame>>> {
    let packets: Vec<Packet> = frames
        .iter()
        .zip(1..)
        .map(|((port, frame), id)| Packet { id, device_id: DEVICE_ID, port: (*port).into(), packet: frame.clone() })
        .collect();
    run(channel, tokio_stream::iter(packets)).await
}

/// Collects frames while `meanwhile` runs. BMv2 drops frames without an open stream.
pub(super) async fn listen(
    channel: Channel,
    meanwhile: impl Future<Output = Result<()>>,
) -> Result<Option<Vec<Frame>>> {
    // Nothing is sent on this channel. The stream stays open as long as its sender exists.
    let (open, closed) = tokio::sync::mpsc::channel(1);
    let stream = run(channel, ReceiverStream::new(closed));
    let (out, done) = tokio::join!(stream, async {
        let done = meanwhile.await;
        drop(open);
        done
    });
    done?;
    out
}

/// Sends packets on a new stream, and collects frames until BMv2 closes it. `None` if BMv2 is not ready yet.
async fn run(channel: Channel, packets: impl Stream<Item = Packet> + Send + 'static) -> Result<Option<Vec<Frame>>> {
    let mut client = tonic::client::Grpc::new(channel);
    client.ready().await.context("BMv2's data plane is gone")?;
    let path = PathAndQuery::from_static("/p4.bm.DataplaneInterface/PacketStream");
    let request = tonic::Request::new(packets);
    let codec: ProstCodec<Packet, Packet> = ProstCodec::default();

    let mut answers = match client.streaming(request, path, codec).await {
        Ok(answers) => answers.into_inner(),
        // BMv2 listens before its ports and the service are ready.
        Err(status) if matches!(status.code(), Code::Unavailable | Code::Unimplemented) => return Ok(None),
        Err(status) => return Err(status).context("BMv2's data plane"),
    };

    let mut out = Vec::new();
    while let Some(packet) = answers.message().await.context("BMv2's data plane")? {
        out.push((u16::try_from(packet.port).context("a port beyond 65535")?, packet.packet));
    }
    Ok(Some(out))
}
