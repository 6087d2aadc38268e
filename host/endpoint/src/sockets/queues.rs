//! The queues of the interface on the access LAN: a hierarchical token bucket (tc-htb(8)), which keeps each metalink to
//! its rate and is fair to the processes that share it. The `Datapath` of each protocol adds and removes its classes.
//!
//! A *metalink* is one protocol's link to the gateway, with a reserved rate. The protocol divides that among its
//! *queues*. Each node of this tree is a *class*, and is known by its minor number. A class is guaranteed its *rate*,
//! and may borrow up to its *ceiling*. *Legacy traffic* is all that does not belong to a metalink, such as the host's
//! IP packets.
//!
//! ```text
//!  link ─┬─ metalink (its rate) ─── queue (its share, and what other queues leave) ─── process (in turn)
//!        ├─ control messages of the endpoint
//!        └─ legacy traffic (what is left)
//! ```
//!
//! A class without a rate of its own borrows from its nearest ancestor that has some left, and the kernel first
//! serves those whose lender is deepest in the tree. Processes borrow from their queue or metalink, and legacy traffic
//! from the link. So processes go first, also where the NIC is the bottleneck.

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
/// Value of `SO_PRIORITY` for the endpoint's control messages, so that no flood can delay the renewal of a metalink.
pub const CONTROL_PRIORITY: u32 = htb::class_id(MAJOR, CONTROL);
/// A rate that is no limit, bit/s.
const UNLIMITED: u64 = 1_000_000_000_000;
/// The rate of a class that has none, bit/s.
const NO_RATE: u64 = htb::MIN_RATE;
/// Rate that legacy traffic keeps on a link that metalinks fill, for ARP and the like; bit/s.
const MIN_LEGACY_RATE: u64 = 128_000;
/// Maximum lead over a rate, which makes up for late timers. A queue's and its metalink's together stay within the
/// burst of the meter by which the gateway polices the metalink.
const BURST: Duration = Duration::from_millis(10);
/// The gateway's meter counts the VLAN tag, which the kernel adds after the queues.
const VLAN_TAG: u16 = 4;

/// The classes of a metalink.
#[derive(Debug, Clone)]
pub(super) struct MetalinkClasses {
    /// The class of the whole metalink.
    own: u16,
    /// In the order of the protocol's registration.
    queues: Vec<QueueClass>,
}

#[derive(Debug, Clone, Copy)]
struct QueueClass {
    class: u16,
    /// The queue's weight in the division of the metalink's rate.
    share: u16,
}

/// Identifies the sockets that share a class: those that one process has in one queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct ProcessKey {
    queue_class: u16,
    pid: i32,
}

#[derive(Debug, Clone, Copy)]
struct ProcessClass {
    class: u16,
    /// The number of sockets that use the class, at least 1.
    sockets: usize,
}

impl MetalinkClasses {
    /// The key for a process's sockets in the queue at this position.
    pub(super) fn process_key(&self, queue: usize, pid: i32) -> ProcessKey {
        ProcessKey { queue_class: self.queues[queue].class, pid }
    }

    fn contains(&self, process: &ProcessKey) -> bool {
        self.queues.iter().any(|queue| queue.class == process.queue_class)
    }
}

/// The classes of all protocols.
#[derive(Debug, Default)]
pub(super) struct Queues {
    /// `None` without metalinks. Processes have classes even then, because the module `relay`, which then
    /// carries their packets by UDP, picks a packet's buffer by its class, and serves the buffers in turn.
    device: Option<Htb>,
    /// Rate that metalinks and legacy traffic share, bit/s; `None`: what the interface sends.
    link_rate: Option<u64>,
    /// The parent of each class of a metalink, a queue or a process.
    parents: BTreeMap<u16, u16>,
    /// The class that was added last. Numbers are used in turn.
    last: u16,
    processes: HashMap<ProcessKey, ProcessClass>,
}

impl Queues {
    /// Queues that are on no interface yet.
    pub(super) fn new(link_rate: Option<u64>) -> Self {
        Self { link_rate, ..Self::default() }
    }

    /// Moves all classes to this interface, without the rates of the metalinks. They replace its default queueing
    /// discipline until the `Queues` are dropped. Fails with [`io::ErrorKind::AlreadyExists`] if an administrator has
    /// set another.
    pub(super) fn install(&mut self, interface: i32) -> io::Result<()> {
        // Dropping the old queueing discipline removes it, which must happen first if the interface is the same.
        self.device = None;
        let device = Htb::install(interface, MAJOR, LEGACY)?;

        let link = self.link_rate.unwrap_or(UNLIMITED);
        device.set_class(LINK, ROOT, limits(link, link))?;
        device.set_class(LEGACY, LINK, limits(MIN_LEGACY_RATE.min(link), link))?;
        device.set_class(CONTROL, LINK, limits(link, link))?;
        // Without this kernel module, the class keeps its FIFO.
        let _ = device.set_queue(LEGACY, "fq_codel");

        // The existing classes are added level by level, because each needs its parent.
        let metalinks = self.children_of(&[LINK]);
        let queues = self.children_of(&metalinks);
        let processes = self.children_of(&queues);
        // Metalinks and queues get their limits from `set_rate`. A process is limited only by its ancestors.
        for (classes, ceiling) in [(metalinks, NO_RATE), (queues, NO_RATE), (processes, UNLIMITED)] {
            for class in classes {
                device.set_class(class, self.parents[&class], limits(NO_RATE, ceiling))?;
            }
        }
        self.device = Some(device);
        Ok(())
    }

