//! The lists of the protocol's other routers (its peers), as events for the program behind a `SocketSink`.
//!
//! A list is cut into pages of one datagram each. All pages are sent after each change, and again at an interval.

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

/// A paced stream of the pages of all lists.
#[derive(Debug)]
pub(super) struct PeerEvents {
    peers: watch::Receiver<PeersByProtocol>,
    /// The pages that are still to be sent in this round.
    pages: VecDeque<Event>,
    /// Time of the next page, or of the repetition.
    due: Instant,
}

impl PeerEvents {
    /// Follows the lists in this channel. The first page is due at once.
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
            let pause = if self.pages.is_empty() { REPEAT_INTERVAL } else { PAGE_INTERVAL };
            self.due = Instant::now() + pause;
            if let Some(page) = page {
                return page;
            }
        }
    }
}
