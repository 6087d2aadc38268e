//! The commands that make a cluster match its files. Each is tried on a copy of the state, so that a file with any
//! fault changes nothing. Pure.

use std::ops::Bound;

use super::wanted::{Place, Wanted};
use crate::api::audit::describe;
use crate::api::backend::FORMAT_TOO_OLD;
use crate::model::peering::{PeerCluster, PeerSettings, PeeringChange};
use crate::model::{Command, Config, Ipv4Prefix, Level, Model};

/// Maximum number of changes that an answer describes.
const MAX_DESCRIBED: usize = 10_000;

#[derive(Debug, Default)]
pub(super) struct Changes {
    /// The commands of a step are independent, and may need those of earlier steps.
    pub steps: Vec<Vec<Command>>,
    pub descriptions: Vec<String>,
    pub warnings: Vec<String>,
    /// Each with its place in the files, as the start of a message.
    pub new_prefixes: Vec<(Ipv4Prefix, String)>,
}

/// The state after the changes so far.
struct Trial {
    model: Model,
    changes: Changes,
}

/// A command, with the place that asks for it. Removals have none.
type Placed<'a> = (Option<Place<'a>>, Command);

impl Changes {
    /// `at` is the time of the commands. The error is a message for the user.
    pub fn between(model: Model, wanted: &Wanted<'_>, prune: bool, at: u64) -> Result<Self, String> {
        let mut trial = Trial { model, changes: Self::default() };
        for (prefix, (place, _)) in &wanted.prefixes {
            if trial.model.anycast_prefixes().all(|known| known.prefix != *prefix) {
                trial.changes.new_prefixes.push((*prefix, place.says("")));
            }
        }
        for (key, (place, drained)) in &wanted.routers {
            if *drained && trial.model.registration(key).is_none() {
                let why = format!(
                    "router {} of protocol {} is not registered, so it is not drained",
                    key.router, key.protocol
                );
                trial.changes.warnings.push(place.says(why));
            }
        }
        // Removals come first, because they make room. Groups need their prefixes, and scopes their groups.
        if prune {
            trial.step(removals(&trial.model, wanted, at))?;
        }
        trial.step(selection(&trial.model, wanted, prune, at)?)?;
        trial.step(prefixes(&trial.model, wanted, at))?;
        if prune {
            let unwanted = trial.model.anycast_prefixes().filter(|known| !wanted.prefixes.contains_key(&known.prefix));
            trial.step(unwanted.map(|known| (None, Command::RemovePrefix { at, prefix: known.prefix })).collect())?;
        }
        trial.step(objects(&trial.model, wanted, at))?;
        trial.step(parts_of_groups(&trial.model, wanted, prune, at))?;
        trial.step(peers(&trial.model, wanted, prune, at))?;
        // Gateways that return come before those that are drained, so that clients always have one.
        for draining in [false, true] {
            trial.step(drains(&trial.model, wanted, prune, draining, at))?;
        }
        Ok(trial.changes)
    }

    pub fn total(&self) -> usize {
        self.steps.iter().map(Vec::len).sum()
    }
}

impl Trial {
    fn step(&mut self, commands: Vec<Placed<'_>>) -> Result<(), String> {
        let mut step = Vec::with_capacity(commands.len());
        for (place, command) in commands {
            if self.changes.descriptions.len() < MAX_DESCRIBED {
                self.changes.descriptions.push(describe(&self.model, &command));
            }
            let is_new = matches!(
                command,
                Command::DrainGateway { .. } | Command::DrainMember { .. } | Command::SetMemberWeight { .. }
            );
            let refusal = if is_new && self.model.level() < Level::V20 {
                Some(FORMAT_TOO_OLD.to_owned())
            } else {
                self.model.apply_command(self.model.applied() + 1, &command).refusal().map(ToString::to_string)
            };
            match (refusal, place) {
                (Some(why), Some(place)) => return Err(place.says(why)),
                (Some(why), None) => return Err(format!("--prune: {}: {why}", describe(&self.model, &command))),
                (None, _) => step.push(command),
            }
        }
        self.changes.steps.push(step);
        Ok(())
    }
}

fn removals<'a>(model: &Model, wanted: &Wanted<'a>, at: u64) -> Vec<Placed<'a>> {
    let groups = model.groups_from(Bound::Unbounded).map(|group| group.address);
    let groups =
        groups.filter(|group| !wanted.groups.contains_key(group)).map(|group| Command::RemoveGroup { at, group });
    let metanets = model.metanets().map(|metanet| metanet.id).filter(|id| !wanted.metanets.contains_key(id));
    let metanets = metanets.map(|metanet| Command::RemoveMetanet { at, metanet });
    let links = model.access_links().filter(|link| !wanted.access_links.contains_key(&link.key));
    let links = links.map(|link| Command::RemoveAccessLink { at, link: link.key.clone() });
    groups.chain(metanets).chain(links).map(|command| (None, command)).collect()
}

