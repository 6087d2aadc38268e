//! The Bloom filter of the multicast groups that have members in a *domain*, which is one router with its hosts (§4.1
//! of the paper on Free Riding Multicast). A router builds its [`OwnFilter`] from its hosts' joins, and announces it.
//! It keeps a [`GroupFilter`] of each other domain, to learn where to send a group's packets.
//!
//! A filter consists of pages, and all bits of a key are in one page, so a join changes one page whatever the filter's
//! size.
//!
//! ```text
//!  group, source ─▶ Key ─ salt ─▶ hash ─┬─ its highest `order` bits ─▶ one of 2^order pages
//!                                       └─ 8 further hashes ─────────▶ 8 bits in that page
//! ```

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use dmux_wire::splitmix::finalise;

/// A part of a filter, with 2,048 bits. Routers exchange filters page by page.
pub type Page = [u64; 32];
const PAGE_BITS: u64 = 8 * size_of::<Page>() as u64;
/// Number of bits that a key sets.
const HASHES: u64 = 8;
/// A filter grows when its pages have more keys than this on average. That leaves 20 bits for each key, for a false
/// positive rate of 1 in 7,000.
const KEYS_PER_PAGE: usize = 100;
/// A filter has at most 2 to this power pages.
const MAX_ORDER: u8 = 12;
/// The capacity of the largest filter.
pub const MAX_KEYS: usize = KEYS_PER_PAGE << MAX_ORDER;
/// A neighbour's page is refused if more than 60 % of its bits are ones. That takes 230 keys, which is thirteen
/// standard deviations above the mean.
const MAX_ONES: u32 = PAGE_BITS as u32 * 6 / 10;

/// The hash of a group with all its sources (*,G), or with one (S,G).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Key(u64);

impl Key {
    pub fn new(group: IpAddr, source: Option<IpAddr>) -> Self {
        let mut hash = 1;
        for address in [group].into_iter().chain(source) {
            let bits = match address {
                IpAddr::V4(address) => address.to_ipv6_mapped().to_bits(),
                IpAddr::V6(address) => address.to_bits(),
            };
            hash = finalise(hash ^ (bits >> 64) as u64);
            hash = finalise(hash ^ bits as u64);
        }
        Self(hash)
    }
}

/// The place of a page in its filter, as routers exchange it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct PageId {
    /// A secret of the routers, so that hosts cannot choose groups that fill one page.
    pub salt: u64,
    /// The filter has 2 to this power pages.
    pub order: u8,
    pub index: u16,
}

impl PageId {
    /// The number of the filter's pages. `None` if the filter is too large, or has no page with this index.
    pub fn page_count(&self) -> Option<usize> {
        if self.order > MAX_ORDER {
            return None;
        }
        let count = 1 << self.order;
        if usize::from(self.index) < count { Some(count) } else { None }
    }
}

/// A domain's filter. Copies share their pages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupFilter {
    salt: u64,
    pages: Vec<Arc<Page>>,
}

impl Default for GroupFilter {
    fn default() -> Self {
        Self { salt: 0, pages: vec![Arc::default()] }
    }
}

impl GroupFilter {
    /// Whether the key was added, or is a false positive.
    pub fn contains(&self, key: Key) -> bool {
        let hash = self.hash(key);
        let page = &self.pages[self.index(hash)];
        bits(hash).all(|(word, bit)| page[word] & bit != 0)
    }

    pub fn pages(&self) -> &[Arc<Page>] {
        &self.pages
    }

    /// The first page in which `other` differs from this filter, to be sent to the neighbour that has `other`. With
    /// another size or salt, that is page 0, whose id makes the neighbour adapt its filter.
    pub fn next_difference(&self, other: &Self) -> Option<(PageId, Arc<Page>)> {
        let is_comparable = self.salt == other.salt && self.pages.len() == other.pages.len();
        let index = if is_comparable { self.pages.iter().zip(&other.pages).position(|(a, b)| a != b)? } else { 0 };
        Some((PageId { salt: self.salt, order: self.order(), index: index as u16 }, self.pages[index].clone()))
    }

    /// Sets a page with a [valid id](PageId::page_count). After a change of size the other pages keep their groups
    /// until they are set as well, so that no stream pauses.
    pub fn set(&mut self, id: PageId, page: Arc<Page>) {
        // Another salt means a restart of the domain's router, or the first page of a new filter. No old bit is valid.
        if id.salt != self.salt {
            *self = Self { salt: id.salt, ..Self::default() };
        }

        // One more bit of the hash splits each page into two.
        while self.order() < id.order {
            self.pages = self.pages.iter().flat_map(|page| [page.clone(), page.clone()]).collect();
        }
        while self.order() > id.order {
            self.pages = self.pages.as_chunks().0.iter().map(merged).collect();
        }

        self.pages[usize::from(id.index)] = page;
    }

    fn order(&self) -> u8 {
        self.pages.len().ilog2() as u8
    }

    fn hash(&self, key: Key) -> u64 {
        finalise(key.0 ^ self.salt)
    }

    /// The highest bits of a hash select its page.
    fn index(&self, hash: u64) -> usize {
        // With a single page the shift is by all 64 bits, which `>>` does not allow.
        hash.unbounded_shr(u64::BITS - u32::from(self.order())) as usize
    }
}

