//! The compiled P4 program that a controller loads into its switch. `runtime` reads it at the start, and `session`
//! loads it.
//!
//! The program is the built-in one, or comes from files: for a Tofino, with a user's own tables, or of an earlier
//! release. So it may lack features, and the methods of [`Pipeline`] tell from its P4Info which ones it has.
//!
//! | module | content |
//! | --- | --- |
//! | `files` | reads the files of each target |
//! | `compatibility` | compares the P4Info with the one that this controller was built for |
//! | `flow_cells` | resizes the built-in program's registers for more flows |
//!
//! The switch keeps the connections to anycast groups as *flows*, each in one *cell* of its registers. A *flow address*
//! is a source address of the gateway towards the groups' servers, and each needs its own cells.

mod compatibility;
mod files;
mod flow_cells;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use dmux_p4rt::P4Info;
use dmux_p4rt::p4::config::v1::Register;
use dmux_p4rt::p4::v1::ForwardingPipelineConfig;
use dmux_p4rt::p4::v1::forwarding_pipeline_config::Cookie;
use dmux_tables::registers::{CLIENT_SEEN, FLOW_CLIENT};
use ring::digest;
use thiserror::Error;

use super::metering::MeterArrays;
use compatibility::{first_difference, has_group_numbers, has_group_policies, has_suspicions};
use files::{Files, Target};
use flow_cells::{resize_p4info, resize_program};

use crate::config::MAX_FLOW_ADDRESSES;
use crate::internal::ClockUnit;
use crate::internal::explain::ClientSeen;
use crate::site::{PortRole, SiteConfig};

/// Reason why a program cannot be loaded.
#[derive(Debug, Error)]
pub enum PipelineError {
    /// No program exists at the path.
    #[error(
        "there is neither {prefix}.json, a program for BMv2, nor {prefix}.tofino.bin, one for Tofino; `switch.pipeline` is \
         what the names of a program's files begin with, such as bmv2-configs/gateway"
    )]
    NoProgram { prefix: PathBuf },
    /// Programs for two targets exist, so the choice is ambiguous.
    #[error(
        "there are {prefix}.json, a program for BMv2, and {prefix}.tofino.bin, one for Tofino; keep the programs of two \
         targets in two directories, and name in `switch.pipeline` that of this switch"
    )]
    TwoPrograms { prefix: PathBuf },
    /// One of the program's files is missing.
    #[error(
        "{path} is not there; copy it to where the program's other files are: all are written by one run of the compiler"
    )]
    Missing { path: PathBuf },
    /// A file cannot be read.
    #[error("{path}: {source}")]
    Read {
        path: PathBuf,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// A file is empty.
    #[error("{path} is empty; copy it again, or compile the program anew")]
    Empty { path: PathBuf },
    /// A file exceeds the maximum size of a program.
    #[error("{path} has {size} bytes, which is more than such a file of a program has; is it the right one?")]
    TooLarge { path: PathBuf, size: u64 },
    /// The P4Info is invalid.
    #[error("{path}: {source}")]
    P4Info {
        path: PathBuf,
        /// The parser's error.
        source: dmux_p4rt::p4info::P4InfoError,
    },
    /// The P4Info does not match the program that this controller was built for.
    #[error(
        "{path} is not the gateway program that this controller was built for: {what}; use the program of the same version"
    )]
    Foreign {
        path: PathBuf,
        /// The first difference.
        what: String,
    },
}

/// Flow cells for each flow address of the gateway (p4src/arch/v1model/flows.p4).
const FLOWS_OF_AN_ADDRESS: u32 = 131_072;

/// The ports that p4src/arch/tna/types.p4 reserves.
const TOFINO_CPU_PORTS: [u16; 2] = [192, 320];
const TOFINO_LOOPBACK_PORT: u16 = 68;
/// A Tofino numbers its ports as 128 · pipe + lane.
const TOFINO_PORTS_PER_PIPE: u16 = 128;

/// Path of the built-in program in errors.
const BUILT_IN: &str = "the built-in program";