fn selection<'a>(model: &Model, wanted: &Wanted<'a>, prune: bool, at: u64) -> Result<Vec<Placed<'a>>, String> {
    let mut config = model.config().clone();
    config.protocols.retain(|protocol, _| !prune || wanted.protocols.contains_key(protocol));
    for (protocol, (place, selection)) in &wanted.protocols {
        config.protocols.insert(*protocol, selection.clone());
        config.check().map_err(|why| place.says(why))?;
    }
    if config == *model.config() {
        return Ok(Vec::new());
    }
    let place = wanted.protocols.values().next().map(|(place, _)| *place);
    Ok(vec![(place, Command::PutConfig { at, config: Config { version: config.version.saturating_add(1), ..config } })])
}

fn prefixes<'a>(model: &Model, wanted: &Wanted<'a>, at: u64) -> Vec<Placed<'a>> {
    let changed = wanted.prefixes.values().filter(|(_, prefix)| model.anycast_prefixes().all(|known| known != prefix));
    changed.map(|(place, prefix)| (Some(*place), Command::PutPrefix { at, prefix: prefix.clone() })).collect()
}

fn objects<'a>(model: &Model, wanted: &Wanted<'a>, at: u64) -> Vec<Placed<'a>> {
    let groups = wanted.groups.values().filter(|(_, group)| model.group(group.address) != Some(group));
    let groups = groups.map(|(place, group)| (Some(*place), Command::PutGroup { at, group: group.clone() }));
    let metanets = wanted.metanets.values().filter(|(_, metanet)| model.metanet(metanet.id) != Some(metanet));
    let metanets =
        metanets.map(|(place, metanet)| (Some(*place), Command::PutMetanet { at, metanet: metanet.clone() }));
    let links = wanted.access_links.values().filter(|(_, link)| model.access_link(&link.key) != Some(link));
    let links = links.map(|(place, link)| (Some(*place), Command::PutAccessLink { at, link: link.clone() }));
    groups.chain(metanets).chain(links).collect()
}

/// Pruning resets the settings of a peer and keeps the peering, which only two operators can begin again.
fn peers<'a>(model: &Model, wanted: &Wanted<'a>, prune: bool, at: u64) -> Vec<Placed<'a>> {
    let change = |known: &PeerCluster| {
        let peer = known.description.cluster;
        let (place, settings) = match wanted.peers.get(&peer) {
            Some((place, settings)) => (Some(*place), settings.clone()),
            None => (None, prune.then(PeerSettings::default)?),
        };
        (settings != known.settings).then(|| (place, PeeringChange::Configure { peer, settings }.at(at)))
    };
    model.peers().filter_map(change).collect()
}

fn parts_of_groups<'a>(model: &Model, wanted: &Wanted<'a>, prune: bool, at: u64) -> Vec<Placed<'a>> {
    let mut commands = Vec::new();
    let mut members = Vec::new();
    if prune {
        for (group, scopes) in model.scoped_groups() {
            let unwanted = scopes.keys().filter(|clients| !wanted.scopes.contains_key(&(group, **clients)));
            commands.extend(unwanted.map(|&clients| (None, Command::RemoveScope { at, group, clients })));
        }
        for (group, known) in model.groups_with_member_settings() {
            let unwanted = known.keys().map(|member| (group, *member)).filter(|key| !wanted.members.contains_key(key));
            members.extend(unwanted.map(|key| (None, key, (false, None))));
        }
    }
    for (&(group, clients), &(place, to)) in &wanted.scopes {
        if model.scopes(group).get(&clients) != Some(&to) {
            commands.push((Some(place), Command::PutScope { at, group, clients, to }));
        }
    }
    members.extend(wanted.members.iter().map(|(key, (place, settings))| (Some(*place), *key, *settings)));
    for (place, (group, member), (draining, weight)) in members {
        let before = model.member_settings(group).get(&member).copied().unwrap_or_default();
        if before.draining != draining {
            commands.push((place, Command::DrainMember { at, group, member, draining }));
        }
        if before.weight != weight {
            commands.push((place, Command::SetMemberWeight { at, group, member, weight }));
        }
    }
    commands
}

/// The gateways and routers that get this state.
fn drains<'a>(model: &Model, wanted: &Wanted<'a>, prune: bool, draining: bool, at: u64) -> Vec<Placed<'a>> {
    // The place, if the object has to change.
    let change = |listed: Option<&(Place<'a>, bool)>, is_drained: bool| match listed {
        _ if is_drained == draining => None,
        Some(&(place, wanted)) => (wanted == draining).then_some(Some(place)),
        None => (prune && !draining).then_some(None),
    };
    let gateways = model.gateways().map(|gateway| gateway.id).filter_map(|gateway| {
        let place = change(wanted.gateways.get(&gateway), model.is_gateway_drained(gateway))?;
        Some((place, Command::DrainGateway { at, gateway, draining }))
    });
    let routers = model.registrations().map(|router| router.registration.key).filter_map(|key| {
        Some((change(wanted.routers.get(&key), model.is_drained(&key))?, Command::Drain { at, key, draining }))
    });
    gateways.chain(routers).collect()
}
