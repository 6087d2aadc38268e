//! Runs a file of packet tests (p4c's STF) on one switch, command by command. Commands that configure the switch become
//! P4Runtime writes.
//!
//! `packet` and the `expect` commands are only collected. The collected frames are sent together before the next
//! command that writes or reads the switch. The expectations are checked at the end of each test: at a `test` command,
//! and at the end of the file.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, bail};
use dmux_p4rt::client::{delete, insert, modify};
use dmux_p4rt::p4::config::v1::P4Info;
use dmux_p4rt::p4::v1;
use dmux_p4rt::p4::v1::entity::Entity;
use dmux_p4rt::p4::v1::p4_data::Data;

use super::expect::{Expectations, hex};
use super::names;
use super::number;
use super::parse::{Call, Command, Rates, Value};
use super::replication::{clone_session, multicast, replica};
use super::undo::undo;
use crate::program::Program;
use crate::target::{Frame, Kind, Target};

/// Result of a test.
#[derive(Debug, Default)]
pub struct Outcome {
    /// Failures; empty if the test passed.
    pub wrong: Vec<String>,
    /// Writes that the switch refused.
    pub refused: Vec<String>,
    /// All received frames, in order.
    pub frames: Vec<Frame>,
}

impl Outcome {
    /// Whether it passed.
    pub fn passed(&self) -> bool {
        self.wrong.is_empty()
    }
}

/// Runs a test on a fresh switch.
///
/// # Errors
/// The switch does not start, refuses the program, or crashes: the test has failed.
pub async fn run(kind: &Kind, program: &Program, commands: &[(usize, Command)]) -> Result<Outcome> {
    let named_ports = ports(commands);
    let target = Target::start(kind, program, &named_ports).await?;
    let mut run = Run {
        info: &program.info,
        target,
        named_ports: &named_ports,
        test: None,
        first_frame: 0,
        written: Vec::new(),
        unsent: Vec::new(),
        expected: Expectations::default(),
        expected_digests: Vec::new(),
        multicast_nodes: Vec::new(),
        multicast_groups: BTreeMap::new(),
        outcome: Outcome::default(),
    };

    for refusal in run.target.write(digest_configs(&program.info)).await?.into_iter().filter_map(Result::err) {
        run.outcome.refused.push(format!("digests: {refusal}"));
    }
    for (line, command) in commands {
        run.command(command).await.with_context(|| format!("line {line}"))?;
    }
    run.finish_test().await?;
    Ok(run.outcome)
}

/// The ports that a test mentions.
fn ports(commands: &[(usize, Command)]) -> Vec<u16> {
    let mut named_ports = BTreeSet::new();
    for (_, command) in commands {
        if let Command::Packet { port, .. } | Command::Expect { port, .. } = command {
            named_ports.insert(*port);
        }
    }
    named_ports.into_iter().collect()
}

/// The state between the commands of a file.
struct Run<'a> {
    info: &'a P4Info,
    target: Target,
    named_ports: &'a [u16],
    /// Name of the test, if the file has several.
    test: Option<String>,
    /// Number of received frames when the test began.
    first_frame: usize,
    /// The writes of the test, which are reverted before the next one.
    written: Vec<v1::Update>,
    /// Frames that are sent together before the next command that depends on them.
    unsent: Vec<Frame>,
    expected: Expectations,
    /// The name and the fields of each expected digest.
    expected_digests: Vec<(String, Vec<String>)>,
    /// The replicas of each multicast node, which BMv2's commands number in the order of their creation.
    multicast_nodes: Vec<Vec<v1::Replica>>,
    /// The replicas of each multicast group.
    multicast_groups: BTreeMap<u32, Vec<v1::Replica>>,
    outcome: Outcome,
}

