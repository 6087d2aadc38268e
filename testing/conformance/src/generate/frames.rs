//! Generates frames that a P4 program's parser accepts, from the program's BMv2 JSON. The search for test inputs and
//! the fuzzers call it. A frame is first built as a [`Sketch`], which knows the positions of its fields, so that they
//! can be changed later. Values come from the [`ConstantPool`], which has the program's own constants.
//!
//! ```text
//!  `sketch`: walk a random path through the parser ─▶ Sketch ─▶ `finish`: lengths, checksums, some damage ─▶ frame
//!      each extraction appends random fields             ▲ │
//!      each transition overwrites its key's fields       └─┘ `change`, `inherit`: mutations by the search
//! ```

use std::collections::{BTreeMap, BTreeSet, HashMap};

use serde_json::Value;

use super::bit_string::BitString;
use super::entries::Values;
use super::json::{FieldName, field, field_name, list, text};
use super::{ConstantPool, PORTS, hexstr, ones};
use crate::seeded_rng::SeededRng;
use crate::target::{CPU_PORT, Frame};

/// Maximum number of parser states per frame, because parsers may loop.
const MAX_STATES: usize = 24;
/// Maximum payload length, bytes.
const MAX_PAYLOAD: usize = 64;

/// A header type in the JSON: fields and their widths, 0 for one of variable length.
type Layout = Vec<(String, usize)>;

/// Frame generator for one program.
#[derive(Debug)]
pub struct Frames {
    program: Value,
    /// The layout of each header and stack.
    layouts: HashMap<String, Layout>,
    /// For each parser state, the number of reachable states that extract a header.
    reachable: HashMap<String, usize>,
    pool: ConstantPool,
    /// Whether packet-outs are generated.
    pub from_controller: bool,
}

/// The position and the width of a field in a frame, in bits.
#[derive(Debug, Clone, Copy)]
struct Place {
    at: usize,
    width: usize,
}

/// A frame under construction, with the positions of its fields.
#[derive(Debug, Clone, Default)]
pub struct Sketch {
    bits: BitString,
    /// Positions of fields: of headers, of the last element of stacks, and of metadata that was copied from a field.
    places: BTreeMap<FieldName, Place>,
    /// Values that lookaheads require. They are written last, because their bits do not exist yet.
    lookaheads: Vec<(Place, u128)>,
    /// Fields that determined the parser's path.
    path_fields: BTreeSet<FieldName>,
    /// The ingress port.
    port: Option<u16>,
    /// Length of the headers in bits.
    header_bits: usize,
}

impl Sketch {
    fn get(&self, place: Place) -> &[bool] {
        self.bits.slice(place.at, place.width)
    }

    fn set(&mut self, place: Place, value: u128) {
        self.bits.set(place.at, place.width, value);
    }

    /// Copies another frame's port and most of its fields, except those that determined the parser's path.
    pub(super) fn inherit(&mut self, other: &Self, rng: &mut SeededRng) {
        if self.port != Some(CPU_PORT) && other.port != Some(CPU_PORT) {
            self.port = other.port;
        }
        for (name, place) in &self.places {
            if !self.path_fields.contains(name)
                && let Some(from) = other.places.get(name)
                && from.width == place.width
                && !rng.one_in(8)
            {
                self.bits.put(place.at, other.get(*from));
            }
        }
    }

    /// Values of the fields, by width.
    pub(super) fn values(&self) -> Values {
        let mut values = Values::default();
        for place in self.places.values().filter(|place| (1..=128).contains(&place.width)) {
            let number = self.get(*place).iter().fold(0, |n, bit| n << 1 | u128::from(*bit));
            values.add(place.width as u32, &u128::to_be_bytes(number));
        }
        values
    }
}

impl Frames {
    /// A generator for a program (BMv2 JSON).
    pub fn new(program: Value) -> Self {
        let types: HashMap<&str, Layout> = list(&program, "header_types")
            .iter()
            .map(|header_type| (text(header_type, "name"), layout(header_type)))
            .collect();
        let layouts = list(&program, "headers")
            .iter()
            .chain(list(&program, "header_stacks"))
            .filter_map(|h| Some((text(h, "name").to_owned(), types.get(text(h, "header_type"))?.clone())))
            .collect();
        Self {
            layouts,
            reachable: reachable_states(&program),
            pool: ConstantPool::new(&program),
            program,
            from_controller: false,
        }
    }

    /// A frame and its ingress port.
    pub fn frame(&self, rng: &mut SeededRng) -> Frame {
        let sketch = self.sketch(rng);
        self.finish(&sketch, rng)
    }