/// File name prefix of the program for 16 flow addresses. Earlier releases had its files, and configurations name them.
const MANY_FLOWS_PROGRAM: &str = "gateway-16";

/// File name prefix of the core profile: the program without anycast groups, filters and IPv6 clients.
const CORE_PROGRAM: &str = "gateway-core";

/// The features that a program may leave out, each with a table that shows it.
const OPTIONAL_FEATURES: [(&str, &str); 3] =
    [("anycast groups", "group"), ("filters of clients", "group_filter"), ("IPv6 clients", "ipv6_address")];

/// A compiled program with its cookie.
#[derive(Debug)]
pub struct Pipeline {
    p4info: P4Info,
    device_config: Vec<u8>,
    cookie: u64,
    target: Target,
}

impl Pipeline {
    /// Reads `<prefix>.p4info.txtpb` and the program: for BMv2 `<prefix>.json`, for Tofino `<prefix>.tofino.bin`,
    /// `<prefix>.context.json` and `<prefix>.bfrt.json`.
    ///
    /// Two names need no files: `gateway-core` is then the built-in core profile, and `gateway-16` the built-in program
    /// for 16 flow addresses.
    pub fn read(prefix: &Path) -> Result<Self, PipelineError> {
        let name = prefix.file_name().and_then(|name| name.to_str());
        match (Files::read(prefix), name) {
            (Err(PipelineError::NoProgram { .. }), Some(CORE_PROGRAM)) => Self::built_in_core(),
            (Err(PipelineError::NoProgram { .. }), Some(MANY_FLOWS_PROGRAM)) => Self::built_in_for(MAX_FLOW_ADDRESSES),
            (files, _) => Self::new(files?),
        }
    }

    fn built_in_core() -> Result<Self, PipelineError> {
        let device_config = include_bytes!("../../../bmv2-configs/gateway-core.json").to_vec();
        let p4info = (BUILT_IN.into(), include_str!("../../../bmv2-configs/gateway-core.p4info.txtpb").into());
        Self::new(Files { target: Target::Bmv2, device_config, p4info })
    }

    /// The built-in program, for BMv2 and the embedded switch.
    pub fn built_in() -> Result<Self, PipelineError> {
        let device_config = include_bytes!("../../../bmv2-configs/gateway.json").to_vec();
        let p4info = (BUILT_IN.into(), dmux_tables::P4INFO_TEXT.into());
        Self::new(Files { target: Target::Bmv2, device_config, p4info })
    }

    /// The built-in program, with cells for the flows of this number of flow addresses. It is rounded up to a power of
    /// two, and limited to [`MAX_FLOW_ADDRESSES`].
    pub fn built_in_for(flow_addresses: u32) -> Result<Self, PipelineError> {
        let has_ipv6 = true;
        Self::built_in_with(flow_addresses, has_ipv6)
    }

    /// As [`Self::built_in_for`]. Without IPv6, the registers for IPv6 clients get only one cell, to save memory.
    pub(crate) fn built_in_with(flow_addresses: u32, has_ipv6: bool) -> Result<Self, PipelineError> {
        let mut program = Self::built_in()?;
        let cells = FLOWS_OF_AN_ADDRESS * flow_addresses.clamp(1, MAX_FLOW_ADDRESSES).next_power_of_two();
        if cells == FLOWS_OF_AN_ADDRESS && has_ipv6 {
            return Ok(program);
        }

        program.device_config = resize_program(&program.device_config, cells, has_ipv6)
            .map_err(|error| PipelineError::Foreign { path: BUILT_IN.into(), what: error.to_string() })?;
        let mut p4info = program.p4info.raw().clone();
        resize_p4info(&mut p4info, cells, has_ipv6);
        program.p4info =
            P4Info::new(p4info).map_err(|source| PipelineError::P4Info { path: BUILT_IN.into(), source })?;
        program.cookie = cookie(&program.device_config, dmux_tables::P4INFO_TEXT);
        Ok(program)
    }

