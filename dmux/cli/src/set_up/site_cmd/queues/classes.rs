//! The classes of a queue, and the `tc` commands that create them.
//!
//! ```text
//!   root, with the queue's rate ─┬─ metalinks: 256 classes, chosen by the MLI, in turn
//!                                ├─ control, with a reserve ── one class for each kind of frame, in turn
//!                                └─ best effort, with a reserve
//! ```
//!
//! HTB first serves the classes that are within their own rates, which are the reserves. The rest of the root's rate goes
//! to the classes in the order of the drawing.

use dmux_controller::internal::switch_input::{FIRST_METALINK_CLASS, ROOT_CLASS};

/// The number of classes for metalinks; a power of two. A gateway assigns its MLIs in sequence, so two metalinks share a
/// class only if a multiple of this number lies between them. No process has to run `tc` when a lease begins.
pub(super) const METALINK_CLASSES: u16 = 256;
/// The parent of the classes of control frames.
const CONTROL_CLASS: u16 = 3;
/// The rate of a class that should only borrow, in bit/s. HTB refuses 0.
const NEXT_TO_NOTHING: u64 = 1000;

/// The classes that hold frames, with their minor numbers. Each kind of control frame has its own, so that a flood of one
/// kind displaces no other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u16)]
pub(super) enum Class {
    /// The first of the classes of metalinks.
    Metalinks = FIRST_METALINK_CLASS,
    BestEffort = 4,
    /// ARP and neighbour discovery.
    Neighbours = 5,
    /// The control messages of protocol routers and members.
    Registrations = 6,
    /// Probes and health checks.
    Probes = 7,
    /// The discovery and the control messages of endpoints.
    Endpoints = 8,
    Bfd = 9,
    Bgp = 10,
    Raft = 11,
}

impl Class {
    const CONTROL: [Self; 7] =
        [Self::Neighbours, Self::Registrations, Self::Probes, Self::Endpoints, Self::Bfd, Self::Bgp, Self::Raft];

    /// The order in which classes borrow from the root, the lowest number first.
    fn priority(self) -> u8 {
        match self {
            Self::Metalinks => 0,
            Self::Neighbours
            | Self::Registrations
            | Self::Probes
            | Self::Endpoints
            | Self::Bfd
            | Self::Bgp
            | Self::Raft => 1,
            Self::BestEffort => 2,
        }
    }
}

/// An HTB discipline with these classes. Rates are in bit/s.
pub(super) struct PriorityQueue<'a> {
    pub device: &'a str,
    pub handle: u16,
    pub rate: u64,
    /// The parts of the rate in which control frames and best effort precede metalinks.
    pub reserved_for_control: u64,
    pub reserved_for_best_effort: u64,
    /// Bytes that are added to the length of each frame.
    pub overhead: u16,
    /// Bytes that may pass at once, to make up for a late timer.
    pub burst: u64,
    /// Bytes that a class may send in its turn, with the overhead. It must be at least a frame.
    pub quantum: u64,
    /// [`METALINK_CLASSES`], or 1 if all metalinks share a class.
    pub metalink_classes: u16,
}

impl PriorityQueue<'_> {
    /// The shell commands that replace the device's root discipline. `leaf` gives the discipline of each class.
    pub fn commands(&self, leaf: impl Fn(Class) -> String) -> Vec<String> {
        let Self { device, handle, overhead, .. } = self;
        let root = self.class_id(ROOT_CLASS);
        let control = self.class_id(CONTROL_CLASS);
        let default = Class::BestEffort as u16;

        // The overhead is that of a size table, because HTB's own `overhead` does not count in a class's turn.
        let mut commands = vec![
            format!("tc qdisc delete dev {device} root 2>/dev/null || true"),
            format!(
                "tc qdisc add dev {device} root handle {handle:x}: stab overhead {overhead} htb default {default:x}"
            ),
            format!("tc {}", self.add_class(&format!("{handle:x}:"), &root, self.rate)),
            format!("tc {}", self.add_class(&root, &control, self.reserved_for_control)),
        ];

        let controls = Class::CONTROL.map(|class| (class, &control, 0));
        for (class, parent, reserve) in
            controls.into_iter().chain([(Class::BestEffort, &root, self.reserved_for_best_effort)])
        {
            let id = self.class_id(class as u16);
            commands.push(format!("tc {} prio {}", self.add_class(parent, &id, reserve), class.priority()));
            commands.push(format!("tc qdisc add dev {device} parent {id} {}", leaf(class)));
        }

        // One process creates the classes of metalinks, because hundreds would take seconds.
        let last = FIRST_METALINK_CLASS + self.metalink_classes - 1;
        commands.extend([
            format!("for minor in $(printf '%x ' $(seq {FIRST_METALINK_CLASS} {last})); do"),
            format!(
                "  echo {} prio {}",
                self.add_class(&root, &format!("{handle:x}:$minor"), 0),
                Class::Metalinks.priority()
            ),
            format!("  echo qdisc add dev {device} parent {handle:x}:$minor {}", leaf(Class::Metalinks)),
            "done | tc -batch -".to_owned(),
        ]);
        commands
    }

    /// A class as `tc` names it.
    pub fn class_id(&self, minor: u16) -> String {
        format!("{:x}:{minor:x}", self.handle)
    }

    /// The arguments of `tc` for a class with its own `rate`. It borrows from its parent what it needs beyond that.
    fn add_class(&self, parent: &str, id: &str, rate: u64) -> String {
        let Self { device, rate: ceiling, burst, quantum, .. } = self;
        let own =
            if rate == 0 { format!("rate {NEXT_TO_NOTHING}bit") } else { format!("rate {rate}bit burst {burst}") };
        let limits = format!("ceil {ceiling}bit cburst {burst} quantum {quantum}");
        format!("class add dev {device} parent {parent} classid {id} htb {own} {limits}")
    }
}
