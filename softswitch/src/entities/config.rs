//! The forwarding pipeline configuration: P4Info, program and the state of its tables.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, OnceLock};

use dmux_p4rt::p4::config::v1::P4Info;
use dmux_p4rt::p4::v1;
use dmux_p4rt::p4::v1::get_forwarding_pipeline_config_request::ResponseType;
use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard};

use super::binding::Binding;
use super::device_config;
use super::error::Refused;
use super::key::EntryKey;
use super::replication::ReplicationEntries;
use crate::pipeline::internal::initial_default_action;
use crate::pipeline::{Clock, Dataplane, LoadError, Outcome, Program, TableIx, Target};
use crate::ports::tx::AllPortCounters;

/// Maximum length of an entry's metadata, which the switch stores for the controller.
pub const MAX_METADATA_BYTES: usize = 1024;

/// A controller's opaque metadata of an entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct EntryMetadata {
    pub(crate) metadata: Vec<u8>,
    pub(crate) controller_metadata: u64,
}

impl EntryMetadata {
    /// The metadata of a written entry.
    #[expect(deprecated, reason = "controller_metadata is deprecated, but must still be returned as it was written")]
    pub(crate) fn of(entry: &v1::TableEntry) -> Result<Self, Refused> {
        if entry.metadata.len() > MAX_METADATA_BYTES {
            return Err(Refused::new(
                tonic::Code::ResourceExhausted,
                format!("the entry's metadata has {} bytes; the maximum is {MAX_METADATA_BYTES}", entry.metadata.len()),
            ));
        }
        Ok(Self { metadata: entry.metadata.clone(), controller_metadata: entry.controller_metadata })
    }

    /// Adds the metadata to an entry that is read.
    #[expect(deprecated, reason = "controller_metadata is deprecated, but must still be returned as it was written")]
    pub(crate) fn attach(&self, entry: &mut v1::TableEntry) {
        entry.metadata.clone_from(&self.metadata);
        entry.controller_metadata = self.controller_metadata;
    }

    /// Whether a read filter selects an entry with this metadata.
    #[expect(deprecated, reason = "controller_metadata is deprecated, but is still a filter")]
    pub(crate) fn selected_by(&self, filter: &v1::TableEntry) -> bool {
        (filter.metadata.is_empty() || filter.metadata == self.metadata)
            && (filter.controller_metadata == 0 || filter.controller_metadata == self.controller_metadata)
    }
}

/// A table and the key of an entry. `None` is the default entry.
pub(super) type EntryId = (TableIx, Option<EntryKey>);

/// [`Program::compile_for`] or [`Program::compile_tiered`].
pub(crate) type Compile = fn(&[u8], Target) -> Result<Arc<Program>, LoadError>;

/// A loaded configuration, with all state written since.
pub struct ForwardingPipeline {
    /// The program with its tables, counters and meters.
    pub dataplane: Dataplane,
    /// The mapping of P4Info ids.
    pub binding: Binding,
    pub(crate) has_idle_timeouts: bool,
    config: RwLock<v1::ForwardingPipelineConfig>,
    /// Metadata of entries. Entries without any, which are most, are not in the map.
    attached: Mutex<HashMap<EntryId, EntryMetadata>>,
    pub(crate) replication: ReplicationEntries,
    /// Configured digests by P4Info id.
    digests: Mutex<BTreeMap<u32, v1::digest_entry::Config>>,
    /// Port statistics of the switch, set when packets run through this pipeline.
    pub(crate) carried: OnceLock<Arc<AllPortCounters>>,
}

impl AsRef<Dataplane> for ForwardingPipeline {
    fn as_ref(&self) -> &Dataplane {
        &self.dataplane
    }
}

impl ForwardingPipeline {
    /// Compiles the program and matches it with the P4Info.
    ///
    /// # Errors
    /// INVALID_ARGUMENT with the reason: no P4Info, no program, a program that is not BMv2 JSON or uses an unsupported
    /// feature, or a P4Info that does not match the program.
    pub fn new(config: v1::ForwardingPipelineConfig, clock: Arc<dyn Clock>, target: Target) -> Result<Self, Refused> {
        Self::compiled_by(Program::compile_for, config, clock, target)
    }

