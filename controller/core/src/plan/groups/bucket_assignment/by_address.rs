//! Assigns the hash buckets of an anycast group to its backend servers (*members*), without any state.
//! `bucket_assignment.rs` uses it for all but very large groups.
//!
//! The result depends only on the members' addresses and weights. So a client reaches the same server through groups at
//! several ports, and through every gateway with the same members. The method is rendezvous hashing with quotas:
//!
//! 1. Each server gets a *quota*: its share of the buckets by weight. Without quotas, three equal members would share
//!    64 buckets with a standard deviation of a sixth.
//! 2. The buckets are divided into [`CLASSES`] by their number, and each pair of a class and a server gets a
//!    pseudorandom score.
//! 3. The pairs are visited from the lowest score on. The server takes as many free buckets of the class as its quota
//!    still allows.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddrV4};

use dmux_wire::splitmix::mix;

/// Buckets whose numbers are equal modulo this have the same scores, so that clients keep their member when the table
/// is doubled for more members. The size of the smallest table.
const CLASSES: usize = 64;

/// A server, or one of the ports of a server.
struct Candidate {
    seed: u64,
    weight: u64,
}

/// A candidate's claim to the buckets of a class. The lowest claim is served first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Claim {
    score: u64,
    /// The pseudorandom number behind the score.
    random: u64,
    class: usize,
    /// The candidate's index.
    candidate: usize,
}

/// The member of each bucket, for members with these weights. The buckets are first distributed over the hosts, and
/// then those of each host over its ports.
pub(super) fn assign_buckets(
    members: impl Iterator<Item = (SocketAddrV4, u16)>,
    buckets: usize,
) -> Vec<Option<SocketAddrV4>> {
    let mut ports_by_host: BTreeMap<Ipv4Addr, Vec<(SocketAddrV4, u64)>> = BTreeMap::new();
    for (member, weight) in members {
        ports_by_host.entry(*member.ip()).or_default().push((member, weight.into()));
    }

    let mut hosts = Vec::with_capacity(ports_by_host.len());
    for (host, members) in &ports_by_host {
        let weight = members.iter().map(|(_, weight)| weight).sum();
        hosts.push(Candidate { seed: mix(host.to_bits().into()), weight });
    }
    let buckets_by_host = distribute((0..buckets).collect(), &hosts);

    let mut owners = vec![None; buckets];
    for (members, buckets_of_host) in ports_by_host.values().zip(buckets_by_host) {
        let ports: Vec<_> =
            members.iter().map(|&(member, weight)| Candidate { seed: mix(member.port().into()), weight }).collect();
        for ((member, _), buckets_of_port) in members.iter().zip(distribute(buckets_of_host, &ports)) {
            for bucket in buckets_of_port {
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
    let mut missing = quotas(buckets.len(), candidates);

    let mut free_by_class = vec![Vec::new(); CLASSES];
    for bucket in buckets {
        free_by_class[bucket % CLASSES].push(bucket);
    }

    let mut claims = Vec::with_capacity(CLASSES * candidates.len());
    for (class, free) in free_by_class.iter_mut().enumerate().filter(|(_, free)| !free.is_empty()) {
        free.sort_unstable_by_key(|&bucket| position(bucket));
        for (candidate, &Candidate { seed, weight }) in candidates.iter().enumerate() {
            let random = mix(seed ^ mix(class as u64 + 1));
            claims.push(Claim { score: score(random, weight), random, class, candidate });
        }
    }
    claims.sort_unstable();

    let mut shares = vec![Vec::new(); candidates.len()];
    for Claim { random, class, candidate, .. } in claims {
        let free = &mut free_by_class[class];
        let count = free.len().min(missing[candidate]);
        if count > 0 {
            missing[candidate] -= count;
            take_adjacent(free, mix(random), count, &mut shares[candidate]);
        }
    }
    shares
}

/// Moves `count` buckets from `free` to `share`: those from the [`position`] `start` on, continued at the beginning if
/// necessary. `free` is sorted by position, and stays so.
fn take_adjacent(free: &mut Vec<usize>, start: u64, count: usize, share: &mut Vec<usize>) {
    let first = free.partition_point(|&bucket| position(bucket) < start) % free.len();
    free.rotate_left(first);
    share.extend(free.drain(..count));

    // The rotation has moved the buckets before `first` to the end. Those that are left return to the front.
    let wrapped = first.min(free.len());
    free.rotate_right(wrapped);
}

/// The position of a bucket within its class. The buckets of a doubled table lie between those of the smaller one, next
/// to the bucket that had the same clients.
fn position(bucket: usize) -> u64 {
    ((bucket / CLASSES) as u64).reverse_bits()
}

/// The score of a class and a candidate, the lowest first: an exponentially distributed number, divided by the weight.
/// Then a candidate is the first for a share of the buckets in proportion to its weight.
fn score(random: u64, weight: u64) -> u64 {
    // This is -log2(random / 2^64) with 32 fractional bits. It is interpolated linearly, because floating-point
    // logarithms differ between machines.
    let random = random | 1;
    let zeros = random.leading_zeros();
    let fraction = (random << zeros << 1) >> 32;
    let logarithm = (u64::from(zeros + 1) << 32) - fraction;

    // The shift keeps precision in the division. The result is at most 64 << 57, which is 2^63.
    (logarithm << 25) / weight.max(1)
}

/// The number of buckets of each candidate: its share by weight, rounded down or up. The sum is `buckets`.
fn quotas(buckets: usize, candidates: &[Candidate]) -> Vec<usize> {
    let total_weight = candidates.iter().map(|candidate| candidate.weight).sum::<u64>().max(1);
    let numerator = |candidate: &Candidate| buckets as u64 * candidate.weight;
    let mut quotas: Vec<_> =
        candidates.iter().map(|candidate| (numerator(candidate) / total_weight) as usize).collect();

    // The buckets that remain after rounding down go to the candidates with the largest remainders.
    let remaining = buckets - quotas.iter().sum::<usize>();
    let mut by_remainder: Vec<_> = (0..candidates.len()).collect();
    by_remainder.sort_unstable_by_key(|&n| (Reverse(numerator(&candidates[n]) % total_weight), candidates[n].seed));
    for n in by_remainder.into_iter().take(remaining) {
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
