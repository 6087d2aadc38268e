//! Metanets, endpoints, metalinks and access links as tables.

use std::collections::HashMap;
use std::time::Duration;

use dmux_api::GatewayNames;
use dmux_api::collect_stream;
use dmux_api::states::InSite;
use dmux_api::v1::access_client::AccessClient;
use dmux_api::v1::{
    AccessLink, DirectionUse, EndpointUse, GetRequest, ListMetalinksRequest, Metalink, MetalinkUse, Metanet, Uses,
};
use dmux_wire::Rate;
use dmux_wire::units::exact_time;
use serde::ser::Error as _;
use serde::{Serialize, Serializer};
use serde_json::Value;

use super::{Columns, age};
use crate::api_client::{ApiArgs, Connection, status_error};
use crate::input::in_time;
use crate::metanet::shown;

/// Two clients of the same connection: for streamed answers, and for the fallback on controllers without them.
pub(crate) async fn clients(api: &ApiArgs) -> anyhow::Result<(AccessClient<Connection>, AccessClient<Connection>)> {
    let client = api.access().await?;
    Ok((client.clone(), client))
}

/// Traffic counters of endpoints and metalinks.
pub(crate) async fn uses(api: &ApiArgs, request: GetRequest) -> anyhow::Result<Uses> {
    let (mut client, mut older) = clients(api).await?;
    collect_stream(client.stream_use(request), older.get_use(request)).await.map_err(status_error)
}

/// A metalink with its state in the switch. Serialised as one JSON object with the fields of both messages.
#[derive(Debug, Default, Serialize)]
#[serde(remote = "Self")]
pub struct MetalinkState {
    #[serde(flatten)]
    pub metalink: Metalink,
    pub rx: Option<DirectionUse>,
    pub tx: Option<DirectionUse>,
    /// `None` if the gateway did not answer, as `lent`.
    violations: Option<u64>,
    lent: Option<u64>,
}

impl MetalinkState {
    /// Whether the metalink's gateway did not answer.
    fn is_unknown(&self) -> bool {
        self.violations.is_none()
    }
}

impl Serialize for MetalinkState {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        // The derived function, which `remote` makes an inherent one.
        let mut document = Self::serialize(self, serde_json::value::Serializer).map_err(S::Error::custom)?;
        if self.is_unknown() {
            document["programmed"] = Value::Null;
        }
        document.serialize(serializer)
    }
}

/// The metalinks of a gateway, or of all gateways for 0.
pub(crate) async fn all_metalinks(api: &ApiArgs, gateway: u32) -> anyhow::Result<Vec<Metalink>> {
    let mut client = api.access().await?;
    let mut all = Vec::new();
    let mut page = ListMetalinksRequest { gateway, ..ListMetalinksRequest::default() };
    loop {
        let metalinks = client.list_metalinks(page).await.map_err(status_error)?.into_inner();
        all.extend(metalinks.metalinks);
        if metalinks.next.is_none() {
            return Ok(all);
        }
        page.after = metalinks.next;
    }
}

/// All metalinks of the cluster, with their state in the switches, and the gateways that did not answer.
pub(crate) async fn metalink_states(
    api: &ApiArgs,
    request: GetRequest,
) -> anyhow::Result<(Vec<MetalinkState>, Vec<String>)> {
    let all = all_metalinks(api, request.gateway).await?;
    let mut uses = uses(api, request).await?;
    let silent = std::mem::take(&mut uses.silent);
    Ok((with_use(all, uses), silent))
}

fn with_use(metalinks: Vec<Metalink>, uses: Uses) -> Vec<MetalinkState> {
    let by_id = |used: MetalinkUse| Some((used.id?, used));
    let mut uses: HashMap<_, _> = uses.metalinks.into_iter().filter_map(by_id).collect();
    let known = |mut metalink: Metalink| {
        let Some(used) = metalink.id.and_then(|id| uses.remove(&id)) else {
            return MetalinkState { metalink, ..MetalinkState::default() };
        };
        let MetalinkUse { rx, tx, violations, lent, programmed, not_programmed, .. } = used;
        // Controllers of earlier releases send neither field. Their metalinks are programmed if the meters could be
        // read.
        metalink.programmed = programmed || not_programmed.is_empty() && rx.is_some() && tx.is_some();
        metalink.not_programmed = not_programmed;
        MetalinkState { metalink, rx, tx, violations: Some(violations), lent: Some(lent) }
    };
    metalinks.into_iter().map(known).collect()
}