    fn children_of(&self, parents: &[u16]) -> Vec<u16> {
        self.parents.iter().filter(|(_, parent)| parents.contains(parent)).map(|(class, _)| *class).collect()
    }

    /// The name of the interface, if another tool has replaced its queueing discipline.
    pub(super) fn replaced_on(&self) -> Option<String> {
        self.device.as_ref()?.replaced_on()
    }

    /// Adds the classes of a metalink, which has no rate yet.
    pub(super) fn add_metalink(&mut self, queues: &[Queue]) -> io::Result<MetalinkClasses> {
        let mut classes = MetalinkClasses { own: self.add(LINK, NO_RATE)?, queues: Vec::new() };
        for queue in queues {
            let class = self.add(classes.own, NO_RATE).inspect_err(|_| self.remove_metalink(&classes))?;
            classes.queues.push(QueueClass { class, share: queue.share });
        }
        Ok(classes)
    }

    /// Sets the rate of a metalink, bit/s. Each queue is guaranteed its share, and may borrow the rest.
    pub(super) fn set_rate(&self, classes: &MetalinkClasses, rate: u64) -> io::Result<()> {
        let Some(device) = &self.device else { return Ok(()) };
        let whole = Limits { overhead: VLAN_TAG, ..limits(rate, rate) };
        device.set_class(classes.own, LINK, whole)?;

        let total_shares: u64 = classes.queues.iter().map(|queue| u64::from(queue.share)).sum();
        for queue in &classes.queues {
            let guaranteed = rate / total_shares * u64::from(queue.share);
            device.set_class(queue.class, classes.own, Limits { rate: guaranteed, ..whole })?;
        }
        Ok(())
    }

    /// Removes the classes of a metalink and of its processes, children before their parents.
    pub(super) fn remove_metalink(&mut self, classes: &MetalinkClasses) {
        let processes: Vec<_> = self.processes.extract_if(|key, _| classes.contains(key)).collect();
        for (_, process) in processes {
            self.remove(process.class);
        }
        for queue in &classes.queues {
            self.remove(queue.class);
        }
        self.remove(classes.own);
    }

    /// Adds a socket to its process's class. Returns the value of a packet's priority that selects the class.
    pub(super) fn join(&mut self, key: ProcessKey) -> io::Result<u32> {
        if let Some(process) = self.processes.get_mut(&key) {
            process.sockets += 1;
            return Ok(htb::class_id(MAJOR, process.class));
        }

        let class = self.add(key.queue_class, UNLIMITED)?;
        self.processes.insert(key, ProcessClass { class, sockets: 1 });
        Ok(htb::class_id(MAJOR, class))
    }

    /// Takes a socket out of its process's class. The class is removed with its last socket.
    pub(super) fn leave(&mut self, key: ProcessKey) {
        let Some(process) = self.processes.get_mut(&key) else { return };
        process.sockets -= 1;
        if process.sockets == 0 {
            let class = process.class;
            self.processes.remove(&key);
            self.remove(class);
        }
    }

    /// Adds a class without a rate of its own, and returns its number.
    fn add(&mut self, parent: u16, ceiling: u64) -> io::Result<u16> {
        let class =
            self.next_free_class().ok_or_else(|| io::Error::other("all classes of the interface are in use"))?;
        if let Some(device) = &self.device {
            device.set_class(class, parent, limits(NO_RATE, ceiling))?;
        }

        self.parents.insert(class, parent);
        self.last = class;
        Ok(class)
    }

    /// The first number after `last`, wrapping around, that neither a fixed class nor an added one has.
    fn next_free_class(&self) -> Option<u16> {
        let after_last = (self.last..u16::MAX).map(|class| class + 1);
        let mut candidates = after_last.chain(0..=self.last);
        candidates.find(|class| *class > CONTROL && !self.parents.contains_key(class))
    }

    fn remove(&mut self, class: u16) {
        let Some(parent) = self.parents.remove(&class) else { return };
        let Some(device) = &self.device else { return };
        if let Err(error) = device.remove_class(class, parent) {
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
    fn a_process_has_one_class_in_each_queue_while_it_has_sockets_there() {
        let mut queues = Queues::default();
        let metalink = queues.add_metalink(&["a", "b"].map(|name| Queue { name: name.into(), share: 1 })).unwrap();
        let [own, other_queue, other_process] =
            [(0, 7), (1, 7), (0, 8)].map(|(queue, pid)| metalink.process_key(queue, pid));
        let class = queues.join(own).unwrap();
        assert_eq!(queues.join(own).unwrap(), class);
        assert!([other_queue, other_process].iter().all(|&key| queues.join(key).unwrap() != class));
        queues.leave(own);
        assert_eq!(queues.parents.len(), 6);
        queues.leave(own);
        assert_eq!(queues.parents.len(), 5);
        queues.remove_metalink(&metalink);
        assert!(queues.parents.is_empty() && queues.processes.is_empty());
    }

    #[test]
    fn classes_are_reused_and_run_out() {
        let mut queues = Queues::default();
        let process = |pid| ProcessKey { queue_class: LINK, pid };
        let joined = (0..).take_while(|&pid| queues.join(process(pid)).is_ok()).count();
        assert_eq!(joined, usize::from(u16::MAX - CONTROL));
        queues.leave(process(0));
        assert_eq!(queues.join(process(-1)).unwrap(), htb::class_id(MAJOR, CONTROL + 1));
    }
}
