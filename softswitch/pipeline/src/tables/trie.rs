//! The index of an lpm table: longest prefix match by a trie with steps of six bits, as in "Tree Bitmap" (Eatherton,
//! Varghese, Dittia 2004), with path compression as in a Patricia trie.
//!
//! The key is one bit string: the exact fields first, then the lpm field. So an entry is a prefix of the string, and
//! exact fields cost no more than longer prefixes. The trie holds only the numbers of entries. Their keys and prefix
//! lengths are in the table's [`Records`], where an entry's *record* is found by its number.
//!
//! ```text
//!   node at depth d (a multiple of 6); a step is the key's bits d..d+6
//!     prefixes: a bit for each prefix of d to d+5 bits   ─▶ the entries with these prefixes
//!     leaves:   a bit for each step with one entry below ─▶ these entries
//!     children: a bit for each step with more below      ─▶ nodes at any greater depth
//! ```
//! Each bitmap has a dense array, in which the index of a bit's element is the number of lower bits that are set.
//!
//! A search descends by the key alone and remembers the last prefix on the path. The bits that path compression has
//! skipped are compared at the end, with the key in that entry's record. If they first differ at bit `n`, the result is
//! the last entry on the same path with a prefix of at most `n` bits. So a search reads one node of 40 bytes for each
//! branching step, for any key width, and then the record. An update changes one or two nodes.
//!
//! Every node except the root has at least two children or entries.

use super::arena::Arena;
use super::bits::Key;
use super::record::Records;

/// Bits per step.
const STEP_BITS: u32 = 6;

/// For the upper five bits of a step: the bits in [`Node::prefixes`] of the six prefixes that match the step.
static MATCHING_PREFIXES: [u64; 32] = matching_prefixes();

const fn matching_prefixes() -> [u64; 32] {
    let mut bitmaps = [0; 32];
    let mut upper_bits = 0;
    while upper_bits < 32 {
        let mut length = 0;
        while length < STEP_BITS {
            let value = upper_bits >> (STEP_BITS - 1 - length);
            bitmaps[upper_bits] |= 1 << (1 << length | value);
            length += 1;
        }
        upper_bits += 1;
    }
    bitmaps
}

#[derive(Debug, Clone, Copy, Default)]
struct Node {
    /// Bitmap of the 64 next steps that lead to a child.
    children: u64,
    /// Bitmap of the prefixes that end at this node. One that has `n` bits after `depth`, with the value `v`, is bit
    /// `1 << n | v`. So a longer prefix has a higher bit.
    prefixes: u64,
    /// Bitmap of the 64 next steps that lead to a single entry.
    leaves: u64,
    /// Position of the array of children in [`Trie::nodes`].
    children_at: u32,
    /// Position of the array for `prefixes` in [`Trie::entries`], or the entry itself if there is only one.
    prefixes_at: u32,
    /// The same for `leaves`.
    leaves_at: u32,
    /// Number of key bits above the node.
    depth: u32,
}

impl Node {
    /// A node with one entry, at the depth where its prefix ends.
    fn with_entry<K: Key>(entry: u32, records: &Records) -> Self {
        let prefix_len = records.prefix_len(entry);
        let bit = prefix_bit(&records.packed::<K>(entry), records.key_words(), prefix_len);
        Self { prefixes: 1 << bit, prefixes_at: entry, depth: node_depth(prefix_len), ..Self::default() }
    }

    /// The position in [`Trie::nodes`] of the child that a step leads to.
    #[inline(always)]
    fn child(&self, step: u32) -> Option<u32> {
        if has_bit(self.children, step) { Some(self.children_at + bits_below(self.children, step)) } else { None }
    }
}

/// The position of a node in [`Trie::nodes`]; `None` for the root.
type NodePosition = Option<u32>;

/// The way from a node to one of its children.
#[derive(Clone, Copy)]
struct Edge {
    parent: NodePosition,
    step: u32,
}

/// The entries on a key's path. They match the key unless a skipped bit differs.
struct Candidates {
    /// The leaf at the end of the path.
    leaf: Option<u32>,
    /// The longest prefix in the nodes of the path.
    longest: Option<Prefix>,
}

