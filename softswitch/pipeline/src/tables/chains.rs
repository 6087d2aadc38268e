//! Buckets of a [table with priorities](super::tuple_space). That table finds entries by their value and mask. A
//! *bucket* has the entries in which both are equal, so that they differ only by priority or by the bounds of their
//! range fields. An entry is known here by its number, and its contents are in the table's [`Records`]. Its
//! [*rank*](Records::rank) is its priority, made unique; of all matching entries, the one with the highest rank wins.
//!
//! A small bucket is one *chain*: a linked list of entries, highest rank first. A large bucket is *split* by one range
//! field. Each entry's range is divided into *blocks*, as a range of addresses is into prefixes: a block of *order* n
//! has 2ⁿ values and is aligned. Each block has a chain.
//!
//! ```text
//!   range 3..=12  =  [3]  [4 5 6 7]  [8 9 10 11]  [12]        the entry is in four chains
//! ```
//! A value lies in one block of each order, so a search visits at most one chain per order, for any number and overlap
//! of ranges.

use std::collections::BTreeSet;

use super::bits::Key;
use super::map::Map;
use super::record::Records;
use crate::numbers::ones;

/// Maximum length of a chain that is not split.
const MAX_UNSPLIT: usize = 12;
/// Number of block sizes: 2^0 to 2^128.
const ORDERS: usize = 129;
/// The position after the last link of a chain, and the head of an empty chain.
const END: u32 = u32::MAX;

/// An entry that matches a packet, and its rank.
#[derive(Debug, Clone, Copy)]
pub(super) struct Match {
    pub rank: u64,
    pub entry: u32,
}

#[derive(Debug, Clone, Copy)]
struct Link {
    rank: u64,
    entry: u32,
    next: u32,
}

/// The position of a link, and that of the link before it in its chain.
struct LinkPosition {
    previous: Option<u32>,
    at: u32,
}

/// The links of all chains of a bucket, in one array. A chain is known by its head, the position of its first link.
#[derive(Default)]
struct Links {
    all: Vec<Link>,
    /// Positions of unused links.
    free: Vec<u32>,
}

impl Links {
    /// Adds an entry to a chain, after those of at least its rank.
    fn insert(&mut self, head: &mut u32, rank: u64, entry: u32) {
        let mut previous = None;
        let mut next = *head;
        while next != END && self.all[next as usize].rank >= rank {
            previous = Some(next);
            next = self.all[next as usize].next;
        }

        let new = self.allocate(Link { rank, entry, next });
        self.set_next(head, previous, new);
    }

    fn allocate(&mut self, link: Link) -> u32 {
        if let Some(at) = self.free.pop() {
            self.all[at as usize] = link;
            return at;
        }
        self.all.push(link);
        self.all.len() as u32 - 1
    }

    /// Makes `next` follow the link `previous`, or begin the chain.
    fn set_next(&mut self, head: &mut u32, previous: Option<u32>, next: u32) {
        match previous {
            Some(previous) => self.all[previous as usize].next = next,
            None => *head = next,
        }
    }

    /// The first link of a chain whose entry is wanted.
    fn find(&self, head: u32, is_wanted: impl Fn(u32) -> bool) -> Option<LinkPosition> {
        let mut previous = None;
        let mut at = head;
        while at != END {
            let link = &self.all[at as usize];
            if is_wanted(link.entry) {
                return Some(LinkPosition { previous, at });
            }
            previous = Some(at);
            at = link.next;
        }
        None
    }

    fn remove(&mut self, head: &mut u32, entry: u32) {
        let Some(LinkPosition { previous, at }) = self.find(*head, |other| other == entry) else { return };
        self.set_next(head, previous, self.all[at as usize].next);
        self.free.push(at);
    }

    fn replace(&mut self, head: u32, old: u32, new: u32) {
        if let Some(found) = self.find(head, |entry| entry == old) {
            self.all[found.at as usize].entry = new;
        }
    }

    /// The links of the chain that begins at `at`.
    fn iter(&self, mut at: u32) -> impl Iterator<Item = &Link> {
        std::iter::from_fn(move || {
            // `END` is beyond the array.
            let link = self.all.get(at as usize)?;
            at = link.next;
            Some(link)
        })
    }

    /// The first link of a chain with a rank above `min_rank` whose entry matches.
    #[inline]
    fn first_match(&self, head: u32, min_rank: u64, matches: impl Fn(u32) -> bool) -> Option<Match> {
        for link in self.iter(head) {
            if link.rank <= min_rank {
                break;
            }
            if matches(link.entry) {
                return Some(Match { rank: link.rank, entry: link.entry });
            }
        }
        None
    }
}

/// The 2^`order` values from `number << order` on.
#[derive(Clone, Copy)]
struct Block {
    order: u32,
    number: u128,
}

