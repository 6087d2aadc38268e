//! A metanet on the multipoint VLAN: the hosts of a LAN exchange its packets directly, best effort and without a lease
//! ("Network Access in a Diversified Internet", §3.2). The gateway only names the VLAN and the metanet's shared MLI.
//!
//! ```text
//!  MAC address of the other host (6 bytes) │ packet      to and from the local program, one UDP datagram each
//! ```

use std::convert::Infallible;
use std::io;
use std::time::Duration;

use dmux_host_base::link::{FrameLink, MAX_FRAME};
use dmux_wire::metalink::{self, Discover, Kind, MetanetId};
use dmux_wire::{Ethernet, MLI_DISCOVERY, MacAddr, Substrate, Vlan, ethernet};
use tokio::time::{Instant, sleep_until};

use super::AccessPort;
use super::frames::{self, Incoming};

/// Pauses between discoveries: for the next page of metanets, without a channel, and with one.
const NEXT_PAGE: Duration = Duration::from_millis(100);
const RETRY: Duration = Duration::from_secs(1);
const REFRESH: Duration = Duration::from_secs(20);

/// The place of a metanet on the multipoint VLAN.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Channel {
    pub vid: u16,
    pub mli: u32,
    /// The longest packet, in bytes.
    pub mtu: u16,
}

impl Channel {
    /// The frame for a datagram of the program; `None` if that is too short or too long.
    fn frame(self, own: MacAddr, datagram: &[u8]) -> Option<Vec<u8>> {
        let (to, packet) = datagram.split_first_chunk().filter(|(_, packet)| packet.len() <= self.mtu.into())?;
        let vlan = Vlan { pcp: 0, dei: false, vid: self.vid };
        Some(frames::frame(own, MacAddr(*to), Some(vlan), Substrate::new(self.mli), packet))
    }

    /// The datagram for the program, if the frame is of this channel and for this host.
    fn datagram(self, own: MacAddr, frame: &[u8]) -> Option<Vec<u8>> {
        let (header, rest) = Ethernet::parse(frame).ok()?;
        let (substrate, packet) = Substrate::parse(rest).ok()?;
        let is_of_channel = header.ether_type == ethernet::SUBSTRATE
            && header.vlan?.vid == self.vid
            && substrate == Substrate::new(self.mli);
        (is_of_channel && (header.dst == own || header.dst.is_multicast())).then(|| [&header.src.0, packet].concat())
    }
}

/// What an offer says about a metanet.
enum Answer {
    Final(Option<Channel>),
    /// The last metanet of a page; the next page may have the wanted metanet.
    After(MetanetId),
}

fn answer(frame: &[u8], own: MacAddr, nonce: u64, metanet: MetanetId) -> Option<Answer> {
    let incoming = Incoming::parse(frame, own).filter(|incoming| incoming.mli == MLI_DISCOVERY)?;
    let decoded = metalink::decode(incoming.payload).ok().filter(|decoded| decoded.nonce == nonce)?;
    let Ok(Kind::Offer(offer)) = decoded.kind else { return None };

    let offered = offer.metanets.iter().find(|offered| offered.id == metanet);
    if offered.is_none() && offer.more {
        return Some(Answer::After(offer.metanets.last()?.id));
    }
    let place = offer.multipoint_vid.zip(offered.and_then(|offered| offered.shared_mli));
    Some(Answer::Final(place.map(|(vid, mli)| Channel { vid, mli, mtu: offer.mtu })))
}

/// Carries the packets of a program. `report` gets the gateway's first answer and each different one; `None` if it
/// does not share the metanet. The channel outlasts a gateway that falls silent.
///
/// # Errors
/// The port or the program's link has failed.
pub async fn run(
    mut port: AccessPort,
    mut own: MacAddr,
    metanet: MetanetId,
    program: FrameLink,
    mut report: impl FnMut(Option<Channel>),
) -> io::Result<Infallible> {
    let mut reported: Option<Option<Channel>> = None;
    let mut after = None;
    let mut nonce = 0;
    let mut discover_at = Instant::now();
    let mut from_lan = vec![0; MAX_FRAME];
    let mut from_program = vec![0; MAX_FRAME];

    loop {
        let channel = reported.flatten();
        tokio::select! {
            () = sleep_until(discover_at) => {
                nonce = rand::random();
                discover_at = Instant::now() + if channel.is_some() { REFRESH } else { RETRY };
                let discover = Kind::Discover(Discover { after: after.take() });
                port.send(&frames::discovery(own, MacAddr::BROADCAST, nonce, &discover)).await?;
            }
            () = port.changed() => {
                let has_own_address = port.has_address(own);
                port.refresh();
                if let Some(state) = port.state()
                    && has_own_address
                {
                    own = state.mac;
                }
                discover_at = Instant::now();
            }
            length = program.receive(&mut from_program) => {
                let datagram = &from_program[..length?];
                match channel.and_then(|channel| channel.frame(own, datagram)) {
                    Some(frame) => port.send(&frame).await?,
                    None => tracing::debug!(length = datagram.len(), ?channel, "a datagram of the program is dropped"),
                }
            }
            length = port.receive(&mut from_lan) => {
                let frame = &from_lan[..length?];
                if let Some(datagram) = channel.and_then(|channel| channel.datagram(own, frame)) {
                    program.send(&datagram).await?;
                }

                match answer(frame, own, nonce, metanet) {
                    Some(Answer::After(last)) => {
                        after = Some(last);
                        discover_at = Instant::now() + NEXT_PAGE;
                    }
                    Some(Answer::Final(channel)) if reported != Some(channel) => {
                        reported = Some(channel);
                        report(channel);
                    }
                    _ => {}
                }
            }
        }
    }
}