#[derive(Clone, Copy)]
struct Prefix {
    entry: u32,
    length: u32,
}

/// The entries of an lpm table by their prefixes.
#[derive(Default)]
pub(crate) struct Trie {
    root: Node,
    nodes: Arena<Node>,
    entries: Arena<u32>,
    /// Whether the processor has a population-count instruction, which portable code must not assume.
    #[cfg(target_arch = "x86_64")]
    has_popcnt: bool,
    /// Number of entries.
    len: usize,
}

/// The six bits at a depth of a key of `words` words, counted from the top. Bits after the key's end are 0.
#[inline(always)]
fn step_at<K: Key>(key: &K, words: usize, depth: u32) -> u32 {
    let word = words - 1 - (depth / 64) as usize;
    let offset = depth % 64;
    let mut step = key.word(word) << offset >> (64 - STEP_BITS);
    let continues_in_next_word = offset > 64 - STEP_BITS && word > 0;
    if continues_in_next_word {
        step |= key.word(word - 1) >> (128 - STEP_BITS - offset);
    }
    step as u32
}

#[inline(always)]
fn has_bit(bitmap: u64, bit: u32) -> bool {
    bitmap >> bit & 1 != 0
}

/// The index of a bit's element in the bitmap's array.
#[inline(always)]
fn bits_below(bitmap: u64, bit: u32) -> u32 {
    (bitmap & ((1 << bit) - 1)).count_ones()
}

/// The depth of the node at which a prefix ends.
fn node_depth(prefix_len: u32) -> u32 {
    prefix_len / STEP_BITS * STEP_BITS
}

/// The bit of a prefix in [`Node::prefixes`].
fn prefix_bit<K: Key>(key: &K, words: usize, prefix_len: u32) -> u32 {
    let length = prefix_len % STEP_BITS;
    let value = step_at(key, words, node_depth(prefix_len)) >> (STEP_BITS - length);
    1 << length | value
}

impl Trie {
    /// An empty trie.
    pub(crate) fn new() -> Self {
        Self {
            #[cfg(target_arch = "x86_64")]
            has_popcnt: std::is_x86_feature_detected!("popcnt"),
            ..Self::default()
        }
    }

    /// The entry with the longest prefix that matches a packet's key.
    #[inline]
    pub(crate) fn lookup<K: Key>(&self, key: &K, records: &Records) -> Option<u32> {
        #[cfg(target_arch = "x86_64")]
        if self.has_popcnt {
            // SAFETY: the processor has the instruction.
            return unsafe { self.lookup_popcnt(key, records) };
        }
        self.search(key, records)
    }

    /// A second copy of the search, which the compiler may give the instruction.
    #[cfg(target_arch = "x86_64")]
    #[target_feature(enable = "popcnt")]
    fn lookup_popcnt<K: Key>(&self, key: &K, records: &Records) -> Option<u32> {
        self.search(key, records)
    }

    #[inline(always)]
    fn search<K: Key>(&self, key: &K, records: &Records) -> Option<u32> {
        let words = records.key_words();
        let Candidates { leaf, longest } = self.walk(key, words, u32::MAX);

        // The deepest candidate has the skipped bits of the whole path, so one comparison suffices.
        let common_len = if let Some(leaf) = leaf {
            let common_len = records.common_prefix_len(leaf, key);
            if common_len >= records.prefix_len(leaf) {
                return Some(leaf);
            }
            common_len
        } else {
            records.common_prefix_len(longest?.entry, key)
        };

        let longest = longest?;
        if longest.length <= common_len {
            return Some(longest.entry);
        }
        // A skipped bit differs within that prefix, so the search is repeated for the prefixes that end before the bit.
        let shorter = self.walk(key, words, common_len).longest?;
        Some(shorter.entry)
    }

