//! A simulated Internet: one task that forwards frames between all links, delayed by the distance.
//!
//! Every gateway and every host has one link to this task, which is its next hop. Destinations are unicast addresses or
//! the anycast prefix. An anycast packet goes to the closest gateway whose route is not withdrawn; routing converges
//! immediately.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use dmux_host::link::MAX_FRAME;
use dmux_wire::MacAddr;
use parking_lot::Mutex;
use tokio::net::UdpSocket;

/// MAC address of the next hop, the same for all gateways and hosts.
pub const MAC: MacAddr = MacAddr([2, 0, 0, 0, 0xff, 1]);
/// Position of the EtherType in an untagged frame.
const ETHER_TYPE: std::ops::Range<usize> = 12..14;
const DESTINATION: std::ops::Range<usize> = 30..34;

#[derive(Debug, Clone)]
pub struct Attachment {
    pub address: Ipv4Addr,
    pub mac: MacAddr,
    /// Number of its site.
    pub site: u8,
    /// Whether it is the site's gateway.
    pub is_gateway: bool,
    /// The Internet's end of the link.
    pub near: SocketAddr,
    pub far: SocketAddr,
}

/// Sites whose anycast route is withdrawn.
#[derive(Debug, Clone, Default)]
pub struct Withdrawn(Arc<Mutex<BTreeSet<u8>>>);

impl Withdrawn {
    /// Withdraws or announces the anycast route of a site.
    pub fn set(&self, site: u8, withdrawn: bool) {
        let mut sites = self.0.lock();
        if withdrawn {
            sites.insert(site)
        } else {
            sites.remove(&site)
        };
    }

    fn has(&self, site: u8) -> bool {
        self.0.lock().contains(&site)
    }
}

struct Network {
    attachments: Vec<(Attachment, Arc<UdpSocket>)>,
    by_address: BTreeMap<Ipv4Addr, usize>,
    anycast: fn(Ipv4Addr) -> bool,
    delay: fn(u8, u8) -> Duration,
    withdrawn: Withdrawn,
}

impl Network {
    /// Destination of a frame, as an index of the links.
    fn target(&self, from: usize, frame: &[u8]) -> Option<usize> {
        if frame.get(ETHER_TYPE)? != [8, 0] {
            return None;
        }
        let destination: [u8; 4] = frame.get(DESTINATION)?.try_into().ok()?;
        let destination = Ipv4Addr::from(destination);
        if !(self.anycast)(destination) {
            return self.by_address.get(&destination).copied();
        }
        let site = self.attachments.get(from)?.0.site;
        let gateways = self.attachments.iter().enumerate().filter(|(_, (a, _))| a.is_gateway);
        let living = gateways.filter(|(_, (a, _))| !self.withdrawn.has(a.site));
        living.min_by_key(|(_, (a, _))| (self.delay)(site, a.site)).map(|(n, _)| n)
    }
}

/// Forwards frames until the thread's runtime ends. Call it on a separate thread.
pub fn run(
    attachments: Vec<Attachment>,
    anycast: fn(Ipv4Addr) -> bool,
    delay: fn(u8, u8) -> Duration,
    withdrawn: Withdrawn,
) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let by_address = attachments.iter().enumerate().map(|(n, a)| (a.address, n)).collect();
        let mut bound = Vec::new();
        for a in attachments {
            let socket = UdpSocket::bind(a.near).await.with_context(|| format!("the link of {}", a.address))?;
            bound.push((a, Arc::new(socket)));
        }
        let network = Arc::new(Network { attachments: bound, by_address, anycast, delay, withdrawn });
        let mut links = tokio::task::JoinSet::new();
        for from in 0..network.attachments.len() {
            links.spawn(carry(network.clone(), from));
        }
        while let Some(ended) = links.join_next().await {
            ended??;
        }
        Ok(())
    })
}

async fn carry(network: Arc<Network>, from: usize) -> Result<()> {
    let (here, socket) = network.attachments.get(from).context("no such link")?;
    let mut buffer = vec![0; MAX_FRAME];
    loop {
        // An error reports a link whose remote end has stopped. The next frame may come from its replacement.
        let Ok((length, _)) = socket.recv_from(&mut buffer).await else { continue };
        let Some(frame) = buffer.get_mut(..length) else { continue };
        let Some(to) = network.target(from, frame) else { continue };
        let Some((there, link)) = network.attachments.get(to) else { continue };
        let (Some(macs), delay) = (frame.first_chunk_mut::<12>(), (network.delay)(here.site, there.site)) else {
            continue;
        };
        macs[..6].copy_from_slice(&there.mac.0);
        macs[6..].copy_from_slice(&MAC.0);
        if delay.is_zero() {
            // Frames that cannot be sent are lost.
            let _ = link.send_to(frame, there.far).await;
        } else {
            let (frame, link, far) = (frame.to_vec(), link.clone(), there.far);
            tokio::spawn(async move {
                tokio::time::sleep(delay).await;
                let _ = link.send_to(&frame, far).await;
            });
        }
    }
}
