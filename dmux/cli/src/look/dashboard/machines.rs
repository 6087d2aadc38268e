//! The joined machines of a gateway on the map. Pure. The browser gets their numbers and a few of them, however many
//! there are.

use dmux_api::v1::Machine;
use serde::Serialize;

use crate::listing::MachineState;

/// Maximum number of machines that are drawn at one gateway.
const MAX_MARKS: usize = 7;

/// A machine that is drawn.
#[derive(Debug, Serialize)]
struct Mark {
    state: MachineState,
    machine: Machine,
}

/// The machines at one gateway.
#[derive(Debug, Default, Serialize)]
pub(super) struct MachinesAtGateway {
    connected: usize,
    silent: usize,
    revoked: usize,
    /// The worst states come first, so that one fault among thousands of machines is drawn.
    marks: Vec<Mark>,
}

impl MachinesAtGateway {
    /// Counts a machine. Of machines in the same state, the earlier ones are drawn.
    pub(super) fn add(&mut self, machine: &Machine) {
        let state = MachineState::of(machine);
        match state {
            MachineState::Connected => self.connected += 1,
            MachineState::Silent => self.silent += 1,
            MachineState::Revoked => self.revoked += 1,
        }

        let position = self.marks.partition_point(|mark| mark.state >= state);
        if position < MAX_MARKS {
            self.marks.insert(position, Mark { state, machine: machine.clone() });
            self.marks.truncate(MAX_MARKS);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thousands_of_machines_are_counted_and_the_faulty_ones_are_drawn() {
        let mut at_gateway = MachinesAtGateway::default();
        for number in 0..4000 {
            let source = "203.0.113.9:4000".to_owned();
            at_gateway.add(&Machine { name: format!("host{number}"), source, ..Machine::default() });
        }
        at_gateway.add(&Machine { name: "asleep".into(), ..Machine::default() });
        at_gateway.add(&Machine { name: "stolen".into(), revoked: true, ..Machine::default() });

        assert_eq!((at_gateway.connected, at_gateway.silent, at_gateway.revoked), (4000, 1, 1));
        let names: Vec<_> = at_gateway.marks.iter().map(|mark| mark.machine.name.as_str()).collect();
        assert_eq!(names, ["stolen", "asleep", "host0", "host1", "host2", "host3", "host4"]);
    }
}
