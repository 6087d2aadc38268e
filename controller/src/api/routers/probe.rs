//! `Probe`, behind `dmux ping --from-gateway`: sends a packet through the switch as if from a client, and returns the
//! router's answer.
//!
//! ```text
//! API ──packet-out, "as received"──▶ switch: service ─ demux ─ bucket ─ router ─ route ──▶ IPvN router
//!  ▲                                                                                         │
//!  └── Probes ◀── actor ◀── punt (reason `return`) ── switch: return_source ─ service_source ◀┘
//! ```
//!
//! The client is this gateway: its unicast address, with one port for each probe. So the packet takes the hash bucket
//! of that address, and no real client receives the answer.
//!
//! The router is the daemon that serves the probed protocol. The words in the two switch boxes are P4 tables. The
//! switch punts the answer to the actor, the controller's central task, which finds the waiting call in `Probes` by its
//! port.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::{Duration, Instant};

use dmux_api::v1::{ExplainRequest, ProbeAnswer, ProbeRequest};
use dmux_p4rt::client::Session;
use tonic::Status;

use super::explain::Explainer;
use super::explain::question::question;
use crate::actor::routers::probe_calls::{MAX_PROBES, ProbeResult, Probes};
use crate::internal::explain::Question;
use crate::switch::packets;

/// Maximum length of the new protocol's packet, in bytes. With all headers it fits an MTU of 1500.
const MAX_PACKET: usize = 1400;
/// Maximum timeout of a probe.
const MAX_WAIT: Duration = Duration::from_secs(4);
/// Timeout if the request has none.
const DEFAULT_WAIT: Duration = Duration::from_secs(1);

/// Sends one probe and waits for its result.
pub(crate) async fn probe(
    explainer: &Explainer<'_>,
    probes: &Probes,
    request: ProbeRequest,
) -> Result<ProbeAnswer, Status> {
    if request.packet.len() > MAX_PACKET {
        let length = request.packet.len();
        return Err(Status::invalid_argument(format!("the packet has {length} bytes; at most {MAX_PACKET} are sent")));
    }

    let asked = ExplainRequest {
        protocol: request.protocol,
        provider: request.provider,
        service: request.service.clone(),
        ..ExplainRequest::default()
    };
    let own = explainer.config.gateway.address;
    let question = explainer.known_state.read(|r| question(r, own, &asked))?;

    let Some(session) = &explainer.session else {
        let why = &explainer.snapshot.switch.detail;
        return Err(Status::unavailable(format!("the switch is not connected: {why}")));
    };
    let Some((port, result)) = probes.reserve_port() else {
        return Err(Status::resource_exhausted(format!("{MAX_PROBES} probes are under way already; try again")));
    };
    let sent_at = send(session, own, port, question, &request.packet)?;

    let wait = match request.timeout_ms {
        0 => DEFAULT_WAIT,
        ms => Duration::from_millis(ms.into()).min(MAX_WAIT),
    };
    match tokio::time::timeout(wait, result).await {
        Ok(Ok((result, arrived_at))) => Ok(answer_of(result, arrived_at.duration_since(sent_at))),
        // The probe is unanswered, which is no error.
        Ok(Err(_)) | Err(_) => Ok(ProbeAnswer::default()),
    }
}

fn answer_of(result: ProbeResult, round_trip: Duration) -> ProbeAnswer {
    match result {
        ProbeResult::Returned { router, ttl, packet } => ProbeAnswer {
            answered: true,
            router: router.to_string(),
            packet,
            ttl: ttl.into(),
            rtt_us: u32::try_from(round_trip.as_micros()).unwrap_or(u32::MAX),
            dropped: String::new(),
        },
        ProbeResult::Dropped(reason) => ProbeAnswer { dropped: reason.to_string(), ..ProbeAnswer::default() },
    }
}

/// Sends the packet from this address and port. Returns the time of sending.
fn send(session: &Session, own: Ipv4Addr, port: u16, question: Question, packet: &[u8]) -> Result<Instant, Status> {
    let frame = packets::from_client(SocketAddrV4::new(own, port), question.service, question.destination, packet)
        .map_err(|error| Status::internal(format!("the packet cannot be sent: {error}")))?;
    let sent = Instant::now();
    session
        .try_send_packet_out(packets::as_received(frame))
        .map_err(|error| Status::unavailable(format!("the switch does not take the packet: {error}")))?;
    Ok(sent)
}
