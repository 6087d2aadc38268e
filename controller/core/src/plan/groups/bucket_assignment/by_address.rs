//! Stateless assignment of a group's buckets: it depends only on the members' addresses and weights. So a client
//! reaches the same server through groups at several ports, and through every gateway with the same members.
//!
//! Rendezvous hashing with quotas. Each bucket and address have a pseudorandom score; in the order of these scores,
//! addresses get buckets until each has its share by weight. Without quotas, three equal members would have 64 buckets
//! with a standard deviation of a sixth.

use dmux_wire::splitmix::mix;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddrV4};

/// Buckets whose numbers are equal modulo this have the same scores, so that clients keep their member when the table
/// is doubled for more members. The size of the smallest table.
const CLASSES: usize = 64;

/// A server, or one of the ports of a server.
struct Candidate {
    seed: u64,
    weight: u64,
}

/// The member of each bucket. Members with the same address share its buckets.
pub(super) fn assign_buckets(
    members: impl Iterator<Item = (SocketAddrV4, u16)>,
    buckets: usize,
) -> Vec<Option<SocketAddrV4>> {
    let mut hosts: BTreeMap<Ipv4Addr, Vec<(SocketAddrV4, u64)>> = BTreeMap::new();
    for (member, weight) in members {
        hosts.entry(*member.ip()).or_default().push((member, weight.into()));
    }
    let host = |(address, members): (&Ipv4Addr, &Vec<(SocketAddrV4, u64)>)| Candidate {
        seed: mix(address.to_bits().into()),
        weight: members.iter().map(|(_, weight)| weight).sum(),
    };
    let candidates: Vec<_> = hosts.iter().map(host).collect();
    let mut owners = vec![None; buckets];
    for (members, share) in hosts.values().zip(distribute((0..buckets).collect(), &candidates)) {
        let port = |&(member, weight): &(SocketAddrV4, u64)| Candidate { seed: mix(member.port().into()), weight };
        let ports: Vec<_> = members.iter().map(port).collect();
        for ((member, _), share) in members.iter().zip(distribute(share, &ports)) {
            for bucket in share {
                owners[bucket] = Some(*member);
            }
        }
    }
    owners
}

/// Distributes buckets over the candidates. Returns the buckets of each.
fn distribute(buckets: Vec<usize>, candidates: &[Candidate]) -> Vec<Vec<usize>> {
    if candidates.len() == 1 {
        return vec![buckets];
    }
    let mut room = quotas(buckets.len(), candidates);
    let mut classes = vec![Vec::new(); CLASSES];
    for bucket in buckets {
        classes[bucket % CLASSES].push(bucket);
    }
    let mut pairs = Vec::with_capacity(CLASSES * candidates.len());
    for (class, free) in classes.iter_mut().enumerate().filter(|(_, free)| !free.is_empty()) {
        free.sort_unstable_by_key(|&bucket| position(bucket));
        for (n, candidate) in candidates.iter().enumerate() {
            let random = mix(candidate.seed ^ mix(class as u64 + 1));
            pairs.push((score(random, candidate.weight), random, class, n));
        }
    }
    pairs.sort_unstable();
    let mut shares = vec![Vec::new(); candidates.len()];
    for (_, random, class, n) in pairs {
        let free = &mut classes[class];
        let taken = free.len().min(room[n]);
        if taken > 0 {
            room[n] -= taken;
            let start = mix(random);
            let first = free.partition_point(|&bucket| position(bucket) < start) % free.len();
            free.rotate_left(first);
            shares[n].extend(free.drain(..taken));
            // Restores the order.
            let wrapped = first.min(free.len());
            free.rotate_right(wrapped);
        }
    }
    shares
}

/// The position of a bucket within its class. The buckets of a doubled table lie between those of the smaller one, next
/// to the bucket that had the same clients.
fn position(bucket: usize) -> u64 {
    ((bucket / CLASSES) as u64).reverse_bits()
}

/// The score of a bucket and a candidate, the lowest first: an exponentially distributed number, divided by the weight.
/// Then a candidate is the first for a share of the buckets in proportion to its weight.
fn score(random: u64, weight: u64) -> u64 {
    // The binary logarithm with 32 fractional bits, by linear interpolation: floating-point logarithms differ between
    // machines.
    let random = random | 1;
    let zeros = random.leading_zeros();
    let fraction = (random << zeros << 1) >> 32;
    let logarithm = (u64::from(zeros + 1) << 32) - fraction;
    // At most 64 << 57, which is 2^63.
    (logarithm << 25) / weight.max(1)
}

