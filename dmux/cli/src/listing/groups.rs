//! Anycast groups and their members, as tables.

use std::time::Duration;

use dmux_api::states::{MemberState, SelectionPolicy};
use dmux_api::v1::groups_client::GroupsClient;
use dmux_api::v1::{AnycastPrefix, GetRequest, Group, ListMembersRequest, Member, MemberFlow, MemberList};
use dmux_wire::units::rough_time;
use tonic::Code;

use super::Columns;
use crate::api_client::{Connection, status_error};

pub(super) fn groups(list: &[Group]) -> Columns {
    let mut t = Columns::new(
        &["GROUP", "NAME", "MEMBERS HERE", "ELSEWHERE", "CLIENTS GO TO"],
        &["BACKUPS", "POLICY", "SCOPES", "IPV6"],
    );
    for g in list {
        let here = g.serving.len() < 2 && g.proxy.is_none() && g.members > 0;
        // Controllers of earlier releases name one gateway only.
        let gateways = if g.serving.is_empty() { g.proxy.as_slice() } else { &g.serving };
        let to = match gateways {
            _ if here => "members here".into(),
            [] => "none".into(),
            _ => gateways.iter().map(u32::to_string).collect::<Vec<_>>().join(", "),
        };
        let [here, elsewhere, backups] = [g.members, g.elsewhere, g.backups].map(|n| n.to_string());
        t.row([
            g.last_port.map_or_else(|| g.address.clone(), |last| g.address.replace('/', &format!("-{last}/"))),
            g.name.clone(),
            here,
            elsewhere,
            to,
            backups,
            policy(g),
            scopes(g),
            g.ipv6_address.clone().unwrap_or_else(|| "-".into()),
        ]);
    }
    t.column_if_used("PUBLIC ADDRESSES", list.iter().map(|group| group.public_addresses.join(", ")));
    t
}

fn scopes(group: &Group) -> String {
    let all: Vec<_> = group.scopes.iter().map(|scope| format!("{} to {}", scope.clients, scope.to)).collect();
    if all.is_empty() { "-".into() } else { all.join(", ") }
}

pub(super) fn prefixes(list: &[AnycastPrefix]) -> Columns {
    let mut t = Columns::new(&["PREFIX", "GATEWAYS", "OTHER GATEWAYS"], &["SERVERS JOIN AT"]);
    for p in list {
        let gateways: Vec<_> = p.gateways.iter().map(u32::to_string).collect();
        let others = if p.shared { "also serve it" } else { "-" };
        t.row([
            p.prefix.clone(),
            if gateways.is_empty() { "all with IPv6".into() } else { gateways.join(", ") },
            others.into(),
            p.registration.clone(),
        ]);
    }
    t
}

fn policy(group: &Group) -> String {
    let Some(policy) = &group.policy else { return "-".into() };
    let mut text = policy.by.clone();
    if policy.by() == SelectionPolicy::Weighted {
        text += &format!(" within {} ms of the closest", policy.margin_ms);
    }
    if let Some(within) = policy.within_ms {
        text += &format!(", up to {within} ms away");
    }
    if !policy.affinity {
        text += ", no client affinity";
    }
    if policy.copies > 1 {
        text += &format!(", {} members get each packet", policy.copies);
    }
    text
}

/// The members at all gateways, or those at the controller's own if it runs an earlier release.
pub async fn list_members(
    client: &mut GroupsClient<Connection>,
    request: ListMembersRequest,
) -> anyhow::Result<MemberList> {
    let only = request.group.parse::<dmux_controller::model::GroupAddress>().ok();
    let answer = match client.list_members(request).await {
        Err(status) if status.code() == Code::Unimplemented => client.stream_members(GetRequest::default()).await,
        answer => answer,
    };
    let mut parts = answer.map_err(status_error)?.into_inner();
    let mut all = MemberList::default();
    while let Some(part) = parts.message().await.map_err(status_error)? {
        all.members
            .extend(part.members.into_iter().filter(|member| only.is_none() || member.group.parse().ok() == only));
        all.silent.extend(part.silent);
        all.missing.extend(part.missing);
    }
    Ok(all)
}

pub(super) fn members(list: &[Member]) -> Columns {
    let header = ["GROUP", "MEMBER", "GATEWAY", "STATE", "WEIGHT", "FLOWS", "NEW/S", "PACKETS", "NAME"];
    let mut t = Columns::new(&header, &["BYTES", "RETURN"]);
    let count = |n: Option<u64>| n.map_or_else(|| "-".into(), |n| n.to_string());
    for m in list {
        t.row([
            m.group.clone(),
            m.member.clone(),
            // Controllers of earlier releases list only their own members.
            if m.gateway == 0 { "-".into() } else { m.gateway.to_string() },
            state(m),
            m.weight.to_string(),
            count(m.flows),
            count(m.new_flows),
            count(m.packets),
            // The arguments of `dmux member drain`.
            format!("{} {}", m.group_name, m.name).trim().to_owned(),
            count(m.bytes),
            if m.direct { "direct" } else { "translated" }.into(),
        ]);
    }
    t
}

pub(super) fn flows(list: &[MemberFlow]) -> Columns {
    let mut t = Columns::new(&["GROUP", "CLIENT", "GATEWAY", "SEEN AS", "MEMBER"], &["STATE", "EXPIRES IN"]);
    for flow in list {
        t.row([
            flow.group.clone(),
            flow.client.clone(),
            flow.gateway.to_string(),
            if flow.source.is_empty() { flow.client.clone() } else { flow.source.clone() },
            flow.member.clone(),
            if flow.closing { "closing" } else { "open" }.into(),
            rough_time(Duration::from_millis(flow.ends_in_ms)),
        ]);
    }
    t.column_if_used("MEMBER NAME", list.iter().map(|flow| flow.member_machine.clone()));
    t.column_if_used("CLIENT NAME", list.iter().map(|flow| flow.client_machine.clone()));
    t
}

fn state(member: &Member) -> String {
    let state = &member.state;
    match member.state() {
        _ if member.switch_down => "unreachable: its gateway's switch is down".into(),
        // From a controller of an earlier release.
        _ if state.is_empty() && member.silent => MemberState::Silent.into(),
        _ if state.is_empty() && member.backup => MemberState::Backup.into(),
        _ if state.is_empty() => MemberState::Serving.into(),
        MemberState::Drained if member.closed => format!("{state}, closed"),
        MemberState::Drained => state.clone(),
        _ if member.drained => format!("{state}, drained"),
        _ => state.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_of_earlier_controllers_have_a_state_too() {
        let of =
            |text: &str, drained, backup| state(&Member { state: text.into(), drained, backup, ..Member::default() });
        assert_eq!([of("", false, false), of("", false, true)], ["serving", "backup"]);
        assert_eq!([of("drained", true, true), of("failing", true, true)], ["drained", "failing, drained"]);
    }
}