pub fn metanets(list: &[Metanet]) -> Columns {
    let mut t = Columns::new(&["METANET", "NAME", "ADMITS", "METALINKS", "PROMISED"], &["SHARED-MLI", "ALLOW", "DENY"]);
    let macs = |list: &[String]| if list.is_empty() { "-".into() } else { list.join(", ") };
    for m in list {
        t.row([
            m.id.as_ref().map_or_else(String::new, shown),
            m.name.clone(),
            m.admit_up_to.map_or_else(|| "by owner".into(), |rate| format!("up to {}", Rate(rate))),
            m.metalinks.to_string(),
            Rate(m.promised).to_string(),
            if m.shared_mli == 0 { "-".into() } else { format!("{:#x}", m.shared_mli) },
            macs(&m.allow),
            macs(&m.deny),
        ]);
    }
    t
}

const METALINK: [&str; 9] = ["GATEWAY", "MLI", "LINK", "PORT", "ENDPOINT", "METANET", "RATE", "LEASE", "ENDS"];

fn metalink(m: &Metalink) -> [String; 9] {
    let id = m.id.unwrap_or_default();
    [
        id.gateway.to_string(),
        id.mli.to_string(),
        m.link.clone(),
        m.port.to_string(),
        m.mac.clone(),
        m.metanet.as_ref().map_or_else(String::new, shown),
        Rate(m.rate).to_string(),
        if m.yields { format!("{}, yields", m.lease) } else { m.lease.clone() },
        in_time(m.until_ms),
    ]
}

/// Table of metalinks and their programmed rates. The wide format adds loans, the deviation of the programmed rate from
/// promise and loan, and the traffic counters.
pub fn metalinks(list: &[MetalinkState]) -> Columns {
    let header: Vec<_> = METALINK.into_iter().chain(["PROGRAMMED"]).collect();
    let more = ["LENT", "OFF-BY", "SENT", "RECEIVED", "OUT-OF-PROFILE", "VIOLATIONS", "CELL", "AGE", "REQUEST"];
    let mut t = Columns::new(&header, &more);
    for known in list {
        let MetalinkState { metalink: m, rx, tx, violations, lent } = known;
        let of = |direction: &Option<DirectionUse>, what: fn(&DirectionUse) -> String| {
            direction.as_ref().map_or("?".into(), what)
        };
        let red = |direction| of(direction, |d| d.out_of_profile.to_string());
        t.row(metalink(m).into_iter().chain([
            programmed(known),
            lent.map_or("?".into(), or_none),
            rate_deviation(m.rate.saturating_add(lent.unwrap_or(0)), [*rx, *tx]),
            of(rx, |d| format!("{} B", d.bytes)),
            of(tx, |d| format!("{} B", d.bytes)),
            format!("{} from it, {} to it", red(rx), red(tx)),
            violations.map_or("?".into(), |times| times.to_string()),
            m.cell.to_string(),
            age(m.granted_at_ms),
            m.request.to_string(),
        ]));
    }
    t
}

/// The rate that is programmed, or why there is none.
fn programmed(known: &MetalinkState) -> String {
    let rate = |direction: &DirectionUse| Rate(direction.rate).to_string();
    match (&known.rx, &known.tx) {
        _ if known.is_unknown() => "?".into(),
        _ if !known.metalink.programmed && known.metalink.not_programmed.is_empty() => "no".into(),
        _ if !known.metalink.programmed => format!("no: {}", known.metalink.not_programmed),
        (Some(rx), Some(tx)) if rx.rate == tx.rate => rate(rx),
        (Some(rx), Some(tx)) => format!("{} from it, {} to it", rate(rx), rate(tx)),
        // The switch could not be read.
        _ => "yes".into(),
    }
}