    /// A frame for a random path through the parser.
    pub(super) fn sketch(&self, rng: &mut SeededRng) -> Sketch {
        let mut sketch = Sketch::default();
        self.walk(&mut sketch, rng);
        sketch.header_bits = sketch.bits.len();

        for _ in 0..rng.below(MAX_PAYLOAD) {
            sketch.bits.push(rng.next_u64().into(), 8);
        }
        for (place, value) in std::mem::take(&mut sketch.lookaheads) {
            sketch.set(place, value);
        }

        let has_usable_port = match sketch.port {
            Some(CPU_PORT) => self.from_controller,
            Some(port) => PORTS.contains(&port),
            None => false,
        };
        if !has_usable_port {
            sketch.port = rng.pick(&PORTS).copied();
        }
        sketch
    }

    /// Mutates some fields of a frame, or its ingress port. `values` are those of the entries so far.
    pub(super) fn change(&self, sketch: &mut Sketch, values: &Values, pool: &ConstantPool, rng: &mut SeededRng) {
        let own = sketch.values();
        let places: Vec<_> = sketch.places.iter().map(|(name, place)| (name.clone(), *place)).collect();
        let decisive: Vec<_> = places.iter().filter(|(name, _)| pool.is_compared(name)).cloned().collect();

        for _ in 0..1 + rng.below(3) {
            if rng.one_in(6) && sketch.port != Some(CPU_PORT) {
                sketch.port = rng.pick(&PORTS).copied();
                continue;
            }

            // Fields that conditions test are preferred.
            let candidates = if rng.one_in(2) && !decisive.is_empty() { &decisive } else { &places };
            let Some((name, place)) = rng.pick(candidates) else { return };
            let bits = place.width.min(128) as u32;
            let value = match rng.below(8) {
                0..=3 => values.pick(bits, rng),
                4 => own.pick(bits, rng),
                _ => None,
            };
            sketch.set(*place, value.unwrap_or_else(|| pool.field(name, bits, rng)));
        }
    }

    /// Usually corrects the frame's lengths and checksums. Returns it with its ingress port.
    pub(super) fn finish(&self, sketch: &Sketch, rng: &mut SeededRng) -> Frame {
        let mut sketch = sketch.clone();
        if !rng.one_in(8) {
            fix_lengths(&mut sketch);
        }
        if !rng.one_in(8) {
            self.fix_checksums(&mut sketch);
        }

        // Some frames are truncated, or get a wrong bit in a header. A packet-out must keep its header.
        let mut frame = sketch.bits.bytes();
        let port = sketch.port.unwrap_or(0);
        if port != CPU_PORT {
            if rng.one_in(8) {
                frame.truncate(rng.below(frame.len() + 1));
            } else if rng.one_in(6) && !frame.is_empty() {
                let headers = sketch.header_bits.div_ceil(8);
                let at = rng.below(headers.min(frame.len()).max(1));
                frame[at] ^= 1 << rng.below(8);
            }
        }

        if frame.is_empty() {
            frame.push(0);
        }
        (port, frame)
    }

    /// Follows a random path through the first parser, and builds the headers that lead along it.
    fn walk(&self, sketch: &mut Sketch, rng: &mut SeededRng) {
        let Some(parser) = list(&self.program, "parsers").first() else { return };
        let mut name = text(parser, "init_state");
        for _ in 0..MAX_STATES {
            let Some(state) = list(parser, "parse_states").iter().find(|state| text(state, "name") == name) else {
                return;
            };
            for operation in list(state, "parser_ops") {
                self.apply(operation, sketch, rng);
            }

            // Only a transition of this type has a value for the key; the default has none.
            let Some(transition) = self.transition(state, rng) else { return };
            if text(transition, "type") == "hexstr" {
                self.satisfy(list(state, "transition_key"), transition, sketch, rng);
            }
            let Some(next) = transition["next_state"].as_str() else { return };
            name = next;
        }
    }

