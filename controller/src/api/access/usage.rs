//! `GetUse` and `GetCapacity` of the `Access` service: how much of what is promised to endpoints is used.
//!
//! A metalink is an endpoint's promised rate on an access link, which is a gateway's LAN. `GetUse` has the switches'
//! counters of each metalink, and their sums for each endpoint; each controller reads its own switch. `GetCapacity` has
//! the promises on each access link. A loan is a rate that a metalink gets beyond its promise while others leave theirs
//! unused. Only the gateway's own actor knows the loans, and the violations, which count how often an endpoint has
//! exceeded its rate.
//!
//! An endpoint is a host on the LAN, and the MLI is a metalink's number at its gateway. The actor is the controller's
//! central task. What cannot be read is no error: the answer's field `silent` gets a sentence about it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use dmux_api::states::InSite;
use dmux_api::v1::access_client::AccessClient;
use dmux_api::v1::{self, GetRequest};
use dmux_api::{Part, collect_stream};
use dmux_p4rt::client::Session;
use dmux_wire::GatewayId;
use tonic::Status;

use super::messages::{link_to_api, metalink_name};
use crate::actor::inbox::Input;
use crate::api::names::{GatewayNames, gateway_name};
use crate::api::other_controllers::{ANSWER_WITHIN, CallError, call_each, other_gateways};
use crate::api::services::AccessService;
use crate::api::{backend, parts};
use crate::calls::PeerChannel;
use crate::config::{ConfigFile, ControllerConfig};
use crate::internal::model::{AccessLink, LinkKey, Metalink, MetalinkId, Mli, Model};
use crate::lending::Loans;
use crate::switch::counters;

/// Deadline for another controller's answer. It is below the timeout of operators' tools.
const PEER_DEADLINE: Duration = Duration::from_secs(4);

impl AccessService {
    /// The use at the gateway that the request names, or at all.
    pub(crate) async fn uses(&self, request: GetRequest) -> Result<v1::Uses, Status> {
        let wants_own = is_selected(request.gateway, self.gateway);
        let own = async { if wants_own { self.own_use().await } else { Ok(v1::Uses::default()) } };
        if request.local {
            let mut uses = own.await?;
            if !wants_own {
                uses.silent
                    .push(format!("this is the controller of gateway {}, not of {}", self.gateway, request.gateway));
            }
            return Ok(uses);
        }

        let (own, others) = tokio::join!(own, self.uses_elsewhere(request.gateway));
        let mut uses = own?;
        uses.append(others);
        uses.metalinks.sort_by_key(|metalink| metalink.id.map(|id| (id.gateway, id.mli)));
        uses.endpoints.sort_by_key(|endpoint| (endpoint.gateway, endpoint.port, endpoint.mac.clone()));
        Ok(uses)
    }

    /// The use at the other gateways that `only` selects.
    async fn uses_elsewhere(&self, only: u32) -> v1::Uses {
        let (mut others, names) = self.store.read(|r| (other_gateways(r, self.gateway), GatewayNames::of(r)));
        others.retain(|gateway| is_selected(only, gateway.id));
        // Reading counters may take a switch seconds, so controllers that do not answer at all are found with a shorter
        // deadline first.
        let answering = self.store.reachable_members(ANSWER_WITHIN).await;

        let mut uses = v1::Uses::default();
        for (gateway, answer) in call_each(&self.store, others, &answering, PEER_DEADLINE, uses_of).await {
            match answer {
                Ok(theirs) => uses.append(theirs),
                Err(why) => uses.silent.push(format!("gateway {}: {why}", names.name(gateway.id))),
            }
        }
        uses
    }

