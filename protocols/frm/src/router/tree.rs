//! The delivery tree of a multicast packet, as a Bloom filter of its edges (§4.2 of the paper on Free Riding
//! Multicast). A *domain* is one router with its hosts. The sender's router [encodes](encode) the paths to all domains
//! with members. Each further router sends a copy to the neighbours whose edges are in the filter.
//!
//! An edge is hashed with the whole path before it, and this hash is its *trail*. For the path from the sender over the
//! routers A and B to the hosts of C:
//!
//! ```text
//!  edge          its trail
//!  sender → A    a = a random number     It is not in the filter: the sender gives the packet to A itself.
//!  A → B         b = step(a, B)
//!  B → C         c = step(b, C)
//!  C → hosts         hosts_edge(c)
//! ```
//!
//! The header carries the trail of the last edge, from which a router computes those of the next edges.
//!
//! A copy that a false positive has led astray has a trail of its own, so it meets neither the tree nor its own path
//! again. That is the effect of the bit permutations of Särelä et al. ("Forwarding anomalies in Bloom filter-based
//! multicast", 2011). At most half of the bits are ones, so the copy passes each further edge with a probability of 1
//! in 256 at most, and dies out.

use std::collections::BTreeSet;

use dmux_wire::splitmix::finalise;
use serde::{Deserialize, Serialize};

use super::routes::{Domain, MAX_PATH};
use crate::DropReason;

/// Bits that an edge sets.
const HASHES: u64 = 8;
/// A filter has 16 bits for each edge, twice as many as the edge sets. So at most half of its bits are ones.
const BYTES_PER_EDGE: usize = 2;
/// Bounds of a filter's length. Short filters would have few distinct patterns.
const MIN_FILTER: usize = 16;
const MAX_FILTER: usize = 64;
/// Stands for a domain's own hosts at the end of the last edge. It has more than 32 bits, so it is no domain's address.
const TO_HOSTS: u64 = 1 << 32;

/// Maximum number of domains against which a tree is checked. With many more, almost no tree would pass.
pub const MAX_CHECKED: usize = 256;

/// The header of a packet between routers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tree {
    /// The hash of the path so far.
    #[serde(with = "postcard::fixint::be")]
    trail: u64,
    /// Number of edges on that path.
    hops: u8,
    filter: Vec<u8>,
}

impl Tree {
    /// Refuses the headers that could cause a storm or a loop.
    pub fn check(&self) -> Result<(), DropReason> {
        if usize::from(self.hops) > MAX_PATH {
            return Err(DropReason::RoutingLoop);
        }
        if !(MIN_FILTER..=MAX_FILTER).contains(&self.filter.len()) {
            return Err(DropReason::Malformed);
        }
        let ones: u32 = self.filter.iter().map(|byte| byte.count_ones()).sum();
        if ones as usize > self.filter.len() * 8 / 2 {
            return Err(DropReason::FullFilter);
        }
        Ok(())
    }

    /// Whether the packet is for the hosts of the domain that has it.
    pub fn reaches_hosts(&self) -> bool {
        self.contains(hosts_edge(self.trail))
    }

    /// The header for a neighbour, if the edge to it is in the tree.
    pub fn towards(&self, neighbour: Domain) -> Option<Self> {
        let trail = step(self.trail, &neighbour);
        if !self.contains(trail) {
            return None;
        }
        Some(Self { trail, hops: self.hops + 1, filter: self.filter.clone() })
    }

    fn contains(&self, edge: u64) -> bool {
        bits(edge, self.filter.len()).all(|(byte, bit)| self.filter[byte] & bit != 0)
    }

    /// The tree of these paths, which begin after the first hop. `trail` is that hop's: the random `a` above.
    fn of(paths: &[&[Domain]], trail: u64) -> Self {
        let edges: BTreeSet<u64> = paths.iter().flat_map(|path| edges(trail, path)).collect();
        let mut filter = vec![0; MIN_FILTER.max(edges.len() * BYTES_PER_EDGE)];
        let length = filter.len();
        for (byte, bit) in edges.into_iter().flat_map(|edge| bits(edge, length)) {
            filter[byte] |= bit;
        }
        Self { trail, hops: 1, filter }
    }

