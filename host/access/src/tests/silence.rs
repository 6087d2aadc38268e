//! The checks of a metalink, over a frame link to a simulated gateway.

use std::time::Duration;

use dmux_host_base::link::{FrameLink, LinkSpec, MAX_FRAME};
use dmux_wire::{CONTROL_MLI, Ethernet, MLI_DISCOVERY, Substrate};
use tokio::net::UdpSocket;
use tokio::time::timeout;

use super::gateway::Gateway;
use super::*;
use crate::lan::{Checks, Lan};
use crate::queue::Lane;

const PATIENCE: Duration = Duration::from_secs(20);

/// An endpoint that keeps sending data, to which nothing answers.
struct Rig {
    lan: Lan,
    far_end: UdpSocket,
    /// `None` once the cable is cut beyond the endpoint's own link.
    gateway: Option<Gateway>,
}

impl Rig {
    async fn start() -> Self {
        let far_end = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let spec = LinkSpec { local: "127.0.0.1:0".parse().unwrap(), remote: far_end.local_addr().unwrap() };
        let port = AccessPort::Link(FrameLink::open(spec).unwrap());

        let mut lan = Lan::new(endpoint(&[wanted(41, 1_000_000)], 1), port, Checks::WhenUnanswered);
        lan.start(&mut |_, _| {}).await.unwrap();
        Self { lan, far_end, gateway: Some(Gateway::new(Duration::from_mins(10))) }
    }

    async fn run_until(&mut self, what: &str, is_done: impl Fn(&Lan) -> bool) {
        let run = async {
            while !is_done(&self.lan) {
                self.step().await;
            }
        };
        timeout(PATIENCE, run).await.expect(what);
    }

    async fn step(&mut self) {
        let mut buffer = vec![0; MAX_FRAME];
        tokio::select! {
            woken = self.lan.wait() => {
                self.lan.proceed(woken.unwrap(), &mut |_, _| {}).await.unwrap();
                if self.lan.held(0).is_some() {
                    self.lan.enqueue(0, b"data", Lane::Own, 0).unwrap();
                    self.lan.send_queued(Some).await.unwrap();
                }
            }
            received = self.far_end.recv_from(&mut buffer) => {
                let (length, endpoint) = received.unwrap();
                if let Some(answer) = self.answer(&buffer[..length]) {
                    self.far_end.send_to(&answer, endpoint).await.unwrap();
                }
            }
        }
    }

    fn answer(&mut self, frame: &[u8]) -> Option<Vec<u8>> {
        let (_, payload) = Ethernet::parse(frame).unwrap();
        let (substrate, _) = Substrate::parse(payload).unwrap();
        if ![MLI_DISCOVERY, CONTROL_MLI].contains(&substrate.mli) {
            return None;
        }
        self.gateway.as_mut()?.frame(self.lan.elapsed(), frame)
    }
}

/// Such a lease is not renewed, so no renewal stays unanswered.
#[tokio::test]
async fn a_yielding_lease_without_answers_becomes_silent() {
    let mut rig = Rig::start().await;
    rig.run_until("a lease", |lan| lan.held(0).is_some()).await;
    rig.gateway.as_mut().unwrap().metalinks.get_mut(&metanet(41)).unwrap().yields = true;
    rig.run_until("the lease yields", |lan| lan.held(0).is_some_and(|held| held.yields)).await;

    rig.gateway = None;
    rig.run_until("the metalink is unresponsive", |lan| lan.is_silent(0)).await;
}
