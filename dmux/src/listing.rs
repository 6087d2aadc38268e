//! Lists of the cluster's objects, as tables or as JSON, for `dmux get` and `dmux dashboard`.

mod access;
mod announcements;
mod columns;
mod gateways;
mod groups;
mod latencies;
mod next_hops;
mod nodes;
mod ports;
mod routers;

use std::any::Any;
use std::future::ready;

use clap::ValueEnum;
use dmux_api::collect_stream;
use dmux_api::v1::{Coordinate, GetRequest, ListFlowsRequest, ListMembersRequest};
use serde::Serialize;
use serde_json::Value;

pub use access::MetalinkState;
pub use columns::{Columns, Row};
pub use groups::list_members;

use crate::api_client::{ApiArgs, status_error, to_json};
use crate::input::unix_now;

/// Kinds of objects that can be listed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, ValueEnum)]
pub enum Resource {
    /// Gateways, with the state of their controllers and switches
    Gateways,
    /// Nodes of the controllers' Raft cluster: leader, voters, learners, replication lag
    Nodes,
    /// Registered routers of all protocols, with their packet counters
    Routers,
    /// Round-trip times between gateways: measured by their switches, or estimated from network coordinates
    Latencies,
    /// Network coordinates of the gateways, from which unmeasured round-trip times are estimated
    Coordinates,
    /// Switches: synchronisation state, table use, rejected entries, drops by reason
    Switches,
    /// Switch ports: link state, neighbours, counters
    Ports,
    /// Announcements of the gateways' anycast prefixes, with the BGP sessions
    Announcements,
    /// Next hops of the switches, with their MAC addresses and whether they answer
    NextHops,
    /// Audit log: who changed what, and the result
    Changes,
    /// Revoked certificate keys
    Revocations,
    /// Certificate files of the controllers, the next to expire first
    Certificates,
    /// Metanets, and which endpoints each admits automatically
    Metanets,
    /// Endpoints on access LANs, with their metalinks and traffic
    Endpoints,
    /// Metalinks: endpoint, metanet, promised and programmed rate; `-o wide` adds traffic counters
    Metalinks,
    /// Metalinks by the end of their lease, the next to expire first
    Leases,
    /// Access links: capacity, and how much of it is promised to metalinks
    #[value(alias = "capacity")]
    AccessLinks,
    /// Anycast groups
    Groups,
    /// Members of anycast groups, with their state and flows
    Members,
    /// Running flows of anycast groups: client, the gateway's port that the server sees, member
    Flows,
    /// Anycast prefixes that only some of the gateways announce
    Prefixes,
}

/// The objects of one kind.
pub struct Listing {
    objects: Box<dyn Objects>,
    /// Missing answers, and faults that the objects reveal.
    pub warnings: Vec<String>,
    /// The network coordinates that accompany latencies.
    pub coordinates: Vec<Coordinate>,
}

/// A list without the type of its objects.
trait Objects: Any + Send + Sync {
    fn columns(&self) -> Columns;
    fn json(&self) -> anyhow::Result<String>;
    fn object(&self, position: usize) -> Option<Value>;
}

struct List<T> {
    objects: Vec<T>,
    columns: fn(&[T]) -> Columns,
}

impl<T: Serialize + Send + Sync + 'static> Objects for List<T> {
    fn columns(&self) -> Columns {
        (self.columns)(&self.objects)
    }

    fn json(&self) -> anyhow::Result<String> {
        to_json(&self.objects)
    }

    fn object(&self, position: usize) -> Option<Value> {
        serde_json::to_value(self.objects.get(position)?).ok()
    }
}