/// The number of buckets of each candidate: its share by weight, rounded down or up. The sum is `buckets`.
fn quotas(buckets: usize, candidates: &[Candidate]) -> Vec<usize> {
    let total = candidates.iter().map(|candidate| candidate.weight).sum::<u64>().max(1);
    let exact = |candidate: &Candidate| buckets as u64 * candidate.weight;
    let mut quotas: Vec<_> = candidates.iter().map(|candidate| (exact(candidate) / total) as usize).collect();
    let mut by_remainder: Vec<_> = (0..candidates.len()).collect();
    by_remainder.sort_unstable_by_key(|&n| (Reverse(exact(&candidates[n]) % total), candidates[n].seed));
    let left = buckets - quotas.iter().sum::<usize>();
    for n in by_remainder.into_iter().take(left) {
        quotas[n] += 1;
    }
    quotas
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Repetitions with other addresses.
    const SEEDS: u64 = 20;

    /// Equal members with pseudorandom addresses.
    fn servers(seed: u64, count: usize) -> Vec<(SocketAddrV4, u16)> {
        let address = |n: usize| Ipv4Addr::from_bits((mix(seed << 32 | n as u64) >> 32) as u32);
        (0..count).map(|n| (SocketAddrV4::new(address(n), 80), 1)).collect()
    }

    fn assigned(members: &[(SocketAddrV4, u16)], buckets: usize) -> Vec<SocketAddrV4> {
        assign_buckets(members.iter().copied(), buckets).into_iter().collect::<Option<_>>().unwrap()
    }

    fn share(owners: &[SocketAddrV4], of: SocketAddrV4) -> usize {
        owners.iter().filter(|owner| **owner == of).count()
    }

    /// The share of clients with another member, in per mille. The larger table has a multiple of the smaller one's
    /// buckets.
    fn moved(before: &[SocketAddrV4], after: &[SocketAddrV4]) -> usize {
        let buckets = before.len().max(after.len());
        let differs = |bucket: &usize| before[bucket % before.len()] != after[bucket % after.len()];
        (0..buckets).filter(differs).count() * 1000 / buckets
    }

    #[test]
    fn each_server_gets_its_share_to_within_one_bucket() {
        for seed in 0..SEEDS {
            let mut members = servers(seed, 2 + seed as usize * 3);
            for (n, (_, weight)) in members.iter_mut().enumerate() {
                *weight = 1 + (mix(seed ^ n as u64) % 5) as u16;
            }
            let total: usize = members.iter().map(|(_, weight)| usize::from(*weight)).sum();
            let owners = assigned(&members, 2048);
            for &(member, weight) in &members {
                let exact = 2048 * usize::from(weight);
                let share = share(&owners, member);
                assert!((exact / total..=exact.div_ceil(total)).contains(&share), "{share} of {exact}/{total}");
            }
        }
    }

    #[test]
    fn another_server_moves_few_clients_even_if_the_table_grows() {
        // At best, one in `count` clients moves, to the new server.
        for (count, before, after) in
            [(3, 64, 64), (4, 64, 128), (5, 128, 128), (7, 128, 256), (13, 256, 512), (26, 512, 1024), (52, 1024, 2048)]
        {
            let moved = (0..SEEDS).map(|seed| {
                let members = servers(seed, count);
                moved(&assigned(&members[1..], before), &assigned(&members, after))
            });
            let average = moved.sum::<usize>() / SEEDS as usize;
            assert!(average < 1000 / count + 100, "{average} of 1000 clients move with {count} servers");
        }
    }

    #[test]
    fn ports_of_one_server_share_its_clients() {
        let two = servers(1, 2);
        let ports = |ports: std::ops::Range<u16>| -> Vec<_> {
            ports.map(|port| (SocketAddrV4::new(*two[0].0.ip(), port), 1)).chain([(two[1].0, 50)]).collect()
        };
        let [before, after] = [ports(8000..8050), ports(8001..8051)].map(|members| assigned(&members, 2048));
        let shares: Vec<_> = (8000..8050).map(|port| share(&before, ports(port..port + 1)[0].0)).collect();
        assert!(shares.iter().all(|share| (20..=21).contains(share)), "{shares:?}");
        let hosts = |owners: &[SocketAddrV4]| owners.iter().map(|owner| *owner.ip()).collect::<Vec<_>>();
        assert_eq!(hosts(&before), hosts(&after));
        let moved = moved(&before, &after);
        assert!(moved < 100, "{moved} of 1000 clients move with one port of fifty");
    }
}