    fn new(files: Files) -> Result<Self, PipelineError> {
        let Files { target, device_config, p4info: (path, text) } = files;
        let p4info = match P4Info::from_text(&text) {
            Ok(p4info) => p4info,
            Err(source) => return Err(PipelineError::P4Info { path, source }),
        };
        if let Some(what) = first_difference(&p4info) {
            return Err(PipelineError::Foreign { path, what });
        }
        Ok(Self { p4info, cookie: cookie(&device_config, &text), device_config, target })
    }

    /// A hash of the program. If the switch reports the same cookie, the program is not loaded again.
    pub fn cookie(&self) -> u64 {
        self.cookie
    }

    /// The encoding of the program's `client_seen` register, at a site with these ports.
    pub(crate) fn client_seen(&self, ports: impl IntoIterator<Item = u16>) -> ClientSeen {
        let cells = self.register_size(CLIENT_SEEN.id);
        match self.target {
            Target::Bmv2 => ClientSeen::v1model(cells),
            Target::Tofino => ClientSeen::tofino(cells).for_ports(ports),
        }
    }

    /// The clock unit of switches that run the program.
    pub(crate) fn clock_unit(&self) -> ClockUnit {
        match self.target {
            Target::Bmv2 => ClockUnit::Micros,
            Target::Tofino => ClockUnit::Nanos,
        }
    }

    /// The controller has to give the Tofino program its CPU port.
    pub(crate) fn is_for_tofino(&self) -> bool {
        matches!(self.target, Target::Tofino)
    }

    /// A warning for each port of a site that cannot work with the program.
    pub(crate) fn unusable_ports(&self, site: &SiteConfig) -> Vec<String> {
        let mut warnings = Vec::new();
        if !self.is_for_tofino() {
            return warnings;
        }

        let [of_two_pipes, of_four_pipes] = TOFINO_CPU_PORTS;
        if !TOFINO_CPU_PORTS.contains(&site.cpu_port) {
            warnings.push(format!(
                "site.cpu_port: no packet reaches the controller by port {} of a Tofino; write {of_two_pipes} for a chip \
                 with up to two pipes, or else {of_four_pipes}",
                site.cpu_port
            ));
        }
        for number in site.ports.iter().map(|port| port.number) {
            if number == TOFINO_LOOPBACK_PORT || TOFINO_CPU_PORTS.contains(&number) {
                warnings.push(format!(
                    "site.ports: the Tofino program takes frames of port {number} for its own or the controller's; give \
                     a port of the front panel"
                ));
            }
        }
        warnings
    }

    /// A warning if frames to an endpoint can pass different copies of their metalink's meter in ingress.
    pub(crate) fn repeated_meters(&self, site: &SiteConfig) -> Option<String> {
        let arrays = MeterArrays::of(&self.p4info)?;
        let uplinks = site.ports.iter().filter(|port| port.role == PortRole::Wan);
        let pipes: BTreeSet<u16> = uplinks.map(|port| port.number / TOFINO_PORTS_PER_PIPE).collect();
        let count = pipes.len();
        if site.access_links.is_empty() || count < 2 {
            return None;
        }

        if arrays.has_egress_meters() {
            // Egress drops the excess only after the port's shaper has counted it.
            return Some(format!(
                "site.ports: the uplinks are in {count} pipes of the Tofino, so a flooded metalink can take {count} times its \
                 rate of the LAN port's queue, although it gets only its rate; leave that much capacity free, or put all \
                 uplinks into one pipe"
            ));
        }
        Some(format!(
            "switch.pipeline: this program meters metalinks in each pipe of the Tofino, and the uplinks are in {count} pipes, so a \
             metalink can receive {count} times its rate; name this release's program"
        ))
    }