impl Block {
    #[inline]
    fn containing(value: u128, order: u32) -> Self {
        Self { order, number: value.checked_shr(order).unwrap_or(0) }
    }
}

/// Divides the range `low..=high` of a field of `width` bits into the fewest blocks, lowest values first.
fn for_each_block((low, high): (u128, u128), width: u32, visit: &mut impl FnMut(Block)) {
    let mut first = low;
    loop {
        // The largest block that is aligned at `first` and ends within the range.
        let mut order = first.trailing_zeros().min(width);
        while ones(order) > high - first {
            order -= 1;
        }
        visit(Block::containing(first, order));

        let last = first + ones(order);
        if last >= high {
            return;
        }
        first = last + 1;
    }
}

/// The chains of a split bucket.
struct Blocks {
    /// The index among the range fields of the one that the bucket is split by, and its width.
    field: usize,
    width: u32,
    /// Chain numbers by the hash of their block. They begin at 1, because a map cannot hold 0. Blocks with equal hashes
    /// share a chain. This is correct because the search compares every link.
    chains: Map,
    /// The head of each chain, at its number minus 1.
    heads: Vec<u32>,
    /// Numbers of unused chains.
    free_chains: Vec<u32>,
    /// Number of links in blocks of each order.
    links_by_order: Box<[u32; ORDERS]>,
    /// The orders with any links, smallest first.
    used_orders: Vec<u8>,
}

impl Blocks {
    fn new(field: usize, width: u32) -> Self {
        Self {
            field,
            width,
            chains: Map::default(),
            heads: Vec::new(),
            free_chains: Vec::new(),
            links_by_order: Box::new([0; ORDERS]),
            used_orders: Vec::new(),
        }
    }

    #[inline]
    fn hash(&self, block: Block) -> u64 {
        block.number.mix(self.chains.seed ^ u64::from(block.order) << 57)
    }

    /// The head of a block's chain; `None` if no entry has the block.
    #[inline]
    fn head(&self, block: Block) -> Option<u32> {
        let chain = self.chains.first_with_hash(self.hash(block))?;
        Some(self.heads[chain as usize - 1])
    }

    fn all_heads(&self) -> impl Iterator<Item = u32> {
        self.chains.iter().map(|chain| self.heads[chain as usize - 1])
    }

    /// The number of a block's chain, which is created if there is none.
    fn chain_for(&mut self, block: Block) -> u32 {
        let hash = self.hash(block);
        if let Some(chain) = self.chains.first_with_hash(hash) {
            return chain;
        }

        // A chain is freed only when it is empty, so its head is `END`.
        let chain = self.free_chains.pop().unwrap_or_else(|| {
            self.heads.push(END);
            self.heads.len() as u32
        });
        self.chains.insert(hash, chain);
        chain
    }

    /// Adds an entry to the chain of each of its blocks.
    fn insert(&mut self, links: &mut Links, records: &Records, entry: u32) {
        let rank = records.rank(entry);
        for_each_block(records.range(entry, self.field), self.width, &mut |block| {
            let chain = self.chain_for(block);
            links.insert(&mut self.heads[chain as usize - 1], rank, entry);

            self.links_by_order[block.order as usize] += 1;
            if self.links_by_order[block.order as usize] == 1 {
                let at = self.used_orders.partition_point(|order| u32::from(*order) < block.order);
                self.used_orders.insert(at, block.order as u8);
            }
        });
    }

    /// Removes an entry from the chain of each of its blocks.
    fn remove(&mut self, links: &mut Links, records: &Records, entry: u32) {
        for_each_block(records.range(entry, self.field), self.width, &mut |block| {
            let hash = self.hash(block);
            let Some(chain) = self.chains.first_with_hash(hash) else { return };
            let head = &mut self.heads[chain as usize - 1];
            links.remove(head, entry);
            if *head == END {
                self.chains.remove(hash, chain);
                self.free_chains.push(chain);
            }

            self.links_by_order[block.order as usize] -= 1;
            if self.links_by_order[block.order as usize] == 0 {
                self.used_orders.retain(|order| u32::from(*order) != block.order);
            }
        });
    }

    /// The head of the first chain among the blocks of a range; [`END`] if none has one.
    fn first_head(&self, bounds: (u128, u128)) -> u32 {
        let mut head = END;
        for_each_block(bounds, self.width, &mut |block| {
            if head == END {
                head = self.head(block).unwrap_or(END);
            }
        });
        head
    }
}

/// Entries with equal value and mask.
pub(super) struct Bucket {
    links: Links,
    /// The head of the chain of all entries, until the bucket is split.
    head: u32,
    len: usize,
    /// The chains after the bucket has been split.
    blocks: Option<Blocks>,
}

impl Bucket {
    /// An empty bucket.
    pub(super) fn new() -> Self {
        Self { links: Links::default(), head: END, len: 0, blocks: None }
    }