fn or_none(rate: u64) -> String {
    if rate == 0 { "-".into() } else { Rate(rate).to_string() }
}

/// Largest deviation of the programmed rates from the intended one, bit/s.
fn rate_deviation(wanted: u64, directions: [Option<DirectionUse>; 2]) -> String {
    let off = directions.into_iter().flatten().map(|d| i128::from(d.rate) - i128::from(wanted));
    match off.max_by_key(|off| off.abs()) {
        Some(0) => "-".into(),
        Some(off) => format!("{off:+} bit/s"),
        None => "?".into(),
    }
}

/// Table of leases, in the order of `list`.
pub fn leases(list: &[MetalinkState]) -> Columns {
    let header = ["ENDS", "GATEWAY", "MLI", "ENDPOINT", "METANET", "LEASE", "RATE", "RENEWABLE"];
    let mut t = Columns::new(&header, &["LINK", "PORT", "AGE", "REQUEST"]);
    for MetalinkState { metalink: m, .. } in list {
        let [gateway, mli, link, port, endpoint, metanet, rate, _, ends] = metalink(m);
        let (age, request) = (age(m.granted_at_ms), m.request.to_string());
        let lease = m.lease.clone();
        t.row([ends, gateway, mli, endpoint, metanet, lease, rate, renewable(m), link, port, age, request]);
    }
    t
}

fn renewable(metalink: &Metalink) -> String {
    match metalink.renewal_rate {
        _ if metalink.yields => "no: it yields to a long-term claim".into(),
        Some(0) => "no: the metanet no longer admits it".into(),
        Some(rate) => format!("at {}", Rate(rate)),
        None => "yes".into(),
    }
}

pub fn endpoints(list: &[EndpointUse]) -> Columns {
    let header = ["GATEWAY", "LINK", "PORT", "ENDPOINT", "ATTACHED", "METALINKS", "PROMISED", "VIOLATIONS"];
    let mut t = Columns::new(&header, &["SENT", "RECEIVED", "OUT-OF-PROFILE"]);
    for e in list {
        t.row([
            e.gateway.to_string(),
            if e.link.is_empty() { "-".into() } else { e.link.clone() },
            e.port.to_string(),
            e.mac.clone(),
            if e.attached { "yes" } else { "no" }.into(),
            e.metalinks.to_string(),
            Rate(e.promised).to_string(),
            e.violations.to_string(),
            format!("{} B", e.rx_bytes),
            format!("{} B", e.tx_bytes),
            e.out_of_profile.to_string(),
        ]);
    }
    t
}

/// Warnings of access links that have a capacity but are not in their gateway's site configuration.
pub fn unconfigured_links(links: &[AccessLink], gateways: &GatewayNames) -> Vec<String> {
    let warning = |link: &AccessLink| {
        let id = link.id.clone().unwrap_or_default();
        format!(
            "gateway {}: its configuration has no access link {:?}, so metalinks on it are rolled back",
            gateways.name(id.gateway),
            id.name
        )
    };
    links.iter().filter(|link| link.in_site() == InSite::No).map(warning).collect()
}

pub fn capacity(list: &[AccessLink]) -> Columns {
    let header = ["GATEWAY", "LINK", "CAPACITY", "LONG-TERM", "SHORT-TERM", "FREE", "LENT", "METALINKS"];
    let more =
        ["ENDPOINT-MAXIMUM", "YIELDING", "WAITING", "SHORT-LEASE", "LONG-LEASE", "CERTIFICATES", "OUT-OF-PROFILE"];
    let mut t = Columns::new(&header, &more);
    for l in list {
        let id = l.id.clone().unwrap_or_default();
        // Capacity reserved for waiting claims is not free.
        let taken = [l.long_promised, l.short_promised, l.waiting];
        let free = taken.into_iter().fold(l.capacity, u64::saturating_sub);
        let free = match l.uplink_free {
            Some(on_uplink) if on_uplink < free => format!("{} (uplink)", Rate(on_uplink)),
            _ => Rate(free).to_string(),
        };
        let [capacity, long, short] =
            [l.capacity, l.long_promised, l.short_promised].map(|rate| Rate(rate).to_string());
        t.row([
            id.gateway.to_string(),
            id.name,
            capacity,
            long,
            short,
            free,
            if l.lend_unused { l.lent.map_or("?".into(), |lent| Rate(lent).to_string()) } else { "-".into() },
            l.metalinks.to_string(),
            Rate(l.endpoint_maximum).to_string(),
            Rate(l.yielding).to_string(),
            Rate(l.waiting).to_string(),
            exact_time(Duration::from_millis(l.short_lease_ms)),
            exact_time(Duration::from_millis(l.long_lease_ms)),
            if l.authenticate { "required".into() } else { "-".into() },
            l.out_of_profile.clone(),
        ]);
    }
    t
}