    /// Whether false positives could take the packet to any hosts other than those at the ends of the paths. Such hosts
    /// might get it twice. The sender does not know the links off the tree, so it assumes that all these `domains` are
    /// neighbours.
    fn has_duplicates(&self, paths: &[&[Domain]], domains: &[Domain]) -> bool {
        let trail_of = |path: &[Domain]| path.iter().fold(self.trail, step);
        let ends: BTreeSet<_> = paths.iter().copied().map(trail_of).collect();
        let mut seen: BTreeSet<_> =
            paths.iter().flat_map(|path| (0..=path.len()).map(|length| trail_of(&path[..length]))).collect();

        // From each domain on the tree, all edges in the filter are followed.
        let mut unvisited = Vec::from_iter(seen.iter().copied());
        while let Some(trail) = unvisited.pop() {
            if self.contains(hosts_edge(trail)) && !ends.contains(&trail) {
                return true;
            }
            for next in domains {
                let edge = step(trail, next);
                if self.contains(edge) && seen.insert(edge) {
                    unvisited.push(edge);
                }
            }
        }
        false
    }
}

/// The hash of the edge from the end of a trail to that domain's hosts.
fn hosts_edge(trail: u64) -> u64 {
    finalise(trail ^ TO_HOSTS)
}

/// The hash of the edge from the end of a trail to the next domain, which is also the new trail.
fn step(trail: u64, next: &Domain) -> u64 {
    finalise(trail ^ u64::from(next.to_bits()))
}

/// The hashes of a path's edges, with that to the hosts at its end.
fn edges(mut trail: u64, path: &[Domain]) -> Vec<u64> {
    let mut edges = Vec::new();
    for next in path {
        trail = step(trail, next);
        edges.push(trail);
    }
    edges.push(hosts_edge(trail));
    edges
}

/// The bits of an edge in a filter of this length, each as the index of a byte and a mask.
fn bits(edge: u64, bytes: usize) -> impl Iterator<Item = (usize, u8)> {
    (0..HASHES)
        .map(move |n| finalise(edge.wrapping_add(n)) % (8 * bytes as u64))
        .map(|bit| (bit as usize / 8, 1 << (bit % 8)))
}

/// Merges paths into trees, each with the neighbour that gets it. A neighbour gets several trees if its edges exceed
/// one filter. Each path begins with a neighbour, and ends with a domain that has members.
///
/// A *salt* is the random trail of a tree's first edge. Salts are derived from `salt` until no false positive leads to
/// the hosts of one of `domains`.
pub fn encode(paths: Vec<&[Domain]>, domains: &[Domain], mut salt: u64) -> Vec<(Domain, Tree)> {
    let mut trees = Vec::new();
    for branch in branches(paths) {
        // Each salt gives other false positives. Most give no duplicate, as long as `domains` keeps to `MAX_CHECKED`.
        let tree = loop {
            salt = finalise(salt.wrapping_add(1));
            let tree = Tree::of(&branch.paths, salt);
            if !tree.has_duplicates(&branch.paths, domains) {
                break tree;
            }
        };
        trees.push((branch.neighbour, tree));
    }
    trees
}

/// Paths through one neighbour whose edges fit into one filter.
struct Branch<'a> {
    neighbour: Domain,
    /// The paths after the neighbour, and the number of their distinct edges.
    paths: Vec<&'a [Domain]>,
    edges: usize,
}