    /// Number of entries.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// An arbitrary entry.
    pub(super) fn any_entry(&self) -> Option<u32> {
        let head = match &self.blocks {
            None => self.head,
            Some(blocks) => blocks.all_heads().next()?,
        };
        self.links.iter(head).next().map(|link| link.entry)
    }

    /// The matching entry of the highest rank above `min_rank`. `range_value` returns the packet's value of a range
    /// field, and `matches` whether all ranges of an entry contain the packet's values.
    #[inline]
    pub(super) fn lookup(
        &self,
        mut min_rank: u64,
        range_value: impl Fn(usize) -> u128,
        matches: impl Fn(u32) -> bool,
    ) -> Option<Match> {
        let Some(blocks) = &self.blocks else { return self.links.first_match(self.head, min_rank, &matches) };

        let value = range_value(blocks.field);
        let mut best = None;
        for order in &blocks.used_orders {
            if let Some(head) = blocks.head(Block::containing(value, u32::from(*order)))
                && let Some(found) = self.links.first_match(head, min_rank, &matches)
            {
                min_rank = found.rank;
                best = Some(found);
            }
        }
        best
    }

    /// The wanted entry, which has these bounds in its range fields.
    pub(super) fn find(&self, bounds: &[(u128, u128)], is_wanted: impl Fn(u32) -> bool) -> Option<u32> {
        let head = match &self.blocks {
            None => self.head,
            // An entry is in the chains of all its blocks, so any one of them will do.
            Some(blocks) => blocks.first_head(*bounds.get(blocks.field)?),
        };
        let found = self.links.find(head, is_wanted)?;
        Some(self.links.all[found.at as usize].entry)
    }

    /// Adds an entry. `widths` has the width of each range field, and 0 for the later pieces of a field that has
    /// several because it is wider than 128 bits.
    pub(super) fn insert(&mut self, entry: u32, records: &Records, widths: &[u32]) {
        self.len += 1;
        if let Some(blocks) = &mut self.blocks {
            blocks.insert(&mut self.links, records, entry);
            return;
        }

        self.links.insert(&mut self.head, records.rank(entry), entry);
        // Splitting is tried again each time the length has doubled, because the ranges may differ by then.
        if self.len > MAX_UNSPLIT && self.len.is_power_of_two() {
            self.split(records, widths);
        }
    }

    /// Splits the chain by the field with the most distinct ranges, if there are enough.
    fn split(&mut self, records: &Records, widths: &[u32]) {
        let entries: Vec<u32> = self.links.iter(self.head).map(|link| link.entry).collect();

        // The later pieces of wide fields are left out, because their bounds have no meaning alone.
        let fields = (0..widths.len()).filter(|field| widths[*field] != 0);
        let most_distinct = fields.map(|field| (distinct_ranges(&entries, field, records), field)).max();
        let Some((distinct, field)) = most_distinct else { return };
        if distinct <= MAX_UNSPLIT / 2 {
            return;
        }

        let mut blocks = Blocks::new(field, widths[field]);
        self.links = Links::default();
        self.head = END;
        // Lowest rank first, so that each insertion is at the front of its chain.
        for entry in entries.iter().rev() {
            blocks.insert(&mut self.links, records, *entry);
        }
        self.blocks = Some(blocks);
    }

    /// Removes an entry, which must be in the bucket.
    pub(super) fn remove(&mut self, entry: u32, records: &Records) {
        self.len -= 1;
        match &mut self.blocks {
            Some(blocks) => blocks.remove(&mut self.links, records, entry),
            None => self.links.remove(&mut self.head, entry),
        }
    }

    /// Replaces an entry with another one of the same key and rank.
    pub(super) fn replace(&mut self, old: u32, new: u32, records: &Records) {
        let Some(blocks) = &self.blocks else {
            self.links.replace(self.head, old, new);
            return;
        };
        for_each_block(records.range(old, blocks.field), blocks.width, &mut |block| {
            if let Some(head) = blocks.head(block) {
                self.links.replace(head, old, new);
            }
        });
    }

    /// Calls `visit` once with each entry.
    pub(super) fn for_each(&self, visit: &mut dyn FnMut(u32)) {
        let Some(blocks) = &self.blocks else {
            self.links.iter(self.head).for_each(|link| visit(link.entry));
            return;
        };

        // The set removes duplicates, because an entry may be in several chains.
        let mut entries = BTreeSet::new();
        for head in blocks.all_heads() {
            entries.extend(self.links.iter(head).map(|link| link.entry));
        }
        entries.into_iter().for_each(visit);
    }
}

/// The number of different ranges that the entries have in a field.
fn distinct_ranges(entries: &[u32], field: usize, records: &Records) -> usize {
    let mut ranges: Vec<_> = entries.iter().map(|entry| records.range(*entry, field)).collect();
    ranges.sort_unstable();
    ranges.dedup();
    ranges.len()
}