#[cfg(test)]
mod tests {
    use dmux_api::v1::MetalinkName;

    use super::*;

    const ID: MetalinkName = MetalinkName { gateway: 1, mli: 7 };

    fn promised() -> Vec<Metalink> {
        vec![Metalink { id: Some(ID), rate: 15_000_001, ..Metalink::default() }]
    }

    fn used(lent: u64, rate: u64) -> MetalinkUse {
        let direction = Some(DirectionUse { packets: 3, bytes: 300, out_of_profile: 1, rate });
        let (rx, tx) = (direction, direction);
        MetalinkUse { id: Some(ID), rx, tx, violations: 2, lent, programmed: true, not_programmed: String::new() }
    }

    fn known(used: MetalinkUse) -> Vec<MetalinkState> {
        with_use(promised(), Uses { metalinks: vec![used], ..Uses::default() })
    }

    #[test]
    fn the_rate_in_the_switch_is_shown_with_its_difference() {
        let text = metalinks(&known(used(0, 15_000_008))).text(true);
        for word in ["15000001 bit/s", "15000008 bit/s", "+7 bit/s", "300 B", "1 from it, 1 to it"] {
            assert!(text.contains(word), "{text}");
        }
        let text = metalinks(&known(used(5_000_000, 20_000_008))).text(true);
        for word in ["15000001 bit/s", " 5 Mbit/s", "20000008 bit/s", "+7 bit/s"] {
            assert!(text.contains(word), "{text}");
        }
    }

    #[test]
    fn whether_a_metalink_is_in_the_switch_is_the_same_in_each_format() {
        let json = |known: &[MetalinkState]| serde_json::to_value(&known[0]).expect("JSON");
        let there = known(used(0, 15_000_008));
        let document = json(&there);
        assert_eq!(
            (&document["programmed"], &document["rx"]["rate"]),
            (&true.into(), &15_000_008.into()),
            "{document}"
        );
        assert!(metalinks(&there).text(false).contains("15000008 bit/s"), "the narrow table, too");

        let missing =
            known(MetalinkUse { id: Some(ID), not_programmed: "table is full".into(), ..MetalinkUse::default() });
        let document = json(&missing);
        assert_eq!((&document["programmed"], &document["not_programmed"]), (&false.into(), &"table is full".into()));
        assert!(metalinks(&missing).text(false).contains("no: table is full"));

        // Controllers of earlier releases do not send `programmed`.
        assert_eq!(json(&known(MetalinkUse { programmed: false, ..used(0, 8) }))["programmed"], true);
        assert_eq!(json(&known(MetalinkUse { id: Some(ID), ..MetalinkUse::default() }))["programmed"], false);
        let silent = with_use(promised(), Uses::default());
        assert!(metalinks(&silent).text(true).contains(" ? ") && json(&silent)["programmed"].is_null());
    }

    #[test]
    fn capacity_reserved_for_a_pending_claim_is_not_free() {
        let link =
            AccessLink { capacity: 10, long_promised: 3, short_promised: 2, waiting: 4, ..AccessLink::default() };
        let text = capacity(&[link]).text(false);
        assert!(text.lines().nth(1).is_some_and(|row| row.contains(" 1 bit/s")), "{text}");
    }
}