    /// The access links of a gateway, or of all (0), by gateway and name, with their promised and lent rates. The links
    /// of each gateway are read when the caller takes them.
    pub(crate) async fn capacity(
        &self,
        only: u32,
    ) -> Result<impl Iterator<Item = v1::AccessLink> + Send + 'static, Status> {
        let loans = self.loans().await?;
        let (mut gateways, lent) = self.store.read(|r| {
            let with_links: BTreeSet<_> = r.access_links().map(|link| link.key.gateway).collect();
            (with_links, self.lent_by_link(r, &loans))
        });
        gateways.retain(|gateway| is_selected(only, *gateway));

        let store = self.store.clone();
        let own = OwnLinks { gateway: self.gateway, config: self.current_config.borrow().clone(), lent };
        Ok(gateways.into_iter().flat_map(move |gateway| {
            store.read(|r| r.access_links_of(gateway).map(|link| own.message(r, link)).collect::<Vec<_>>())
        }))
    }

    /// The loans of this gateway.
    async fn loans(&self) -> Result<Arc<Loans>, Status> {
        backend::ask_actor(&self.inputs, Input::Loans).await
    }

    /// The lent rate by access link, bit/s.
    fn lent_by_link(&self, model: &Model, loans: &Loans) -> BTreeMap<LinkKey, u64> {
        let mut lent = BTreeMap::new();
        for (&mli, loan) in loans {
            if let Some(metalink) = model.metalink(MetalinkId { gateway: self.gateway, mli }) {
                *lent.entry(metalink.link.clone()).or_default() += loan;
            }
        }
        lent
    }

    async fn own_use(&self) -> Result<v1::Uses, Status> {
        let (attached, violations) = backend::ask_actor(&self.inputs, Input::Endpoints).await?;
        let loans = self.loans().await?;
        let metalinks: Vec<Metalink> = self.store.read(|r| r.metalinks_of(self.gateway).cloned().collect());
        let session = self.session.borrow().clone();
        let not_programmed = self.not_programmed(metalinks.iter().map(|metalink| metalink.mli).collect()).await?;
        let mut uses = v1::Uses::default();
        let counters = self.read_counters(session, &metalinks, &mut uses.silent).await;

        // An endpoint is listed if it is attached, or has a metalink.
        let mut endpoints = BTreeMap::new();
        for &endpoint in attached.iter().chain(metalinks.iter().map(|metalink| &metalink.endpoint)) {
            endpoints.entry(endpoint).or_insert_with(|| v1::EndpointUse {
                gateway: self.gateway.0.into(),
                link: self.link_at(endpoint.port),
                port: endpoint.port.into(),
                mac: endpoint.mac.to_string(),
                attached: attached.contains(&endpoint),
                violations: violations.of(endpoint, None),
                ..Default::default()
            });
        }

        for metalink in &metalinks {
            let [rx, tx] = counters.get(&metalink.mli).copied().unwrap_or_default();
            let why_not = not_programmed.get(&metalink.mli);
            let used = v1::MetalinkUse {
                id: Some(metalink_name(metalink.id())),
                rx: rx.map(counters::Direction::to_api),
                tx: tx.map(counters::Direction::to_api),
                violations: violations.of(metalink.endpoint, Some(metalink.id())),
                lent: loans.get(&metalink.mli).copied().unwrap_or(0),
                programmed: why_not.is_none(),
                not_programmed: why_not.cloned().unwrap_or_default(),
            };
            endpoints.entry(metalink.endpoint).and_modify(|sum| add_metalink(sum, metalink.rate, &used));
            uses.metalinks.push(used);
        }
        uses.endpoints = endpoints.into_values().collect();
        Ok(uses)
    }

    /// The switch's counters of these metalinks. If it gives none, the result is empty and `silent` gets the reason.
    async fn read_counters(
        &self,
        session: Option<Session>,
        metalinks: &[Metalink],
        silent: &mut Vec<String>,
    ) -> counters::MetalinkCounters {
        // A metalink's cell is its index in the switch's counter arrays.
        let numbers: Vec<_> = metalinks.iter().map(|metalink| (metalink.mli, metalink.cell)).collect();
        let why = match session {
            Some(session) => match counters::read(&session, self.red_counters, &numbers).await {
                Ok(counters) => return counters,
                Err(error) => error.to_string(),
            },
            None => "it is not connected".to_owned(),
        };

        let gateway = gateway_name(&self.store, self.gateway);
        silent.push(format!("the switch of gateway {gateway} gives no counters: {why}"));
        BTreeMap::new()
    }

    /// The metalinks among these that this gateway's switch does not have, each with the reason.
    async fn not_programmed(&self, metalinks: Vec<Mli>) -> Result<BTreeMap<Mli, String>, Status> {
        backend::ask_actor(&self.inputs, |reply| Input::NotProgrammed(metalinks, reply)).await
    }

    /// The name of the access link with this port; empty if there is none.
    fn link_at(&self, port: u16) -> String {
        let config = self.current_config.borrow();
        let link = config.site.access_links.iter().find(|link| link.ports.contains(&port));
        link.map_or_else(String::new, |link| link.name.clone())
    }
}

