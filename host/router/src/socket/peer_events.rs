//! The lists of peers for the router's program.

use std::collections::VecDeque;
use std::time::Duration;

use dmux_kit::router::Event;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use crate::PeersByProtocol;

/// Interval of repetitions, because the program may have restarted unnoticed, or lost a datagram.
const REPEAT_INTERVAL: Duration = Duration::from_secs(2);
/// Pause between pages, so that a long list does not overflow the program's socket.
const PAGE_INTERVAL: Duration = Duration::from_millis(2);

#[derive(Debug)]
pub(super) struct PeerEvents {
    peers: watch::Receiver<PeersByProtocol>,
    pages: VecDeque<Event>,
    /// Time of the next page, or of the repetition.
    due: Instant,
}

impl PeerEvents {
    pub fn new(peers: watch::Receiver<PeersByProtocol>) -> Self {
        Self { peers, pages: VecDeque::new(), due: Instant::now() }
    }

    /// The next page. Cancel safe.
    pub async fn next(&mut self) -> Event {
        loop {
            tokio::select! {
                () = sleep_until(self.due) => {}
                Ok(()) = self.peers.changed(), if self.pages.is_empty() => {}
            }
            if self.pages.is_empty() {
                let all = self.peers.borrow_and_update();
                self.pages = all.iter().flat_map(|(protocol, peers)| Event::pages(*protocol, peers)).collect();
            }
            let page = self.pages.pop_front();
            self.due = Instant::now() + if self.pages.is_empty() { REPEAT_INTERVAL } else { PAGE_INTERVAL };
            if let Some(page) = page {
                return page;
            }
        }
    }
}
