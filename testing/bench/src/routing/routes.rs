//! Changes of a router's route to the anycast prefix.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::thread;
use std::time::Instant;

use anyhow::Result;
use dmux_lab::Process;
use dmux_lab::namespace::NetNamespace;
use parking_lot::Mutex;

/// The anycast prefix.
pub const PREFIX: &str = "198.51.100.0/24";

/// A change of the route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RouteChange {
    pub at: Instant,
    /// Whether the route exists after the change.
    pub exists: bool,
}

/// Records the changes from its start on. At that time there is no route.
pub struct RouteMonitor {
    changes: Arc<Mutex<Vec<RouteChange>>>,
    _program: Process,
}

impl RouteMonitor {
    /// Monitors the routes of the router's kernel.
    pub fn of_kernel(router: &NetNamespace, dir: &Path) -> Result<Self> {
        let mut command = router.command("ip");
        Self::start(command.args(["-oneline", "monitor", "route"]), dir, parse_kernel)
    }

    /// Monitors the best paths of GoBGP, which installs no routes in the kernel.
    pub fn of_gobgp(router: &NetNamespace, dir: &Path) -> Result<Self> {
        let mut command = router.command("gobgp");
        let mut last = false;
        // A restarted controller announces the same path again.
        let parse =
            move |line: &str| parse_gobgp(line).filter(|&exists| std::mem::replace(&mut last, exists) != exists);
        Self::start(command.args(["monitor", "global", "rib"]), dir, parse)
    }

    /// Starts a program that prints the changes, a line each. `parse` returns whether the route exists after it, and
    /// `None` for other lines.
    fn start(
        command: &mut Command,
        dir: &Path,
        mut parse: impl FnMut(&str) -> Option<bool> + Send + 'static,
    ) -> Result<Self> {
        let (program, _, output) = Process::spawn_piped(dir, "monitor", command)?;
        let changes: Arc<Mutex<Vec<RouteChange>>> = Arc::default();
        let recorded = changes.clone();
        thread::spawn(move || {
            for line in BufReader::new(output).lines().map_while(Result::ok) {
                let at = Instant::now();
                recorded.lock().extend(parse(&line).map(|exists| RouteChange { at, exists }));
            }
        });
        Ok(Self { changes, _program: program })
    }

    /// Whether there is a route.
    pub fn exists(&self) -> bool {
        self.changes.lock().last().is_some_and(|change| change.exists)
    }

    /// Changes since an event.
    pub fn since(&self, event: Instant) -> Vec<RouteChange> {
        self.changes.lock().iter().filter(|change| change.at >= event).copied().collect()
    }

    /// Time of the first removal since an event.
    pub fn removed_since(&self, event: Instant) -> Option<Instant> {
        self.since(event).into_iter().find(|change| !change.exists).map(|change| change.at)
    }
}

fn parse_kernel(line: &str) -> Option<bool> {
    let (exists, route) = line.strip_prefix("Deleted ").map_or((true, line), |route| (false, route));
    (route.split_whitespace().next() == Some(PREFIX)).then_some(exists)
}

fn parse_gobgp(line: &str) -> Option<bool> {
    // The first word is the time.
    let mut words = line.split_whitespace().skip(1);
    let exists = match words.next()? {
        "[ROUTE]" => true,
        "[DELROUTE]" => false,
        _ => return None,
    };
    (words.next() == Some(PREFIX)).then_some(exists)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_of_the_prefix_are_recognised() {
        assert_eq!(parse_kernel("198.51.100.0/24 nhid 15 via 10.0.1.1 dev lan proto bgp metric 20 "), Some(true));
        assert_eq!(parse_kernel("Deleted 198.51.100.0/24 via 10.0.1.1 dev lan proto bird metric 32 "), Some(false));
        assert_eq!(parse_kernel("10.0.1.0/24 dev lan proto kernel scope link src 10.0.1.254 "), None);
        assert_eq!(parse_kernel("local 198.51.100.0/24 dev lo"), None);
        let time = "2026-12-24T19:04:52Z";
        assert_eq!(parse_gobgp(&format!("{time} [ROUTE] 198.51.100.0/24 via 10.0.1.1 aspath [64512]")), Some(true));
        assert_eq!(parse_gobgp(&format!("{time} [DELROUTE] 198.51.100.0/24 via 10.0.1.1 aspath []")), Some(false));
        assert_eq!(parse_gobgp(&format!("{time} [ROUTE] 10.0.0.0/8 via 10.0.1.1 aspath []")), None);
    }
}
