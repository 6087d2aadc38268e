//! The probes, and the choice of a site.

use super::*;
use crate::core::probe::Health;

const STEP: Duration = Duration::from_millis(50);

/// Runs agents that reach each other, and whose switches forward. Returns their actions other than probes.
fn run(agents: &mut [&mut Agent], time: Duration) -> Vec<Action> {
    run_with_mtu(agents, time, usize::MAX)
}

/// The same in tunnels that lose longer packets.
fn run_with_mtu(agents: &mut [&mut Agent], time: Duration, mtu: usize) -> Vec<Action> {
    let mut others = Vec::new();
    for _ in 0..time.as_millis() / STEP.as_millis() {
        let mut probes = VecDeque::new();
        for Agent { core, now } in agents.iter_mut() {
            *now += STEP;
            if core.map.is_site(core.map.own) {
                core.on_switch_frame(*now);
            }
            for action in core.tick(*now) {
                match action {
                    Action::Probe { machine, probe } => probes.push_back((core.map.own, machine, probe)),
                    other => others.push(other),
                }
            }
        }

        while let Some((from, to, probe)) = probes.pop_front() {
            let Some(Agent { core, now }) = agents.iter_mut().find(|agent| agent.core.map.own == to) else { continue };
            let packet = probe.packet(from, to).unwrap();
            if packet.len() > mtu {
                continue;
            }
            let verdict = core.on_packet(*now, Hop::Tunnel(from), &Packet::parse(&packet).unwrap());
            if let Ok(Verdict::Probe { machine, answer: Some(probe), .. }) = verdict {
                probes.push_back((to, machine, probe));
            }
        }
    }
    others
}

fn without_paris(own: Ipv4Addr) -> Map {
    let mut map = map(own);
    map.sites.retain(|site| site.machine != PARIS);
    map
}

#[test]
fn a_probe_has_the_format_of_earlier_releases() {
    let payload = [0b1011, 0, 0, 0, 0, 0, 0, 0, 5, 0, 0, 0, 0, 0, 0, 0, 7];
    let health = Health { forwards: true, is_undrained: false, has_controller: true };
    let probe =
        Probe { is_answer: true, health, requested_at: Duration::from_micros(5), digest: 7, ..Probe::default() };
    assert_eq!(Probe::parse(&payload), Ok(probe));
    assert_eq!(Ipv4::parse(&probe.packet(BERLIN, LAPTOP).unwrap()).unwrap().payload, payload);
}

#[test]
fn a_busy_client_moves_within_a_second_and_tells_its_router() {
    let [mut berlin, mut paris, mut laptop] = [BERLIN, PARIS, LAPTOP].map(Agent::of);
    run(&mut [&mut berlin, &mut paris, &mut laptop], Duration::from_secs(2));
    let keepalive = udp(&at(LAPTOP, 9), SERVICE);
    assert_eq!(laptop.pass(Hop::Kernel, &keepalive), Ok(Hop::Tunnel(BERLIN)));

    let actions = run(&mut [&mut paris, &mut laptop], Duration::from_secs(1));
    assert_eq!(laptop.pass(Hop::Kernel, &keepalive), Ok(Hop::Tunnel(PARIS)));
    assert!(actions.contains(&Action::Keepalive(keepalive)));
}

#[test]
fn an_idle_machine_learns_of_a_new_site_without_a_probe_of_its_own() {
    let [mut berlin, mut laptop] = [BERLIN, LAPTOP].map(Agent::of);
    berlin.core.set_map(without_paris(BERLIN));
    laptop.core.set_map(without_paris(LAPTOP));
    run(&mut [&mut berlin, &mut laptop], Duration::from_secs(3));
    assert!(!laptop.core.status(laptop.now).is_map_disputed);

    berlin.core.set_map(map(BERLIN));
    run(&mut [&mut berlin, &mut laptop], STEP);
    assert!(laptop.core.status(laptop.now).is_map_disputed);
}

#[test]
fn an_idle_machine_reports_a_silent_site_until_it_answers_again() {
    let [mut berlin, mut paris, mut laptop] = [BERLIN, PARIS, LAPTOP].map(Agent::of);
    run(&mut [&mut berlin, &mut paris, &mut laptop], Duration::from_secs(2));
    assert!(laptop.core.status(laptop.now).silent_sites.is_empty());

    run(&mut [&mut berlin, &mut laptop], Duration::from_secs(11));
    assert_eq!(laptop.core.status(laptop.now).silent_sites, [PARIS]);

    run(&mut [&mut berlin, &mut paris, &mut laptop], Duration::from_secs(2));
    assert!(laptop.core.status(laptop.now).silent_sites.is_empty());
}

#[test]
fn a_revoked_site_cannot_talk_a_dispute_away() {
    let [mut berlin, mut revoked, mut laptop] = [BERLIN, PARIS, LAPTOP].map(Agent::of);
    berlin.core.set_map(without_paris(BERLIN));
    for _ in 0..30 {
        laptop.core.sites.probe_often(PARIS);
        run(&mut [&mut berlin, &mut revoked, &mut laptop], Duration::from_secs(1));
        assert!(laptop.core.status(laptop.now).is_map_disputed);
    }

    laptop.core.set_map(without_paris(LAPTOP));
    assert!(!laptop.core.status(laptop.now).is_map_disputed);
}

#[test]
fn a_machine_without_sites_changes_its_port_and_a_site_does_not() {
    assert!(run(&mut [&mut Agent::of(LAPTOP)], NEW_PORT_AFTER).contains(&Action::ChangePort));
    assert!(!run(&mut [&mut Agent::of(BERLIN)], NEW_PORT_AFTER).contains(&Action::ChangePort));
}

#[test]
fn both_ends_learn_the_mtu_of_their_tunnel_and_follow_its_changes() {
    let [mut berlin, mut member] = [BERLIN, MEMBER].map(Agent::of);
    for (passes, expected) in [(1350, 1340), (1250, 1220), (1500, 1440)] {
        run_with_mtu(&mut [&mut berlin, &mut member], Duration::from_secs(305), passes);
        assert_eq!(member.core.mtu(Hop::Tunnel(BERLIN)), Some(expected));
        assert_eq!(berlin.core.mtu(Hop::Tunnel(MEMBER)), Some(expected));
    }
}

#[test]
fn an_agent_of_an_earlier_release_has_no_mtu_so_it_gets_no_parts() {
    let [mut berlin, mut member] = [BERLIN, MEMBER].map(Agent::of);
    run(&mut [&mut berlin, &mut member], Duration::from_secs(1));
    assert!(berlin.core.mtu(Hop::Tunnel(MEMBER)).is_some());

    let earlier = Probe::default().packet(MEMBER, BERLIN).unwrap();
    berlin.core.on_packet(berlin.now, Hop::Tunnel(MEMBER), &Packet::parse(&earlier).unwrap()).unwrap();
    assert_eq!(berlin.core.mtu(Hop::Tunnel(MEMBER)), None);
}