impl Listing {
    fn new<T: Serialize + Send + Sync + 'static>(objects: Vec<T>, columns: fn(&[T]) -> Columns) -> Self {
        Self { objects: Box::new(List { objects, columns }), warnings: Vec::new(), coordinates: Vec::new() }
    }

    fn warn(mut self, warnings: impl IntoIterator<Item = String>) -> Self {
        self.warnings.extend(warnings);
        self
    }

    /// The objects. Empty if they have another type.
    pub fn objects<T: 'static>(&self) -> &[T] {
        let list: &dyn Any = &*self.objects;
        list.downcast_ref::<List<T>>().map_or(&[], |list| &list.objects)
    }

    /// One object as JSON.
    pub fn object(&self, position: usize) -> Option<Value> {
        self.objects.object(position)
    }

    /// The objects as a table.
    pub fn columns(&self) -> Columns {
        self.objects.columns()
    }

    /// The objects as JSON.
    pub fn json(&self) -> anyhow::Result<String> {
        self.objects.json()
    }

    /// The table for a terminal.
    pub fn text(&self, wide: bool) -> String {
        let text = self.columns().text(wide);
        if !wide || self.coordinates.is_empty() {
            return text;
        }
        format!("{text}\n\n{}", latencies::coordinates(&self.coordinates).text(wide))
    }

    /// Queries a controller for some flows of anycast groups.
    pub async fn flows(api: &ApiArgs, request: ListFlowsRequest) -> anyhow::Result<Self> {
        let answer = api.groups().await?.list_flows(request).await.map_err(status_error)?.into_inner();
        let listed = answer.flows.len() as u64;
        let total = answer.total;
        let cut = (listed < total)
            .then(|| format!("{listed} of {total} flows are listed; select some with --group or --member"));
        Ok(Self::new(answer.flows, groups::flows).warn(answer.silent).warn(cut))
    }

    /// Queries a controller. `max_pairs` limits latencies, whose number grows with the square of the gateways.
    pub async fn read(
        api: &ApiArgs,
        resource: Resource,
        request: GetRequest,
        max_pairs: Option<usize>,
    ) -> anyhow::Result<Self> {
        Ok(match resource {
            Resource::Gateways => {
                let answer = api.connect().await?.get_gateways(request).await.map_err(status_error)?.into_inner();
                let warning = (!answer.held_back_by.is_empty()).then(|| {
                    format!(
                        "the cluster's format stays at version {} until nodes {:?} run the leader's release or are removed",
                        answer.level, answer.held_back_by
                    )
                });
                Self::new(answer.gateways, gateways::gateways).warn(warning)
            }
            Resource::Nodes | Resource::Certificates => {
                let answer = api.nodes().await?.get_nodes(request).await.map_err(status_error)?.into_inner();
                let warnings = nodes::warnings(&answer);
                match resource {
                    Resource::Nodes => Self::new(answer.nodes, nodes::nodes),
                    _ => Self::new(nodes::by_expiry(answer.nodes), nodes::certificates),
                }
                .warn(warnings)
            }
            Resource::Routers => {
                let mut client = api.connect().await?;
                let mut older = client.clone();
                let answer = collect_stream(client.stream_routers(request), older.get_routers(request))
                    .await
                    .map_err(status_error)?;
                Self::new(answer.routers, routers::routers).warn(answer.silent)
            }
            Resource::Latencies => latencies::read(api, request, max_pairs).await?,
            Resource::Coordinates => {
                let answer = api.connect().await?.get_latencies(request).await.map_err(status_error)?.into_inner();
                Self::new(answer.coordinates, latencies::coordinates)
            }
            Resource::Switches => {
                let mut client = api.connect().await?;
                let mut older = client.clone();
                let answer = collect_stream(client.stream_switches(request), older.get_switches(request))
                    .await
                    .map_err(status_error)?;
                Self::new(answer.switches, gateways::switches)
            }
            Resource::Ports => {
                let answer = api.connect().await?.get_ports(request).await.map_err(status_error)?.into_inner();
                Self::new(answer.ports, ports::ports).warn(answer.silent)
            }
            Resource::Announcements => {
                let answer = api.connect().await?.get_announcements(request).await.map_err(status_error)?.into_inner();
                Self::new(answer.announcements, announcements::announcements).warn(answer.silent)
            }
            Resource::NextHops => {
                let answer = api.connect().await?.get_next_hops(request).await.map_err(status_error)?.into_inner();
                Self::new(answer.next_hops, next_hops::next_hops).warn(answer.silent)
            }
            Resource::Changes => {
                let answer = api.connect().await?.get_changes(request).await.map_err(status_error)?.into_inner();
                Self::new(answer.changes, ports::changes).warn(answer.silent)
            }
            Resource::Revocations => {
                let answer = api.registry().await?.get_revocations(request).await.map_err(status_error)?.into_inner();
                Self::new(answer.revocations, routers::revocations)
            }
            Resource::Metanets => {
                let (mut client, mut older) = access::clients(api).await?;
                let answer = collect_stream(client.stream_metanets(request), older.get_metanets(request))
                    .await
                    .map_err(status_error)?;
                Self::new(answer.metanets, access::metanets)
            }
            Resource::Metalinks => {
                let (all, silent) = access::metalink_states(api, request).await?;
                Self::new(all, access::metalinks).warn(silent)
            }
            Resource::Leases => {
                let (mut all, silent) = access::metalink_states(api, request).await?;
                all.sort_by_key(|known| known.metalink.until_ms);
                Self::new(all, access::leases).warn(silent)
            }
            Resource::Endpoints => {
                let uses = access::uses(api, request).await?;
                Self::new(uses.endpoints, access::endpoints).warn(uses.silent)
            }
            Resource::AccessLinks => {
                let (mut client, mut older) = access::clients(api).await?;
                let answer = collect_stream(client.stream_capacity(request), older.get_capacity(request))
                    .await
                    .map_err(status_error)?;
                let warnings = access::unconfigured_links(&answer.links);
                Self::new(answer.links, access::capacity).warn(warnings)
            }
            Resource::Groups => {
                let streamed = api.groups().await?.stream_groups(request).await;
                let answer = collect_stream(ready(streamed), ready(Err(unsupported()))).await.map_err(status_error)?;
                Self::new(answer.groups, groups::groups)
            }
            Resource::Members => {
                let request = ListMembersRequest { group: String::new(), local: request.local };
                let answer = groups::list_members(&mut api.groups().await?, request).await?;
                Self::new(answer.members, groups::members).warn(answer.silent)
            }
            Resource::Flows => {
                Self::flows(api, ListFlowsRequest { local: request.local, ..Default::default() }).await?
            }
            Resource::Prefixes => {
                let answer = api.groups().await?.get_prefixes(request).await.map_err(status_error)?.into_inner();
                Self::new(answer.prefixes, groups::prefixes)
            }
        })
    }
}

/// Status for a controller of a release without anycast groups.
fn unsupported() -> tonic::Status {
    tonic::Status::unimplemented("it has no anycast groups")
}

fn age(at_ms: u64) -> String {
    let now = unix_now().as_millis() as u64;
    format!("{} s", now.saturating_sub(at_ms) / 1000)
}

/// A state, with the time since the last answer of the controller or switch.
fn silent_for(state: &str, silent_ms: Option<u64>) -> String {
    silent_ms.map_or_else(|| state.to_owned(), |ms| format!("{state} for {} s", ms / 1000))
}