/// What only this gateway knows about its access links.
struct OwnLinks {
    gateway: GatewayId,
    config: Arc<ConfigFile>,
    /// The lent rate of each link, in bit/s.
    lent: BTreeMap<LinkKey, u64>,
}

impl OwnLinks {
    /// The message of any gateway's link.
    fn message(&self, model: &Model, link: &AccessLink) -> v1::AccessLink {
        let mut message = link_to_api(model, link);
        if link.key.gateway == self.gateway {
            message.in_site = in_site(&self.config, &link.key.name).into();
            message.lent = Some(self.lent.get(&link.key).copied().unwrap_or(0));
        }
        message
    }
}

/// Whether a request for `only` this gateway, or for all (0), includes a gateway.
fn is_selected(only: u32, gateway: GatewayId) -> bool {
    only == 0 || only == u32::from(gateway.0)
}

/// Adds a metalink with its promised `rate` to the sums of its endpoint.
fn add_metalink(sum: &mut v1::EndpointUse, rate: u64, metalink: &v1::MetalinkUse) {
    let rx = metalink.rx.unwrap_or_default();
    let tx = metalink.tx.unwrap_or_default();
    sum.metalinks += 1;
    sum.promised = sum.promised.saturating_add(rate);
    sum.rx_bytes += rx.bytes;
    sum.tx_bytes += tx.bytes;
    sum.out_of_profile += rx.out_of_profile + tx.out_of_profile;
    sum.violations += metalink.violations;
}

/// Whether this site has an access link of this name.
fn in_site(config: &ControllerConfig, name: &str) -> InSite {
    if config.site.access_links.iter().any(|link| link.name == name) { InSite::Yes } else { InSite::No }
}

/// Splits an answer into the messages of a stream: first its metalinks, then its endpoints, then the field `silent`.
pub(crate) fn in_parts(uses: v1::Uses) -> impl Iterator<Item = v1::Uses> + Send + 'static {
    let v1::Uses { metalinks, endpoints, silent } = uses;
    let metalinks = parts::split_list(metalinks.into_iter(), |metalinks| v1::Uses { metalinks, ..Default::default() });
    let endpoints = parts::split_list(endpoints.into_iter(), |endpoints| v1::Uses { endpoints, ..Default::default() });
    let silent = std::iter::once(v1::Uses { silent, ..Default::default() });
    metalinks.chain(endpoints).chain(silent)
}

async fn uses_of(gateway: GatewayId, peer: PeerChannel) -> Result<v1::Uses, CallError> {
    let request = GetRequest { local: true, gateway: gateway.0.into(), ..Default::default() };
    let mut client = AccessClient::new(peer);
    // Controllers of earlier releases have only `GetUse`.
    let mut fallback = client.clone();
    Ok(collect_stream(client.stream_use(request), fallback.get_use(request)).await?)
}