    /// Descends by a key, and ignores the prefixes of more than `max_len` bits in the nodes.
    #[inline(always)]
    fn walk<K: Key>(&self, key: &K, words: usize, max_len: u32) -> Candidates {
        let mut node = &self.root;
        let mut leaf = None;
        // The last node with matching prefixes, and their bits.
        let mut best_node = node;
        let mut best_prefixes = 0;

        while node.depth <= max_len {
            let step = step_at(key, words, node.depth);
            let mut matching = node.prefixes & MATCHING_PREFIXES[(step >> 1) as usize & 31];
            let bits_left = max_len - node.depth;
            if bits_left < STEP_BITS - 1 {
                // Prefixes of up to n bits are the bits below 2 << n.
                matching &= (1 << (2 << bits_left)) - 1;
            }
            if matching != 0 {
                best_node = node;
                best_prefixes = matching;
            }

            let Some(child) = node.child(step) else {
                leaf = self.leaf(node, step);
                break;
            };
            node = self.nodes.get(child);
        }

        if best_prefixes == 0 {
            return Candidates { leaf, longest: None };
        }
        let bit = best_prefixes.ilog2();
        let entry = self.entry_of(best_node.prefixes, best_node.prefixes_at, bit);
        Candidates { leaf, longest: Some(Prefix { entry, length: best_node.depth + bit.ilog2() }) }
    }

    /// The entry with exactly this prefix.
    pub(crate) fn find<K: Key>(&self, key: &K, prefix_len: u32, records: &Records) -> Option<u32> {
        let words = records.key_words();
        let depth = node_depth(prefix_len);

        let mut node = &self.root;
        while node.depth < depth {
            let step = step_at(key, words, node.depth);
            if let Some(leaf) = self.leaf(node, step) {
                let is_same = records.prefix_len(leaf) == prefix_len && records.has_key(leaf, key);
                return is_same.then_some(leaf);
            }
            node = self.nodes.get(node.child(step)?);
        }

        let bit = prefix_bit(key, words, prefix_len);
        if node.depth != depth || !has_bit(node.prefixes, bit) {
            return None;
        }
        let entry = self.entry_of(node.prefixes, node.prefixes_at, bit);
        records.has_key(entry, key).then_some(entry)
    }

    /// Adds an entry. Its prefix must not exist yet.
    pub(crate) fn insert<K: Key>(&mut self, entry: u32, records: &Records) {
        self.len += 1;
        if self.len == 1 {
            self.root = Node::with_entry::<K>(entry, records);
            return;
        }

        let key = records.packed::<K>(entry);
        let words = records.key_words();
        let prefix_len = records.prefix_len(entry);
        let depth = node_depth(prefix_len);
        let common_len = self.common_len_on_path(&key, depth, records).min(prefix_len);

        let mut position = None;
        loop {
            // The node is a copy, because the arrays are borrowed while it changes.
            let mut node = *self.node(position);
            if node.depth > common_len {
                // The new prefix ends or branches off among the bits that the path skips.
                *self.node_mut(position) = self.new_parent::<K>(node, node_depth(common_len), entry, records);
                return;
            }
            if node.depth == depth {
                self.add_entry(&mut node.prefixes, &mut node.prefixes_at, prefix_bit(&key, words, prefix_len), entry);
                *self.node_mut(position) = node;
                return;
            }

            let step = step_at(&key, words, node.depth);
            if let Some(other) = self.leaf(&node, step) {
                // The step will lead to two entries, so its leaf becomes a child.
                self.remove_entry(&mut node.leaves, &mut node.leaves_at, step);
                self.add_child(&mut node, step, Node::with_entry::<K>(other, records));
                *self.node_mut(position) = node;
            }
            let Some(child) = node.child(step) else {
                self.add_entry(&mut node.leaves, &mut node.leaves_at, step, entry);
                *self.node_mut(position) = node;
                return;
            };
            position = Some(child);
        }
    }