impl Run<'_> {
    fn fail(&mut self, what: String) {
        self.outcome.wrong.push(match &self.test {
            Some(test) => format!("{test}: {what}"),
            None => what,
        });
    }

    /// Ends a test and checks its expectations.
    async fn finish_test(&mut self) -> Result<()> {
        self.flush().await?;
        let expected = std::mem::take(&mut self.expected);
        for difference in expected.judge(self.named_ports, &self.outcome.frames[self.first_frame..]) {
            self.fail(difference);
        }
        self.first_frame = self.outcome.frames.len();

        let received = digests(self.info, &std::mem::take(&mut self.target.digests));
        let wanted = std::mem::take(&mut self.expected_digests);
        // Unexpected digests are ignored by tests without `expect_digest`.
        if !wanted.is_empty() && wanted != received {
            self.fail(format!("digests expected: {wanted:?}; came: {received:?}"));
        }
        Ok(())
    }

    async fn next_test(&mut self, name: &str) -> Result<()> {
        self.finish_test().await?;
        self.test = Some(name.to_owned());
        let undone = std::mem::take(&mut self.written).iter().rev().filter_map(undo).collect::<Vec<_>>();
        if let Some(refusal) = self.target.write(undone).await?.into_iter().find_map(Result::err) {
            bail!("cannot revert the writes of the previous test: {refusal}");
        }
        Ok(())
    }

    /// Sends the collected frames, and receives the results.
    async fn flush(&mut self) -> Result<()> {
        if !self.unsent.is_empty() {
            let frames = std::mem::take(&mut self.unsent);
            let missing = self.expected.count().saturating_sub(self.outcome.frames.len() - self.first_frame);
            self.outcome.frames.extend(self.target.exchange(&frames, missing).await?);
        }
        Ok(())
    }

    async fn command(&mut self, command: &Command) -> Result<()> {
        match command {
            Command::Packet { port, frame } => self.unsent.push((*port, frame.clone())),
            Command::Expect { port, pattern } => self.expected.add(*port, pattern.clone()),
            Command::ExpectDigest { name, fields } => self.expect_digest(name, fields)?,
            Command::NoPacket | Command::Nothing => {}
            _ => {
                self.flush().await?;
                self.command_for_switch(command).await?;
            }
        }
        Ok(())
    }

    fn expect_digest(&mut self, name: &str, fields: &[String]) -> Result<()> {
        let digest = names::find("digest", name, &self.info.digests, |digest| digest.preamble.as_ref())?;
        let name = digest.preamble.as_ref().map_or("", |preamble| &preamble.name);

        // Texts that are no numbers are names of errors or enum members, or `invalid`.
        let mut expected = Vec::new();
        for field in fields {
            let is_number = field.starts_with(|c: char| c.is_ascii_digit());
            expected.push(if is_number { hex(&number::exact(field)?) } else { field.clone() });
        }
        self.expected_digests.push((name.to_owned(), expected));
        Ok(())
    }

    /// Runs a command that must come after all earlier frames.
    async fn command_for_switch(&mut self, command: &Command) -> Result<()> {
        match command {
            Command::CheckCounter { name, index, bytes, is, value } => {
                let data = self.read_counter(name, *index).await?;
                // A checked counter counts as written, so that it is reset before the next test.
                self.written.push(modify(Entity::CounterEntry(self.counter(name, *index, None)?)));
                let found = if *bytes { data.byte_count } else { data.packet_count }.cast_unsigned();
                if !is.holds(found, *value) {
                    self.fail(format!("counter {name}({index}) is {found}; expected {is:?} {value}"));
                }
            }
            Command::CheckRegister { name, index, is, value } => {
                let found = self.read_register(name, *index).await?;
                if !is.holds(found, *value) {
                    self.fail(format!("register {name}({index}) is {found}; expected {is:?} {value}"));
                }
            }
            Command::Test { name } => self.next_test(name).await?,
            Command::McNode { rid, ports } => {
                self.multicast_nodes.push(ports.iter().map(|port| replica(*rid, *port)).collect())
            }
            _ => self.write(command).await?,
        }
        Ok(())
    }

    /// Writes the updates of a command. A refusal is recorded, but is no failure.
    async fn write(&mut self, command: &Command) -> Result<()> {
        for update in self.updates(command)? {
            match self.target.write(vec![update.clone()]).await?.into_iter().find_map(Result::err) {
                Some(refusal) => self.outcome.refused.push(format!("{command:?}: {refusal}")),
                None => self.written.push(update),
            }
        }
        Ok(())
    }

    /// The P4Runtime updates of a command.
    fn updates(&mut self, command: &Command) -> Result<Vec<v1::Update>> {
        let info = self.info;
        Ok(match command {
            Command::Add { table, priority, keys, does } => {
                vec![insert(names::entry(info, table, *priority, keys, does)?)]
            }
            Command::SetDefault { table, call } => vec![modify(names::default_entry(info, table, call)?)],
            Command::Member { profile, id, call } => vec![insert(profile_member(info, profile, *id, call)?)],
            Command::Group { profile, id, members } => vec![insert(profile_group(info, profile, *id, members)?)],
            Command::ValueSet { name, values } => vec![modify(value_set(info, name, values)?)],

            Command::Mirror { session, port } => vec![insert(clone_session(*session, vec![replica(0, *port)]))],
            Command::MirrorGroup { session, group } => {
                let replicas = self.multicast_groups.get(group).cloned().unwrap_or_default();
                vec![insert(clone_session(*session, replicas))]
            }
            Command::MirrorDelete { session } => vec![delete(clone_session(*session, Vec::new()))],
            Command::McGroup { group } => {
                self.multicast_groups.insert(*group, Vec::new());
                vec![insert(multicast(*group, Vec::new()))]
            }
            Command::McAssociate { group, node } => {
                let of_node = self.multicast_nodes.get(*node).with_context(|| format!("no node {node} was made"))?;
                let replicas =
                    self.multicast_groups.get_mut(group).with_context(|| format!("no group {group} was made"))?;
                replicas.extend(of_node.iter().cloned());
                vec![modify(multicast(*group, replicas.clone()))]
            }

            Command::RegisterWrite { name, index, value } => {
                let value = number::exact(value)?;
                vec![modify(Entity::RegisterEntry(self.register(name, Some(*index), Some(value))?))]
            }
            Command::RegisterReset { name } => self.register_reset(name)?,
            Command::CounterWrite { name, index, packets, bytes } => {
                let data = v1::CounterData { byte_count: bytes.cast_signed(), packet_count: packets.cast_signed() };
                vec![modify(Entity::CounterEntry(self.counter(name, *index, Some(data))?))]
            }
            Command::Meter { name, index, rates } => self.meter(name, *index, *rates)?,
            _ => Vec::new(),
        })
    }

    fn register_reset(&self, name: &str) -> Result<Vec<v1::Update>> {
        let register = names::find("register", name, &self.info.registers, |register| register.preamble.as_ref())?;
        let mut updates = Vec::new();
        for index in 0..u64::from(register.size.unsigned_abs()) {
            updates.push(modify(Entity::RegisterEntry(self.register(name, Some(index), Some(vec![0]))?)));
        }
        Ok(updates)
    }

    fn register(&self, name: &str, index: Option<u64>, value: Option<Vec<u8>>) -> Result<v1::RegisterEntry> {
        let register = names::find("register", name, &self.info.registers, |r| r.preamble.as_ref())?;
        Ok(v1::RegisterEntry {
            register_id: names::id(register.preamble.as_ref()),
            index: index.map(|i| v1::Index { index: i.cast_signed() }),
            data: value.map(|v| v1::P4Data { data: Some(Data::Bitstring(v)) }),
        })
    }

    async fn read_register(&self, name: &str, index: u64) -> Result<u64> {
        let wanted = Entity::RegisterEntry(self.register(name, Some(index), None)?);
        let found = self.target.session.read(vec![wanted.into()]).await?;
        let value = found.into_iter().find_map(|e| match e.entity {
            Some(Entity::RegisterEntry(v1::RegisterEntry {
                data: Some(v1::P4Data { data: Some(Data::Bitstring(value)) }),
                ..
            })) => Some(value),
            _ => None,
        });
        let value = value.with_context(|| format!("register {name}({index}) cannot be read"))?;
        Ok(value.iter().fold(0, |n, b| n << 8 | u64::from(*b)))
    }

    fn counter(&self, name: &str, index: u64, data: Option<v1::CounterData>) -> Result<v1::CounterEntry> {
        let counter = names::find("counter", name, &self.info.counters, |c| c.preamble.as_ref())?;
        let counter_id = names::id(counter.preamble.as_ref());
        Ok(v1::CounterEntry { counter_id, index: Some(v1::Index { index: index.cast_signed() }), data })
    }

    async fn read_counter(&self, name: &str, index: u64) -> Result<v1::CounterData> {
        let wanted = self.counter(name, index, None)?;
        let found = self.target.session.read(vec![Entity::CounterEntry(wanted).into()]).await?;
        let data = found.into_iter().find_map(|e| match e.entity {
            Some(Entity::CounterEntry(entry)) => entry.data,
            _ => None,
        });
        data.with_context(|| format!("counter {name}({index}) cannot be read"))
    }

    /// The updates that configure a meter: one cell, or all without an index.
    fn meter(&self, name: &str, index: Option<u64>, rates: Rates) -> Result<Vec<v1::Update>> {
        let Rates { committed: (cir, cburst), peak: (pir, pburst) } = rates;
        let config = Some(v1::MeterConfig {
            cir: cir.cast_signed(),
            cburst: cburst.cast_signed(),
            pir: pir.cast_signed(),
            pburst: pburst.cast_signed(),
            ..Default::default()
        });

        // The index of a direct meter counts the entries that the test has written to its table.
        if let Ok(direct) = names::find("meter", name, &self.info.direct_meters, |meter| meter.preamble.as_ref()) {
            let mut entries =
                self.written.iter().filter_map(table_entry).filter(|entry| entry.table_id == direct.direct_table_id);
            let entry =
                entries.nth(index.unwrap_or(0) as usize).with_context(|| format!("no entry has that {name}"))?;
            let entry = v1::DirectMeterEntry { table_entry: Some(entry.clone()), config, counter_data: None };
            return Ok(vec![modify(Entity::DirectMeterEntry(entry))]);
        }

        let meter = names::find("meter", name, &self.info.meters, |meter| meter.preamble.as_ref())?;
        let meter_id = names::id(meter.preamble.as_ref());
        let cells = match index {
            Some(index) => index.cast_signed()..index.cast_signed() + 1,
            None => 0..meter.size,
        };
        let entries = cells.map(|index| v1::MeterEntry {
            meter_id,
            index: Some(v1::Index { index }),
            config,
            counter_data: None,
        });
        Ok(entries.map(modify).collect())
    }
}