/// Groups the paths by their first hop, and splits a group that is too large for one filter.
fn branches(mut paths: Vec<&[Domain]>) -> Vec<Branch<'_>> {
    // In this order, each path shares the most edges with the one before it.
    paths.sort_unstable();

    let mut branches: Vec<Branch<'_>> = Vec::new();
    for (&neighbour, rest) in paths.into_iter().filter_map(<[Domain]>::split_first) {
        // The last edge leads to the hosts.
        let own_edges = rest.len() + 1;
        if let Some(branch) = branches.last_mut()
            && branch.neighbour == neighbour
        {
            let shared =
                branch.paths.last().map_or(0, |last| last.iter().zip(rest).take_while(|(a, b)| a == b).count());
            let edges = branch.edges + own_edges - shared;
            if edges * BYTES_PER_EDGE <= MAX_FILTER {
                branch.edges = edges;
                branch.paths.push(rest);
                continue;
            }
        }
        branches.push(Branch { neighbour, paths: vec![rest], edges: own_edges });
    }
    branches
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Forwards a packet. Returns the domains that pass it to their hosts, and the number of its copies.
    fn flood(neighbours: impl Fn(Domain) -> Vec<Domain>, first: Domain, tree: Tree) -> (Vec<Domain>, usize) {
        let mut reached = Vec::new();
        let mut copies = 0;
        let mut under_way = vec![(first, tree)];
        while let Some((at, tree)) = under_way.pop() {
            copies += 1;
            if tree.check().is_ok() {
                reached.extend(tree.reaches_hosts().then_some(at));
                under_way.extend(neighbours(at).into_iter().filter_map(|to| Some((to, tree.towards(to)?))));
            }
        }
        (reached, copies)
    }

    proptest! {
        #[test]
        fn fuzz_headers(trail: u64, hops in 0..30_u8, filter in prop::collection::vec(any::<u8>(), 0..80)) {
            let neighbours = |_| (0..64).map(Domain::from_bits).collect();
            prop_assert!(flood(neighbours, Domain::UNSPECIFIED, Tree { trail, hops, filter }).1 < 50, "a storm");
        }

        #[test]
        fn each_member_domain_gets_one_copy(
            parents in prop::collection::vec((any::<prop::sample::Index>(), any::<bool>()), 1..200),
            salt: u64,
        ) {
            let mut paths = vec![Vec::new()];
            for (parent, _) in &parents {
                paths.push([&parent.get(&paths)[..], &[Domain::from_bits(paths.len() as u32)]].concat());
            }
            let members = paths[1..].iter().zip(&parents).filter(|(_, (_, is_member))| *is_member);
            let members: Vec<&[Domain]> = members.map(|(path, _)| &path[..]).collect();
            let domains: Vec<_> = (0..paths.len() as u32).map(Domain::from_bits).collect();
            let trees = encode(members.clone(), &domains, salt).into_iter();
            let mut reached: Vec<_> = trees.flat_map(|(first, tree)| flood(|_| domains.clone(), first, tree).0).collect();
            reached.sort_unstable();
            prop_assert_eq!(reached, members.iter().map(|path| path[path.len() - 1]).collect::<Vec<_>>());
        }
    }

    #[test]
    fn the_fullest_filters_cause_no_storm_and_fuller_ones_are_refused() {
        let neighbours = |_| (0..64).map(Domain::from_bits).collect();
        let copies = |n| {
            flood(neighbours, Domain::UNSPECIFIED, Tree { trail: finalise(n), hops: 1, filter: vec![0x55; MAX_FILTER] })
                .1
        };
        let all: usize = (0..1000).map(copies).sum();
        assert!((1100..1500).contains(&all), "{all}: a quarter of the copies have a successor");
        let check = |hops, filter: &[u8]| Tree { trail: 1, hops, filter: filter.to_vec() }.check();
        assert_eq!(check(1, &[0xff; MAX_FILTER]), Err(DropReason::FullFilter));
        assert_eq!(check(1, &[0x57; MIN_FILTER]), Err(DropReason::FullFilter));
        assert_eq!(check(u8::MAX, &[1; MIN_FILTER]), Err(DropReason::RoutingLoop));
        assert_eq!([check(1, &[]), check(1, &[0; MAX_FILTER + 1])], [Err(DropReason::Malformed); 2]);
    }
}
