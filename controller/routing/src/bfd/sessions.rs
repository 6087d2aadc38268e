//! The sessions of a gateway, and the check of received packets (RFC 5880 §6.8.6, RFC 5881 §5).

use std::collections::{BTreeMap, HashMap};
use std::mem::{Discriminant, discriminant};
use std::net::Ipv4Addr;
use std::num::NonZeroU32;
use std::time::Duration;

use super::{Packet, Rejected, Session, State, TTL};

/// A session to each neighbour, by its address.
#[derive(Debug, Default)]
pub struct Sessions {
    sessions: BTreeMap<Ipv4Addr, Session>,
    /// Ignored packets, by the variant alone: its values come from outside and have no bound.
    rejected: HashMap<Discriminant<Rejected>, u64>,
}

impl Sessions {
    /// Adds a session. `discriminator` is random.
    pub fn add(&mut self, neighbour: Ipv4Addr, interval: Duration, discriminator: NonZeroU32) {
        self.sessions.insert(neighbour, Session::new(interval, discriminator));
    }

    /// Removes a session, without a message to the neighbour.
    pub fn remove(&mut self, neighbour: Ipv4Addr) {
        self.sessions.remove(&neighbour);
    }

    /// Handles the payload of a UDP packet that arrived at the port of control packets. An error is the reason for
    /// ignoring it.
    pub fn receive(&mut self, now: Duration, from: Ipv4Addr, ttl: u8, payload: &[u8]) -> Result<(), Rejected> {
        let result = self.select(from, ttl, payload).map(|(session, packet)| session.receive(now, &packet));
        if let Err(reason) = result {
            *self.rejected.entry(discriminant(&reason)).or_default() += 1;
        }
        result
    }

    fn select(&mut self, from: Ipv4Addr, ttl: u8, payload: &[u8]) -> Result<(&mut Session, Packet), Rejected> {
        if ttl != TTL {
            return Err(Rejected::Ttl(ttl));
        }
        let packet = Packet::decode(payload)?;
        let session = self.sessions.get_mut(&from).ok_or(Rejected::UnknownNeighbour)?;
        match packet.your_discriminator {
            Some(yours) if yours != session.discriminator() => Err(Rejected::UnknownSession(yours.get())),
            None if matches!(packet.state, State::Init | State::Up) => Err(Rejected::MissingSession(packet.state)),
            _ => Ok((session, packet)),
        }
    }

    /// The packets that are due, by receiver. To be called again at [`Sessions::deadline`]. `random` determines the
    /// time of the next ones.
    pub fn poll(&mut self, now: Duration, random: u8) -> Vec<(Ipv4Addr, Packet)> {
        let mut due = Vec::new();
        for (neighbour, session) in &mut self.sessions {
            while let Some(packet) = session.poll(now, random) {
                due.push((*neighbour, packet));
            }
        }
        due
    }

    /// Time of the next call of [`Sessions::poll`], if no packet arrives before.
    #[must_use]
    pub fn deadline(&self) -> Option<Duration> {
        self.sessions.values().filter_map(Session::deadline).min()
    }

    /// The sessions by the neighbour's address.
    pub fn iter(&self) -> impl Iterator<Item = (Ipv4Addr, &Session)> {
        self.sessions.iter().map(|(neighbour, session)| (*neighbour, session))
    }

    /// Number of packets that were ignored for this reason. The reason's values are not compared.
    #[must_use]
    pub fn rejected(&self, reason: &Rejected) -> u64 {
        self.rejected.get(&discriminant(reason)).copied().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEIGHBOUR: Ipv4Addr = Ipv4Addr::new(10, 0, 1, 254);
    const NOW: Duration = Duration::from_secs(7);

    fn number(value: u32) -> NonZeroU32 {
        NonZeroU32::new(value).unwrap()
    }

    fn sessions() -> Sessions {
        let mut sessions = Sessions::default();
        sessions.add(NEIGHBOUR, Duration::from_millis(100), number(1));
        sessions
    }

    /// The first packet of a neighbour's session.
    fn first_packet() -> Packet {
        Session::new(Duration::from_millis(100), number(2)).poll(NOW, 0).unwrap()
    }

    #[test]
    fn two_ends_bring_the_session_up() {
        let (mut here, mut there) = (sessions(), Sessions::default());
        let own = Ipv4Addr::new(10, 0, 1, 10);
        there.add(own, Duration::from_millis(50), number(1));
        // Each round delivers the packets of one end. Three are enough: Down, Init, Up.
        for _ in 0..3 {
            for (_, packet) in here.poll(NOW, 0) {
                there.receive(NOW, own, 255, &packet.encode()).unwrap();
            }
            for (_, packet) in there.poll(NOW, 0) {
                here.receive(NOW, NEIGHBOUR, 255, &packet.encode()).unwrap();
            }
        }
        let states = |sessions: &Sessions| sessions.iter().map(|(_, session)| session.state()).collect::<Vec<_>>();
        assert_eq!((states(&here), states(&there)), (vec![State::Up], vec![State::Up]));
    }

    #[test]
    fn packets_from_elsewhere_are_rejected_and_counted() {
        let mut sessions = sessions();
        let stranger = Ipv4Addr::new(10, 0, 1, 77);
        let packet = first_packet();
        let bytes = packet.encode();
        assert_eq!(sessions.receive(NOW, NEIGHBOUR, 254, &bytes), Err(Rejected::Ttl(254)));
        assert_eq!(sessions.receive(NOW, NEIGHBOUR, 1, &bytes), Err(Rejected::Ttl(1)));
        assert_eq!(sessions.receive(NOW, stranger, 255, &bytes), Err(Rejected::UnknownNeighbour));
        let other = Packet { your_discriminator: Some(number(9)), ..packet }.encode();
        assert_eq!(sessions.receive(NOW, NEIGHBOUR, 255, &other), Err(Rejected::UnknownSession(9)));
        for state in [State::Init, State::Up] {
            let bytes = Packet { state, ..packet }.encode();
            assert_eq!(sessions.receive(NOW, NEIGHBOUR, 255, &bytes), Err(Rejected::MissingSession(state)));
        }
        assert_eq!(sessions.receive(NOW, NEIGHBOUR, 255, b"?"), Err(Rejected::Truncated(1)));

        assert_eq!(sessions.rejected(&Rejected::Ttl(0)), 2);
        assert_eq!(sessions.rejected(&Rejected::MissingSession(State::Up)), 2);
        assert_eq!(sessions.rejected(&Rejected::ZeroMultiplier), 0);
        assert!(sessions.iter().all(|(_, session)| session.state() == State::Down));
    }
}