fn table_entry(update: &v1::Update) -> Option<&v1::TableEntry> {
    match update.entity.as_ref()?.entity.as_ref()? {
        Entity::TableEntry(entry) => Some(entry),
        _ => None,
    }
}

fn profile_member(info: &P4Info, profile: &str, member_id: u32, call: &Call) -> Result<Entity> {
    let profile = names::profile(info, profile)?;
    let action = names::action(info, &names::profile_actions(info, profile), call)?;
    let action_profile_id = names::id(profile.preamble.as_ref());
    Ok(Entity::ActionProfileMember(v1::ActionProfileMember { action_profile_id, member_id, action: Some(action) }))
}

fn profile_group(info: &P4Info, profile: &str, group_id: u32, members: &[u32]) -> Result<Entity> {
    let action_profile_id = names::id(names::profile(info, profile)?.preamble.as_ref());
    let member = |&member_id| v1::action_profile_group::Member { member_id, weight: 1, ..Default::default() };
    let members = members.iter().map(member).collect();
    Ok(Entity::ActionProfileGroup(v1::ActionProfileGroup { action_profile_id, group_id, members, max_size: 0 }))
}

fn value_set(info: &P4Info, name: &str, values: &[Value]) -> Result<Entity> {
    let set = names::find("value set", name, &info.value_sets, |set| set.preamble.as_ref())?;
    let mut members = Vec::new();
    for value in values {
        members.push(v1::ValueSetMember { r#match: names::value_set_member(&set.r#match, value)? });
    }
    Ok(Entity::ValueSetEntry(v1::ValueSetEntry { value_set_id: names::id(set.preamble.as_ref()), members }))
}

/// The received digests with their fields, in order.
pub fn digests(info: &P4Info, lists: &[v1::DigestList]) -> Vec<(String, Vec<String>)> {
    let mut all = Vec::new();
    for list in lists {
        let digest = info.digests.iter().find(|d| names::id(d.preamble.as_ref()) == list.digest_id);
        let name = digest.and_then(|d| d.preamble.as_ref()).map_or("", |p| &p.name);
        all.extend(list.data.iter().map(|data| (name.to_owned(), fields(data))));
    }
    all
}

/// The fields of a digest, in the form in which `expect_digest` has them.
fn fields(data: &v1::P4Data) -> Vec<String> {
    match &data.data {
        Some(Data::Bitstring(bytes)) => vec![hex(bytes)],
        Some(Data::EnumValue(bytes)) => vec![hex(bytes)],
        Some(Data::Bool(b)) => vec![hex(&[u8::from(*b)])],
        Some(Data::Enum(name) | Data::Error(name)) => vec![name.clone()],
        Some(Data::Header(header)) if header.is_valid => header.bitstrings.iter().map(|b| hex(b)).collect(),
        Some(Data::Header(_)) => vec!["invalid".to_owned()],
        Some(Data::Struct(members) | Data::Tuple(members)) => members.members.iter().flat_map(fields).collect(),
        other => vec![format!("{other:?}")],
    }
}

/// Enables all digests without batching, because a switch sends none by default.
pub fn digest_configs(info: &P4Info) -> Vec<v1::Update> {
    let config = v1::digest_entry::Config { max_timeout_ns: 0, max_list_size: 1, ack_timeout_ns: 0 };
    let entry = |id| v1::DigestEntry { digest_id: id, config: Some(config) };
    info.digests.iter().map(|d| insert(Entity::DigestEntry(entry(names::id(d.preamble.as_ref()))))).collect()
}