    /// A transition of a state. Those with more reachable states are chosen more often, so that frames reach all
    /// states.
    fn transition<'a>(&self, state: &'a Value, rng: &mut SeededRng) -> Option<&'a Value> {
        let transitions = list(state, "transitions");
        let weight = |t: &Value| 1 + self.reachable.get(text(t, "next_state")).copied().unwrap_or(0);
        let mut ticket = rng.below(transitions.iter().map(weight).sum());
        for transition in transitions {
            if ticket < weight(transition) {
                return Some(transition);
            }
            ticket -= weight(transition);
        }
        None
    }

    /// Does to the frame what an operation of the parser needs.
    fn apply(&self, operation: &Value, sketch: &mut Sketch, rng: &mut SeededRng) {
        let parameters = list(operation, "parameters");
        let first_value = parameters.first().and_then(|parameter| parameter["value"].as_str());
        match text(operation, "op") {
            "extract" | "extract_VL" => {
                if let Some(header) = first_value {
                    self.append_header(header, sketch, rng);
                }
            }
            "advance" => {
                let bits = first_value.and_then(hexstr).unwrap_or(0);
                sketch.bits.push(rng.next_u64().into(), bits.min(512) as usize);
            }
            // A later transition may test the copy of a field.
            "set" => {
                if let [to, from, ..] = parameters
                    && let Some(to) = field(to)
                    && let Some(&place) = field(from).and_then(|from| sketch.places.get(&from))
                {
                    sketch.places.insert(to, place);
                }
            }
            _ => {}
        }
    }

    fn append_header(&self, header: &str, sketch: &mut Sketch, rng: &mut SeededRng) {
        let Some(layout) = self.layouts.get(header) else { return };
        for &(ref field, width) in layout {
            let name = (header.to_owned(), field.clone());
            let place = Place { at: sketch.bits.len(), width };

            // The pool's values have at most 128 bits, so a wider field takes two.
            let low_bits = width.min(128);
            let high_bits = width - low_bits;
            if high_bits > 0 {
                sketch.bits.push(self.pool.value(high_bits.min(128) as u32, rng), high_bits);
            }
            sketch.bits.push(self.pool.field(&name, low_bits as u32, rng), low_bits);
            sketch.places.insert(name, place);
        }
    }

    /// Sets the fields of a key to the values that a transition requires. The transition has one number for the whole
    /// key, in which each part uses whole bytes, and the last part has the lowest.
    fn satisfy(&self, key: &[Value], transition: &Value, sketch: &mut Sketch, rng: &mut SeededRng) {
        let Some(key_value) = hexstr(text(transition, "value")) else { return };
        let key_mask = hexstr(text(transition, "mask")).unwrap_or(u128::MAX);

        let mut shift = 0;
        for part in key.iter().rev() {
            let name = field(part);
            let lookahead = lookahead_place(part, sketch);
            let place = lookahead.or_else(|| sketch.places.get(name.as_ref()?).copied());
            let width = place.map_or_else(|| self.width(name.as_ref()), |place| place.width);

            // The bits outside the mask are random.
            let (required, mask) = if shift < 128 { (key_value >> shift, key_mask >> shift) } else { (0, 0) };
            shift += width.next_multiple_of(8);
            let bits = width.min(128) as u32;
            let value = ((required & mask) | (self.pool.value(bits, rng) & !mask)) & ones(bits);

            if let Some(place) = lookahead {
                sketch.lookaheads.push((place, value));
            } else if let Some(place) = place {
                sketch.set(place, value);
            } else if name
                .as_ref()
                .is_some_and(|(header, field)| header == "standard_metadata" && field == "ingress_port")
            {
                sketch.port = u16::try_from(value).ok();
            }
            if mask & ones(bits) != 0 {
                sketch.path_fields.extend(name);
            }
        }
    }

    /// The width of a field that is not in the frame, such as metadata. An unknown one counts as a byte.
    fn width(&self, name: Option<&FieldName>) -> usize {
        let found = name.and_then(|(header, field)| self.layouts.get(header)?.iter().find(|(other, _)| other == field));
        found.map_or(8, |(_, width)| *width)
    }

    /// Corrects the RFC 1071 checksums that the program verifies without conditions.
    fn fix_checksums(&self, sketch: &mut Sketch) {
        for checksum in list(&self.program, "checksums") {
            if checksum["verify"] == false {
                continue;
            }
            let Some(target) = field_name(list(checksum, "target")) else { continue };
            let Some(&place) = sketch.places.get(&target) else { continue };

            let mut calculations = list(&self.program, "calculations").iter();
            if let Some(calculation) = calculations.find(|any| text(any, "name") == text(checksum, "calculation"))
                && text(calculation, "algo") == "csum16"
            {
                let input = checksum_input(calculation, sketch);
                sketch.set(place, ones_complement(&input.bytes()).into());
            }
        }
    }
}

fn layout(header_type: &Value) -> Layout {
    let mut layout = Layout::new();
    for field in list(header_type, "fields") {
        let name = field[0].as_str().unwrap_or_default();
        let width = field[1].as_u64().unwrap_or(0);
        layout.push((name.to_owned(), width as usize));
    }
    layout
}