    /// A node at `depth` that leads to the existing node `lower` and to a new entry.
    fn new_parent<K: Key>(&mut self, lower: Node, depth: u32, entry: u32, records: &Records) -> Node {
        let words = records.key_words();
        let mut parent = Node { depth, ..Node::default() };

        // All entries of the lower node have the same step here.
        let lower_entry = self.any_entry(&lower);
        let step = step_at(&records.packed::<K>(lower_entry), words, depth);
        let has_one_entry = lower.prefixes.is_power_of_two() && lower.children | lower.leaves == 0;
        if has_one_entry {
            self.add_entry(&mut parent.leaves, &mut parent.leaves_at, step, lower_entry);
        } else {
            self.add_child(&mut parent, step, lower);
        }

        let key = records.packed::<K>(entry);
        let prefix_len = records.prefix_len(entry);
        if depth == node_depth(prefix_len) {
            self.add_entry(&mut parent.prefixes, &mut parent.prefixes_at, prefix_bit(&key, words, prefix_len), entry);
        } else {
            self.add_entry(&mut parent.leaves, &mut parent.leaves_at, step_at(&key, words, depth), entry);
        }
        parent
    }

    /// Length in bits of the common prefix of the key and an entry at the end of its path, followed down to `depth`.
    fn common_len_on_path<K: Key>(&self, key: &K, depth: u32, records: &Records) -> u32 {
        let mut node = &self.root;
        while node.depth < depth {
            let step = step_at(key, records.key_words(), node.depth);
            if let Some(leaf) = self.leaf(node, step) {
                return records.common_prefix_len(leaf, key);
            }
            let Some(child) = node.child(step) else { break };
            node = self.nodes.get(child);
        }
        records.common_prefix_len(self.any_entry(node), key)
    }

    /// Removes an entry, which must exist.
    pub(crate) fn remove<K: Key>(&mut self, entry: u32, records: &Records) {
        let key = records.packed::<K>(entry);
        let words = records.key_words();
        let prefix_len = records.prefix_len(entry);
        self.len -= 1;

        let mut position = None;
        let mut edge = None;
        let changed = loop {
            let mut node = *self.node(position);
            if node.depth >= node_depth(prefix_len) {
                self.remove_entry(&mut node.prefixes, &mut node.prefixes_at, prefix_bit(&key, words, prefix_len));
                break node;
            }
            let step = step_at(&key, words, node.depth);
            let Some(child) = node.child(step) else {
                self.remove_entry(&mut node.leaves, &mut node.leaves_at, step);
                break node;
            };
            edge = Some(Edge { parent: position, step });
            position = Some(child);
        };

        *self.node_mut(position) = changed;
        self.compress::<K>(position, edge, records);
    }

    /// Replaces a node by its only child or entry, if it has only one. `edge` leads to the node, unless it is the root.
    fn compress<K: Key>(&mut self, position: NodePosition, edge: Option<Edge>, records: &Records) {
        let node = *self.node(position);
        if node.prefixes.count_ones() + node.children.count_ones() + node.leaves.count_ones() != 1 {
            return;
        }
        if node.children != 0 {
            *self.node_mut(position) = *self.nodes.get(node.children_at);
            self.nodes.remove(node.children_at, 1, 0);
            return;
        }

        let only_entry = self.any_entry(&node);
        let Some(edge) = edge else {
            self.root = Node::with_entry::<K>(only_entry, records);
            return;
        };

        // The entry becomes a leaf of the parent.
        let mut parent = *self.node(edge.parent);
        self.remove_child(&mut parent, edge.step);
        self.add_entry(&mut parent.leaves, &mut parent.leaves_at, edge.step, only_entry);
        *self.node_mut(edge.parent) = parent;
    }

    /// Replaces an existing entry with another one of the same prefix.
    pub(crate) fn replace<K: Key>(&mut self, old: u32, new: u32, records: &Records) {
        let key = records.packed::<K>(old);
        let words = records.key_words();
        let prefix_len = records.prefix_len(old);

        let mut position = None;
        let changed = loop {
            let mut node = *self.node(position);
            if node.depth >= node_depth(prefix_len) {
                self.replace_entry(node.prefixes, &mut node.prefixes_at, prefix_bit(&key, words, prefix_len), new);
                break node;
            }
            let step = step_at(&key, words, node.depth);
            let Some(child) = node.child(step) else {
                self.replace_entry(node.leaves, &mut node.leaves_at, step, new);
                break node;
            };
            position = Some(child);
        };
        *self.node_mut(position) = changed;
    }

