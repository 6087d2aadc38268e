//! A *metanet* (a virtual network) on the multipoint VLAN: the hosts of a LAN exchange its packets directly, best
//! effort and without a lease ("Network Access in a Diversified Internet", §3.2).
//!
//! The gateway only names the *channel*, in its answer to a discovery: the VLAN, and the number (MLI) that all hosts of
//! the metanet put into their frames. [`run`] asks for that, and relays between the channel and a local application.
//! `dmux endpoint` calls it. Each UDP datagram to and from the application is:
//!
//! ```text
//!  MAC address of the other host (6 bytes) │ packet
//! ```

use std::convert::Infallible;
use std::io;
use std::time::Duration;

use dmux_host_base::link::{FrameLink, MAX_FRAME};
use dmux_wire::metalink::{self, Discover, Kind, MetanetId, Offer};
use dmux_wire::{Ethernet, MLI_DISCOVERY, MacAddr, Substrate, Vlan, ethernet};
use tokio::time::{Instant, sleep_until};

use super::AccessPort;
use super::frames::{self, Incoming};

/// Pause before the discovery that asks for the next page of the gateway's metanets.
const NEXT_PAGE_PAUSE: Duration = Duration::from_millis(100);
/// Interval of discoveries without a channel.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Interval of discoveries with a channel, which the gateway may change.
const REFRESH_INTERVAL: Duration = Duration::from_secs(20);

/// The place of a metanet on the multipoint VLAN.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Channel {
    /// The ID of the multipoint VLAN.
    pub vid: u16,
    /// The MLI that the hosts of the metanet share.
    pub mli: u32,
    /// The longest packet, in bytes.
    pub mtu: u16,
}

impl Channel {
    /// The frame for a datagram of the application; `None` if that is too short or too long.
    fn frame(self, own: MacAddr, datagram: &[u8]) -> Option<Vec<u8>> {
        let (destination, packet) = datagram.split_first_chunk()?;
        if packet.len() > self.mtu.into() {
            return None;
        }
        let vlan = Vlan { pcp: 0, dei: false, vid: self.vid };
        Some(frames::frame(own, MacAddr(*destination), Some(vlan), Substrate::new(self.mli), packet))
    }

    /// The datagram for the application, if the frame is of this channel and for this host.
    fn datagram(self, own: MacAddr, frame: &[u8]) -> Option<Vec<u8>> {
        let (header, rest) = Ethernet::parse(frame).ok()?;
        let (substrate, packet) = Substrate::parse(rest).ok()?;

        let is_in_vlan = header.vlan.is_some_and(|vlan| vlan.vid == self.vid);
        let is_of_metanet = header.ether_type == ethernet::SUBSTRATE && substrate == Substrate::new(self.mli);
        let is_for_this_host = header.dst == own || header.dst.is_multicast();
        if is_in_vlan && is_of_metanet && is_for_this_host { Some([&header.src.0, packet].concat()) } else { None }
    }
}

/// The search for a metanet's channel, by repeated discoveries. An offer lists one page of the gateway's metanets.
struct ChannelSearch {
    metanet: MetanetId,
    /// The last channel that the gateway has named; `None` also if it does not share the metanet.
    channel: Option<Channel>,
    /// Whether the gateway has ever given a final answer.
    has_answer: bool,
    /// The last metanet of the previous page, if the next discovery asks for a further page.
    page_after: Option<MetanetId>,
    /// The random number of the last discovery, which its answer repeats.
    nonce: u64,
    /// Time of the next discovery.
    due: Instant,
}

impl ChannelSearch {
    fn new(metanet: MetanetId) -> Self {
        Self { metanet, channel: None, has_answer: false, page_after: None, nonce: 0, due: Instant::now() }
    }

    /// Returns the frame of a new discovery, and schedules the next one.
    fn discover(&mut self, own: MacAddr) -> Vec<u8> {
        self.nonce = rand::random();
        let interval = if self.channel.is_some() { REFRESH_INTERVAL } else { RETRY_INTERVAL };
        self.due = Instant::now() + interval;

        let discover = Kind::Discover(Discover { after: self.page_after.take() });
        frames::discovery(own, MacAddr::BROADCAST, self.nonce, &discover)
    }

    /// The offer in a frame, if it answers the last discovery.
    fn parse_offer(&self, own: MacAddr, frame: &[u8]) -> Option<Offer> {
        let incoming = Incoming::parse(frame, own)?;
        if incoming.mli != MLI_DISCOVERY {
            return None;
        }
        let decoded = metalink::decode(incoming.payload).ok()?;
        match decoded.kind {
            Ok(Kind::Offer(offer)) if decoded.nonce == self.nonce => Some(offer),
            _ => None,
        }
    }

    /// Handles an offer. Returns whether it is the first final answer, or names another channel than the last.
    fn on_offer(&mut self, offer: &Offer) -> bool {
        let offered = offer.metanets.iter().find(|offered| offered.id == self.metanet);
        if offered.is_none() && offer.more {
            // The next page may have the metanet.
            if let Some(last) = offer.metanets.last() {
                self.page_after = Some(last.id);
                self.due = Instant::now() + NEXT_PAGE_PAUSE;
            }
            return false;
        }

        let shared_mli = offered.and_then(|offered| offered.shared_mli);
        let channel = match (offer.multipoint_vid, shared_mli) {
            (Some(vid), Some(mli)) => Some(Channel { vid, mli, mtu: offer.mtu }),
            _ => None,
        };
        let is_news = !self.has_answer || channel != self.channel;
        self.has_answer = true;
        self.channel = channel;
        is_news
    }
}

/// Carries the packets of an application. `report` gets the gateway's first answer and each different one; `None` if it
/// does not share the metanet. The channel outlasts a gateway that falls silent.
///
/// # Errors
/// The port or the application's link has failed.
pub async fn run(
    mut port: AccessPort,
    mut own: MacAddr,
    metanet: MetanetId,
    application: FrameLink,
    mut report: impl FnMut(Option<Channel>),
) -> io::Result<Infallible> {
    let mut search = ChannelSearch::new(metanet);
    let mut from_lan = vec![0; MAX_FRAME];
    let mut from_application = vec![0; MAX_FRAME];

    loop {
        let channel = search.channel;
        tokio::select! {
            () = sleep_until(search.due) => port.send(&search.discover(own)).await?,
            () = port.changed() => {
                // A host that uses the interface's own MAC address changes it with the interface.
                let uses_interface_mac = port.has_address(own);
                port.refresh();
                if let Some(state) = port.state()
                    && uses_interface_mac
                {
                    own = state.mac;
                }
                search.due = Instant::now();
            }
            length = application.receive(&mut from_application) => {
                let datagram = &from_application[..length?];
                match channel.and_then(|channel| channel.frame(own, datagram)) {
                    Some(frame) => port.send(&frame).await?,
                    None => tracing::debug!(length = datagram.len(), ?channel, "a datagram of the program is dropped"),
                }
            }
            length = port.receive(&mut from_lan) => {
                let frame = &from_lan[..length?];
                if let Some(datagram) = channel.and_then(|channel| channel.datagram(own, frame)) {
                    application.send(&datagram).await?;
                }

                if let Some(offer) = search.parse_offer(own, frame)
                    && search.on_offer(&offer)
                {
                    report(search.channel);
                }
            }
        }
    }
}
