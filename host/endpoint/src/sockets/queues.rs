//! The queues of the interface: a hierarchical token bucket (tc-htb(8)).
//!
//! ```text
//!  link ─┬─ metalink (its rate) ─── queue (its share, and what other queues leave) ─── program (in turn)
//!        ├─ control messages of the endpoint
//!        └─ legacy traffic (what is left)
//! ```
//!
//! A class without a rate of its own borrows from its nearest ancestor that has some left, and the kernel serves lower
//! lenders first. So programs go before legacy traffic, also where the network card is the bottleneck.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::time::Duration;

use dmux_kernel::htb::{self, Htb, Limits};
use dmux_metanet::Queue;

/// The major number of the queueing discipline, and the minor numbers of its fixed classes.
const MAJOR: u16 = 0xd0;
const ROOT: u16 = 0;
const LINK: u16 = 1;
const LEGACY: u16 = 2;
const CONTROL: u16 = 3;
/// Value of `SO_PRIORITY` for the endpoint's control messages, so that no flood can make a lease end.
pub const CONTROL_PRIORITY: u32 = htb::class_id(MAJOR, CONTROL);
/// A rate that is no limit, bit/s.
const UNLIMITED: u64 = 1_000_000_000_000;
/// The rate of a class that has none, bit/s.
const NONE: u64 = htb::MIN_RATE;
/// Rate that legacy traffic keeps on a link that metalinks fill, for ARP and the like; bit/s.
const MIN_LEGACY_RATE: u64 = 128_000;
/// Maximum lead over a rate, which makes up for late timers. A queue's and its metalink's together stay within the burst
/// of the gateway's meter.
const BURST: Duration = Duration::from_millis(10);
/// The gateway's meter counts the VLAN tag, which the kernel adds after the queues.
const VLAN_TAG: u16 = 4;

/// The classes of a metalink.
#[derive(Debug, Clone)]
pub(super) struct MetalinkClasses {
    own: u16,
    /// Class and share of each queue.
    queues: Vec<(u16, u16)>,
}

/// Identifies the sockets that share a class: a queue's class, and the process that has opened them.
pub(super) type ProgramKey = (u16, i32);

impl MetalinkClasses {
    pub(super) fn program(&self, queue: usize, pid: i32) -> ProgramKey {
        (self.queues[queue].0, pid)
    }
}

/// The classes of all protocols.
#[derive(Debug, Default)]
pub(super) struct Queues {
    /// `None` without metalinks. Programs have classes even then, because the relay serves them in turn.
    device: Option<Htb>,
    /// Rate that metalinks and legacy traffic share, bit/s; `None`: what the interface sends.
    link_rate: Option<u64>,
    /// The parent of each class of a metalink, a queue or a program.
    parents: BTreeMap<u16, u16>,
    last: u16,
    /// Class and number of sockets.
    programs: HashMap<ProgramKey, (u16, usize)>,
}

impl Queues {
    /// Queues that are on no interface yet.
    pub(super) fn new(link_rate: Option<u64>) -> Self {
        Self { link_rate, ..Self::default() }
    }

    /// Moves all classes to this interface, without the rates of the metalinks. They replace its default queueing
    /// discipline until this is dropped. Fails with [`io::ErrorKind::AlreadyExists`] if an administrator has set another.
    pub(super) fn install(&mut self, interface: i32) -> io::Result<()> {
        self.device = None;
        let device = Htb::install(interface, MAJOR, LEGACY)?;

        let link = self.link_rate.unwrap_or(UNLIMITED);
        device.set_class(LINK, ROOT, limits(link, link))?;
        device.set_class(LEGACY, LINK, limits(MIN_LEGACY_RATE.min(link), link))?;
        device.set_class(CONTROL, LINK, limits(link, link))?;
        // Without this kernel module, the class keeps its FIFO.
        let _ = device.set_queue(LEGACY, "fq_codel");

        // Each class needs its parent.
        let metalinks = self.children_of(&[LINK]);
        let queues = self.children_of(&metalinks);
        let programs = self.children_of(&queues);
        for (classes, ceiling) in [(metalinks, NONE), (queues, NONE), (programs, UNLIMITED)] {
            for class in classes {
                device.set_class(class, self.parents[&class], limits(NONE, ceiling))?;
            }
        }
        self.device = Some(device);
        Ok(())
    }

    fn children_of(&self, parents: &[u16]) -> Vec<u16> {
        self.parents.iter().filter(|(_, parent)| parents.contains(parent)).map(|(class, _)| *class).collect()
    }

    /// The name of the interface, if another program has replaced its queueing discipline.
    pub(super) fn replaced_on(&self) -> Option<String> {
        self.device.as_ref()?.replaced_on()
    }