    /// As [`new`](Self::new), with a choice of the compiler.
    pub(crate) fn compiled_by(
        compile: Compile,
        config: v1::ForwardingPipelineConfig,
        clock: Arc<dyn Clock>,
        target: Target,
    ) -> Result<Self, Refused> {
        let p4info = config.p4info.as_ref().ok_or_else(|| Refused::invalid("the configuration has no P4Info"))?;
        let json = device_config::program(&config.p4_device_config);
        if json.is_empty() {
            return Err(Refused::invalid(
                "the configuration has no p4_device_config: send the BMv2 JSON of the program",
            ));
        }
        let program = compile(&json, target)
            .map_err(|e| Refused::invalid(format!("the p4_device_config cannot be loaded: {e}")))?;
        drop(json);
        let binding = Binding::new(p4info, &program)?;
        let mut dataplane = Dataplane::new(program, clock);
        for table in p4info.tables.iter().filter(|t| !t.is_const_table) {
            let name = table.preamble.as_ref().map_or("", |p| &p.name);
            let program = dataplane.program();
            if let Some(ix) = program.table_by_name(name).filter(|ix| program.tables()[ix.0].is_const) {
                dataplane.open(ix, usize::try_from(table.size).unwrap_or(0));
            }
        }
        for profile in &binding.profiles {
            dataplane.set_profile_limits(profile.ix, profile.limits);
        }
        let has_idle_timeouts = binding.tables().iter().any(|t| t.idle_timeouts);
        Ok(Self {
            dataplane,
            binding,
            has_idle_timeouts,
            config: RwLock::new(config),
            attached: Mutex::default(),
            replication: ReplicationEntries::default(),
            digests: Mutex::default(),
            carried: OnceLock::new(),
        })
    }

    /// The requested parts of the configuration (§15).
    #[must_use]
    pub fn config(&self, parts: ResponseType) -> v1::ForwardingPipelineConfig {
        let info = matches!(parts, ResponseType::All | ResponseType::P4infoAndCookie);
        let device = matches!(parts, ResponseType::All | ResponseType::DeviceConfigAndCookie);
        let config = self.read_config();
        v1::ForwardingPipelineConfig {
            p4info: config.p4info.clone().filter(|_| info),
            p4_device_config: if device { config.p4_device_config.clone() } else { Default::default() },
            cookie: config.cookie,
        }
    }

    fn read_config(&self) -> RwLockReadGuard<'_, v1::ForwardingPipelineConfig> {
        self.config.read()
    }

    pub(crate) fn p4info(&self) -> P4Info {
        self.read_config().p4info.clone().unwrap_or_default()
    }

    /// Adopts a configuration with the running program and P4Info, so that all state stays. False for any other
    /// configuration.
    pub(crate) fn adopt(&self, config: &v1::ForwardingPipelineConfig) -> bool {
        let mut own = self.config.write();
        let same = own.p4info == config.p4info
            && device_config::program(&own.p4_device_config) == device_config::program(&config.p4_device_config);
        if same {
            own.clone_from(config);
        }
        same
    }

    /// Adds the running program to a configuration without one. Controllers send such configurations, as to BMv2, to a
    /// switch that was started with its program.
    pub(crate) fn add_missing_program(&self, config: &mut v1::ForwardingPipelineConfig) {
        if device_config::program(&config.p4_device_config).is_empty() {
            config.p4_device_config.clone_from(&self.read_config().p4_device_config);
        }
    }

    /// Whether a table's default entry differs from the program's.
    pub(crate) fn has_changed_default(&self, table: TableIx) -> bool {
        let initial = initial_default_action(self.dataplane.program(), table);
        let now = self.dataplane.default_entry(table).ok().flatten();
        now != initial.cloned().map(Outcome::Call) || self.attached(table, None) != EntryMetadata::default()
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<EntryId, EntryMetadata>> {
        // The map is consistent after a panic, because each change is one insertion or removal.
        self.attached.lock()
    }

    /// Configured digests by P4Info id.
    pub(crate) fn digests(&self) -> MutexGuard<'_, BTreeMap<u32, v1::digest_entry::Config>> {
        // The map is consistent after a panic, because each change is one insertion or removal.
        self.digests.lock()
    }

    /// Sets the metadata of an entry.
    pub(crate) fn attach(&self, table: TableIx, key: Option<EntryKey>, attached: EntryMetadata) {
        let mut all = self.lock();
        if attached != EntryMetadata::default() {
            all.insert((table, key), attached);
        } else if !all.is_empty() {
            all.remove(&(table, key));
        }
    }

    pub(crate) fn attached(&self, table: TableIx, key: Option<EntryKey>) -> EntryMetadata {
        let all = self.lock();
        if all.is_empty() { EntryMetadata::default() } else { all.get(&(table, key)).cloned().unwrap_or_default() }
    }
}