    /// Calls `visit` with each entry.
    pub(crate) fn for_each(&self, visit: &mut dyn FnMut(u32)) {
        let mut unvisited = vec![&self.root];
        while let Some(node) = unvisited.pop() {
            let prefixes = self.entries_of(node.prefixes, &node.prefixes_at);
            let leaves = self.entries_of(node.leaves, &node.leaves_at);
            for entry in prefixes.iter().chain(leaves) {
                visit(*entry);
            }
            unvisited.extend(self.nodes.slice(node.children_at, node.children.count_ones()));
        }
    }
}

/// The nodes and their arrays. A parameter `bitmap` is a node's `prefixes` or `leaves`, and `at` is then its
/// `prefixes_at` or `leaves_at`.
impl Trie {
    fn node(&self, position: NodePosition) -> &Node {
        position.map_or(&self.root, |at| self.nodes.get(at))
    }

    fn node_mut(&mut self, position: NodePosition) -> &mut Node {
        match position {
            None => &mut self.root,
            Some(at) => self.nodes.get_mut(at),
        }
    }

    /// The single entry that a step leads to.
    #[inline(always)]
    fn leaf(&self, node: &Node, step: u32) -> Option<u32> {
        if has_bit(node.leaves, step) { Some(self.entry_of(node.leaves, node.leaves_at, step)) } else { None }
    }

    /// The entry of a bit that is set.
    #[inline(always)]
    fn entry_of(&self, bitmap: u64, at: u32, bit: u32) -> u32 {
        if bitmap.is_power_of_two() { at } else { *self.entries.get(at + bits_below(bitmap, bit)) }
    }

    fn entries_of<'a>(&'a self, bitmap: u64, at: &'a u32) -> &'a [u32] {
        match bitmap.count_ones() {
            0 => &[],
            1 => std::slice::from_ref(at),
            len => self.entries.slice(*at, len),
        }
    }

    /// An arbitrary entry at or below a node.
    fn any_entry<'a>(&'a self, mut node: &'a Node) -> u32 {
        while node.prefixes | node.leaves == 0 {
            node = self.nodes.get(node.children_at);
        }
        if node.prefixes != 0 {
            self.entry_of(node.prefixes, node.prefixes_at, node.prefixes.trailing_zeros())
        } else {
            self.entry_of(node.leaves, node.leaves_at, node.leaves.trailing_zeros())
        }
    }

    fn add_entry(&mut self, bitmap: &mut u64, at: &mut u32, bit: u32, entry: u32) {
        let index = bits_below(*bitmap, bit);
        *at = match bitmap.count_ones() {
            0 => entry,
            1 => {
                let array = self.entries.new_array(*at);
                self.entries.insert(array, 1, index, entry)
            }
            len => self.entries.insert(*at, len, index, entry),
        };
        *bitmap |= 1 << bit;
    }

    fn replace_entry(&mut self, bitmap: u64, at: &mut u32, bit: u32, entry: u32) {
        if bitmap.is_power_of_two() {
            *at = entry;
        } else {
            *self.entries.get_mut(*at + bits_below(bitmap, bit)) = entry;
        }
    }

    fn remove_entry(&mut self, bitmap: &mut u64, at: &mut u32, bit: u32) {
        let len = bitmap.count_ones();
        if len > 1 {
            *at = self.entries.remove(*at, len, bits_below(*bitmap, bit));
        }
        if len == 2 {
            // The remaining entry moves from its array into the node.
            let array = *at;
            *at = *self.entries.get(array);
            self.entries.remove(array, 1, 0);
        }
        *bitmap &= !(1 << bit);
    }

    fn add_child(&mut self, node: &mut Node, step: u32, child: Node) {
        node.children_at = if node.children == 0 {
            self.nodes.new_array(child)
        } else {
            self.nodes.insert(node.children_at, node.children.count_ones(), bits_below(node.children, step), child)
        };
        node.children |= 1 << step;
    }

    fn remove_child(&mut self, node: &mut Node, step: u32) {
        let index = bits_below(node.children, step);
        node.children_at = self.nodes.remove(node.children_at, node.children.count_ones(), index);
        node.children &= !(1 << step);
    }
}