    /// Adds the classes of a metalink, which has no rate yet.
    pub(super) fn add_metalink(&mut self, queues: &[Queue]) -> io::Result<MetalinkClasses> {
        let mut classes = MetalinkClasses { own: self.add(LINK, NONE)?, queues: Vec::new() };
        for queue in queues {
            let class = self.add(classes.own, NONE).inspect_err(|_| self.remove_metalink(&classes))?;
            classes.queues.push((class, queue.share));
        }
        Ok(classes)
    }

    pub(super) fn set_rate(&self, classes: &MetalinkClasses, rate: u64) -> io::Result<()> {
        let Some(device) = &self.device else { return Ok(()) };
        let whole = Limits { overhead: VLAN_TAG, ..limits(rate, rate) };
        device.set_class(classes.own, LINK, whole)?;

        let total: u64 = classes.queues.iter().map(|&(_, share)| u64::from(share)).sum();
        for &(class, share) in &classes.queues {
            device.set_class(class, classes.own, Limits { rate: rate / total * u64::from(share), ..whole })?;
        }
        Ok(())
    }

    /// Removes the classes of a metalink and of its programs.
    pub(super) fn remove_metalink(&mut self, classes: &MetalinkClasses) {
        let is_own = |key: &ProgramKey| classes.queues.iter().any(|&(queue, _)| queue == key.0);
        let programs: Vec<_> = self.programs.extract_if(|key, _| is_own(key)).map(|(_, (class, _))| class).collect();
        for class in programs.into_iter().chain(classes.queues.iter().map(|&(class, _)| class)).chain([classes.own]) {
            self.remove(class);
        }
    }

    /// Adds a socket to its program's class. Returns the value of a packet's priority that selects the class.
    pub(super) fn join(&mut self, key: ProgramKey) -> io::Result<u32> {
        let (class, sockets) = match self.programs.get(&key) {
            Some(&known) => known,
            None => (self.add(key.0, UNLIMITED)?, 0),
        };
        self.programs.insert(key, (class, sockets + 1));
        Ok(htb::class_id(MAJOR, class))
    }

    pub(super) fn leave(&mut self, key: ProgramKey) {
        match self.programs.remove(&key) {
            Some((class, 1)) => self.remove(class),
            Some((class, sockets)) => drop(self.programs.insert(key, (class, sockets - 1))),
            None => {}
        }
    }

    fn add(&mut self, parent: u16, ceiling: u64) -> io::Result<u16> {
        let mut candidates = (self.last..u16::MAX).map(|class| class + 1).chain(0..=self.last);
        let free = candidates.find(|class| *class > CONTROL && !self.parents.contains_key(class));
        let class = free.ok_or_else(|| io::Error::other("all classes of the interface are in use"))?;
        self.device.as_ref().map_or(Ok(()), |device| device.set_class(class, parent, limits(NONE, ceiling)))?;
        self.parents.insert(class, parent);
        self.last = class;
        Ok(class)
    }

    fn remove(&mut self, class: u16) {
        if let (Some(parent), Some(device)) = (self.parents.remove(&class), &self.device)
            && let Err(error) = device.remove_class(class, parent)
        {
            tracing::debug!(%error, class, "cannot remove a class");
        }
    }
}

fn limits(rate: u64, ceiling: u64) -> Limits {
    Limits { rate, ceiling, burst: BURST, overhead: 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_has_one_class_in_each_queue_while_it_has_sockets_there() {
        let mut queues = Queues::default();
        let metalink = queues.add_metalink(&["a", "b"].map(|name| Queue { name: name.into(), share: 1 })).unwrap();
        let [own, other_queue, other_program] =
            [(0, 7), (1, 7), (0, 8)].map(|(queue, pid)| metalink.program(queue, pid));
        let class = queues.join(own).unwrap();
        assert_eq!(queues.join(own).unwrap(), class);
        assert!([other_queue, other_program].iter().all(|&key| queues.join(key).unwrap() != class));
        queues.leave(own);
        assert_eq!(queues.parents.len(), 6);
        queues.leave(own);
        assert_eq!(queues.parents.len(), 5);
        queues.remove_metalink(&metalink);
        assert!(queues.parents.is_empty() && queues.programs.is_empty());
    }

    #[test]
    fn classes_are_reused_and_run_out() {
        let mut queues = Queues::default();
        let joined = (0..).take_while(|&pid| queues.join((LINK, pid)).is_ok()).count();
        assert_eq!(joined, usize::from(u16::MAX - CONTROL));
        queues.leave((LINK, 0));
        assert_eq!(queues.join((LINK, -1)).unwrap(), htb::class_id(MAJOR, CONTROL + 1));
    }
}