/// The bits that a part of a key looks ahead to; `None` if it is no lookahead. Its value is an offset and a width.
fn lookahead_place(part: &Value, sketch: &Sketch) -> Option<Place> {
    if text(part, "type") != "lookahead" {
        return None;
    }
    let offset = part["value"][0].as_u64().unwrap_or(0);
    let width = part["value"][1].as_u64().unwrap_or(0);
    Some(Place { at: sketch.bits.len() + offset as usize, width: width as usize })
}

/// The bits over which a checksum is calculated.
fn checksum_input(calculation: &Value, sketch: &Sketch) -> BitString {
    let mut input = BitString::default();
    for part in list(calculation, "input") {
        match text(part, "type") {
            "field" => {
                if let Some(&place) = field(part).and_then(|name| sketch.places.get(&name)) {
                    input.extend(sketch.get(place));
                }
            }
            "payload" => {
                let end_of_fields = sketch.places.values().map(|place| place.at + place.width).max().unwrap_or(0);
                input.extend(sketch.bits.slice(end_of_fields, sketch.bits.len()));
            }
            "hexstr" => {
                let width = part["bitwidth"].as_u64().unwrap_or(0);
                input.push(hexstr(text(part, "value")).unwrap_or(0), width as usize);
            }
            _ => {}
        }
    }
    input
}

/// For each state of the first parser, the number of states that extract a header and are reachable from it, including
/// itself.
fn reachable_states(program: &Value) -> HashMap<String, usize> {
    let states = list(program, "parsers").first().map_or(&[][..], |parser| list(parser, "parse_states"));
    let mut successors: HashMap<&str, Vec<&str>> = HashMap::new();
    let mut extracting = BTreeSet::new();
    for state in states {
        let name = text(state, "name");
        successors
            .insert(name, list(state, "transitions").iter().map(|transition| text(transition, "next_state")).collect());
        if list(state, "parser_ops").iter().any(|operation| text(operation, "op").starts_with("extract")) {
            extracting.insert(name);
        }
    }

    let mut counts = HashMap::new();
    for &from in successors.keys() {
        let mut seen = BTreeSet::new();
        let mut unvisited = vec![from];
        while let Some(state) = unvisited.pop() {
            if let Some(following) = successors.get(state)
                && seen.insert(state)
            {
                unvisited.extend(following);
            }
        }
        counts.insert(from.to_owned(), seen.intersection(&extracting).count());
    }
    counts
}

/// Corrects the length fields of IPv4 and UDP (`total_len`, `length`), which count from the header's start to the
/// frame's end. Fields that determined the parser's path stay unchanged.
fn fix_lengths(sketch: &mut Sketch) {
    let Sketch { bits, places, path_fields, .. } = sketch;
    for (name @ (header, field), place) in places.iter() {
        let is_length = place.width == 16 && field.to_lowercase().contains("len");
        if is_length && !path_fields.contains(name) {
            let of_header = places.iter().filter(|((other, _), _)| other == header);
            let header_start = of_header.map(|(_, place)| place.at).min().unwrap_or(0);
            let bytes = (bits.len() - header_start) / 8;
            bits.set(place.at, place.width, bytes as u128);
        }
    }
}

/// Internet checksum (RFC 1071).
fn ones_complement(bytes: &[u8]) -> u16 {
    let words = bytes.chunks(2).map(|w| u64::from(w[0]) << 8 | u64::from(w.get(1).copied().unwrap_or(0)));
    let mut sum: u64 = words.sum();
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    !(sum as u16)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The gateway's parser reaches TCP and UDP only with the right bytes at four positions, and generated frames have
    /// them.
    #[test]
    fn generated_frames_reach_the_transport_parser_states() {
        let json = include_bytes!("../../../../bmv2-configs/gateway.json");
        let frames = Frames::new(serde_json::from_slice(json).unwrap());
        let rng = SeededRng::new(1);
        let mut deep = 0;
        for n in 0..400 {
            let (_, frame) = frames.frame(&mut rng.derive(n));
            let again = frames.frame(&mut rng.derive(n)).1;
            assert_eq!(frame, again, "a seed determines the frame");

            // IPv4 may follow a tag with VLAN 0.
            let is_tagged = matches!(frame.get(12..16), Some([0x81, 0, high, 0]) if high % 16 == 0);
            let frame = &frame[if is_tagged { 4 } else { 0 }..];
            let ipv4 = frame.len() > 40 && frame[12..14] == [8, 0] && frame[14] == 0x45;
            deep += usize::from(ipv4 && [6, 17].contains(&frame[23]) && ones_complement(&frame[14..34]) == 0);
        }
        assert!(deep > 20, "only {deep} of 400 frames are TCP or UDP with a right checksum");
    }
}