/// The page with the keys of both. It is empty if it would be overfull, so that a neighbour cannot fill a filter by
/// shrinking it.
fn merged([a, b]: &[Arc<Page>; 2]) -> Arc<Page> {
    let page = std::array::from_fn(|word| a[word] | b[word]);
    Arc::new(if is_overfull(&page) { Page::default() } else { page })
}

/// Whether a page has more ones than an honest router sets. Such a page would attract the packets of many groups.
pub fn is_overfull(page: &Page) -> bool {
    page.iter().map(|word| word.count_ones()).sum::<u32>() > MAX_ONES
}

/// The bits of a hash in its page, each as the index of a word and a mask.
fn bits(hash: u64) -> impl Iterator<Item = (usize, u64)> {
    (0..HASHES)
        .map(move |n| finalise(hash.wrapping_add(n)) % PAGE_BITS)
        .map(|bit| ((bit / 64) as usize, 1 << (bit % 64)))
}

/// The filter of this domain, with the keys from which it is made.
#[derive(Debug)]
pub struct OwnFilter {
    filter: GroupFilter,
    /// Number of hosts for each hash.
    counts: BTreeMap<u64, usize>,
    has_changed: bool,
}

impl OwnFilter {
    pub fn new(salt: u64) -> Self {
        Self { filter: GroupFilter { salt, ..GroupFilter::default() }, counts: BTreeMap::new(), has_changed: true }
    }

    /// Counts a host that wants this key.
    pub fn add(&mut self, key: Key) {
        let hash = self.filter.hash(key);
        let count = self.counts.entry(hash).or_default();
        *count += 1;
        if *count == 1 {
            self.rebuild(hash);
        }
    }

    /// Undoes one [`add`](Self::add). The key leaves the filter with its last host.
    pub fn remove(&mut self, key: Key) {
        let hash = self.filter.hash(key);
        if let Some(count @ 2..) = self.counts.get_mut(&hash) {
            *count -= 1;
        } else {
            self.counts.remove(&hash);
            self.rebuild(hash);
        }
    }

    /// Whether [`take_change`](Self::take_change) would return the filter.
    pub fn has_changed(&self) -> bool {
        self.has_changed
    }

    /// The filter, if it has changed since the last call.
    pub fn take_change(&mut self) -> Option<GroupFilter> {
        if !self.has_changed {
            return None;
        }
        self.has_changed = false;
        Some(self.filter.clone())
    }

    /// Computes the page of a hash that was added or removed, or all pages if the filter needs another size.
    fn rebuild(&mut self, changed: u64) {
        self.has_changed = true;
        let needed = self.counts.len().div_ceil(KEYS_PER_PAGE).next_power_of_two().min(1 << MAX_ORDER);
        let present = self.filter.pages.len();

        // It shrinks late, so that one group that comes and goes does not change all pages each time.
        if needed > present || 4 * needed <= present {
            self.filter.pages.resize(needed, Arc::default());
            for index in 0..needed {
                self.rebuild_page(index);
            }
        } else {
            self.rebuild_page(self.filter.index(changed));
        }
    }

    fn rebuild_page(&mut self, index: usize) {
        // The hashes of a page begin with the same bits, so they are consecutive in `counts`.
        let lowest = (index as u64).unbounded_shl(u64::BITS - u32::from(self.filter.order()));
        let hashes = self.counts.range(lowest..).map(|(hash, _)| *hash);

        let mut page = Page::default();
        for (word, bit) in hashes.take_while(|hash| self.filter.index(*hash) == index).flat_map(bits) {
            page[word] |= bit;
        }
        self.filter.pages[index] = Arc::new(page);
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    fn key(n: u32) -> Key {
        Key::new(Ipv4Addr::from_bits(0xef00_0000 + n).into(), None)
    }

    /// Copies the changes page by page, and checks after each that no group of `kept` is missing. Returns their number.
    fn transfer(own: &mut OwnFilter, copy: &mut GroupFilter, kept: u32) -> usize {
        let filter = own.take_change().unwrap();
        let mut pages = 0;
        while let Some((id, page)) = filter.next_difference(copy) {
            assert!(!is_overfull(&page));
            copy.set(id, page);
            assert!((0..kept).all(|n| copy.contains(key(n))));
            pages += 1;
        }
        assert_eq!(*copy, filter);
        pages
    }

    #[test]
    fn no_group_is_missing_while_a_filter_grows_and_shrinks() {
        let mut own = OwnFilter::new(7);
        let mut copy = GroupFilter::default();
        (0..50).for_each(|n| own.add(key(n)));
        assert_eq!(transfer(&mut own, &mut copy, 0), 1);
        (50..1599).for_each(|n| own.add(key(n)));
        assert_eq!(transfer(&mut own, &mut copy, 50), 16);
        own.add(key(1599));
        assert_eq!(transfer(&mut own, &mut copy, 1599), 1);
        let false_positives = (2000..202_000).filter(|n| copy.contains(key(*n))).count();
        assert!(false_positives < 60, "{false_positives}");
        (400..1600).for_each(|n| own.remove(key(n)));
        assert_eq!(transfer(&mut own, &mut copy, 0), 4);
        assert!((0..400).all(|n| copy.contains(key(n))) && !copy.contains(key(400)));
    }

    #[test]
    fn a_group_stays_until_its_last_host_has_left() {
        let mut own = OwnFilter::new(7);
        own.add(key(1));
        own.add(key(1));
        own.remove(key(1));
        assert!(own.take_change().unwrap().contains(key(1)));
        own.remove(key(1));
        assert!(!own.take_change().unwrap().contains(key(1)));
    }
}