    /// A message that names the features which the program leaves out, if there are any.
    pub(crate) fn missing_features(&self) -> Option<String> {
        let is_missing = |(_, table): &(&str, &str)| self.p4info.table_named(table).is_none();
        let missing: Vec<&str> = OPTIONAL_FEATURES.into_iter().filter(is_missing).map(|(feature, _)| feature).collect();
        let list = match missing.split_last()? {
            (only, []) => (*only).to_owned(),
            (last, others) => format!("{} and {last}", others.join(", ")),
        };
        Some(format!("switch.pipeline: the program lacks {list}"))
    }

    /// Whether the program supports policies of anycast groups, and several flow addresses.
    pub(crate) fn supports_group_policies(&self) -> bool {
        has_group_policies(&self.p4info)
    }

    /// Whether the program distinguishes the groups of a server. Without that, a server that leaves one of two groups
    /// keeps its flows ([`Planner::share_member_entries`](crate::internal::plan::Planner::share_member_entries)).
    pub(crate) fn has_group_numbers(&self) -> bool {
        has_group_numbers(&self.p4info)
    }

    /// Whether the program reports signs that routers and members have failed.
    pub(crate) fn has_suspicions(&self) -> bool {
        has_suspicions(&self.p4info)
    }

    /// Whether the answers of direct members to checks over IPv6 reach the controller.
    pub(crate) fn punts_ipv6_check_answers(&self) -> bool {
        self.p4info.counter_named(compatibility::IPV6_CHECK_ANSWERS).is_some()
    }

    /// Bytes that the meter of a metalink counts for each packet from a router, in addition to its frame on the LAN.
    /// Only programs of 0.1.2 and earlier count any.
    pub(crate) fn meter_overhead(&self) -> u32 {
        /// IPv4, UDP, shim and origin header, in place of the VLAN tag and the substrate header.
        const TUNNEL: u32 = (20 + 8 + 8 + 8) - (4 + 4);
        /// A Tofino's meters also count Ethernet's frame check sequence.
        const FCS: u32 = 4;

        match MeterArrays::of(&self.p4info) {
            Some(arrays) if arrays.has_egress_meters() => 0,
            Some(_) => TUNNEL + FCS,
            None if compatibility::has_register(&self.p4info, compatibility::TX_CREDIT) => 0,
            None => TUNNEL,
        }
    }

    /// The ids of the program's tables and digests.
    pub(crate) fn readable_ids(&self) -> BTreeSet<u32> {
        let digests = self.p4info.raw().digests.iter().filter_map(|digest| Some(digest.preamble.as_ref()?.id));
        self.p4info.tables().iter().map(|table| table.id).chain(digests).collect()
    }

    /// The number of flow addresses of the gateway that the program has cells for.
    pub(crate) fn flow_addresses(&self) -> u32 {
        self.register_size(FLOW_CLIENT.id) / FLOWS_OF_AN_ADDRESS
    }

    /// The number of cells of a register; 0 if the program lacks it.
    fn register_size(&self, id: u32) -> u32 {
        let has_id = |register: &&Register| register.preamble.as_ref().is_some_and(|preamble| preamble.id == id);
        let register = self.p4info.raw().registers.iter().find(has_id);
        register.map_or(0, |register| u32::try_from(register.size).unwrap_or(0))
    }

    /// The P4Info.
    pub fn p4info(&self) -> &P4Info {
        &self.p4info
    }

    /// The P4Runtime message that loads the program.
    pub fn to_config(&self) -> ForwardingPipelineConfig {
        ForwardingPipelineConfig {
            p4info: Some(self.p4info.raw().clone()),
            p4_device_config: self.device_config.clone(),
            cookie: Some(Cookie { cookie: self.cookie }),
        }
    }
}

/// The first eight bytes of a hash of the program and its P4Info.
fn cookie(device_config: &[u8], p4info: &str) -> u64 {
    let mut hash = digest::Context::new(&digest::SHA256);
    hash.update(&(device_config.len() as u64).to_be_bytes());
    hash.update(device_config);
    hash.update(p4info.as_bytes());
    let hash = hash.finish();
    let mut cookie = [0; 8];
    cookie.copy_from_slice(&hash.as_ref()[..8]);
    u64::from_be_bytes(cookie)
}
