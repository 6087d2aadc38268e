//! `dmux member drain`, `undrain` and `weight`: an operator's settings of a member, without access to its server.

use std::net::SocketAddrV4;
use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use clap::{Args, Subcommand};
use dmux_api::v1::groups_client::GroupsClient;
use dmux_api::v1::{
    CloseFlowsRequest, DrainMemberRequest, ListFlowsRequest, ListMembersRequest, MemberList, SetMemberWeightRequest,
};
use dmux_controller::model::GroupAddress;
use dmux_wire::units::parse_time;
use tonic::Code;

use dmux_cli::api_client::{ApiArgs, ChangeArgs, Connection, status_error};
use dmux_cli::listing::list_members;
use dmux_cli::names::{GroupRef, HostRef};
use dmux_cli::output::revealed;
use dmux_cli::output::{print_line, print_warning};

/// Interval between two queries of the remaining flows.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Time after which the periodic counts include all flows that began before the draining. Gateways count every 10
/// seconds.
const COUNT_DELAY: Duration = Duration::from_secs(12);
/// Time without a count after which waiting is given up. It exceeds the restart of a controller.
const MAX_UNCOUNTED: Duration = Duration::from_secs(30);
/// Time without a packet after which a member counts as free, at a switch that cannot show flows.
const QUIET: Duration = Duration::from_secs(30);

#[derive(Debug, Subcommand)]
pub(super) enum MemberCommand {
    /// Give a member no new flows while its group has other members. Its existing flows continue.
    ///
    /// This holds at each gateway where the server joins, until `dmux member undrain`.
    Drain {
        #[command(flatten)]
        member: MemberRef,
        #[command(flatten)]
        wait: WaitArgs,
        #[command(flatten)]
        api: ChangeArgs,
    },
    /// Give a member new flows again.
    Undrain {
        #[command(flatten)]
        member: MemberRef,
        #[command(flatten)]
        api: ChangeArgs,
    },
    /// Set a member's share of new flows, in place of the --weight with which its server joins.
    Weight {
        #[command(flatten)]
        member: MemberRef,
        /// Share relative to the other members; 0: the server's own --weight.
        #[arg(value_name = "WEIGHT")]
        weight: u16,
        #[command(flatten)]
        api: ChangeArgs,
    },
}

#[derive(Debug, Args)]
pub(super) struct WaitArgs {
    /// Wait until no flows are left, so that the server can be stopped. Fails if the server is not a member.
    #[arg(long)]
    wait: bool,
    /// Fail if flows are left after this time, such as 10m. The member stays drained.
    #[arg(long = "timeout", value_name = "TIME", value_parser = parse_time, requires = "wait")]
    give_up_after: Option<Duration>,
    /// Wait as with --wait, and end the flows that are left after this time, such as 30s. Each goes to another member
    /// with its next packet, which resets a TCP connection.
    #[arg(long, value_name = "TIME", value_parser = parse_time, conflicts_with = "give_up_after")]
    close_after: Option<Duration>,
}

#[derive(Debug, Args)]
pub(super) struct MemberRef {
    /// Name or address of the group.
    #[arg(value_name = "GROUP")]
    of: GroupRef,
    /// The server: the name in its certificate, or its address and port.
    #[arg(value_name = "SERVER")]
    member: HostRef,
}

#[derive(Debug)]
struct MemberId {
    of: GroupAddress,
    member: SocketAddrV4,
}

impl MemberRef {
    async fn id(&self, api: &ApiArgs) -> anyhow::Result<MemberId> {
        let of = self.of.address(api).await?;
        Ok(MemberId { of, member: self.member.server(api, Some(of)).await? })
    }
}

/// Runs a subcommand of `dmux member`.
pub(super) async fn run(command: MemberCommand) -> anyhow::Result<()> {
    match command {
        MemberCommand::Drain { member, wait, api } => {
            let member = member.id(&api).await?;
            let mut client = api.groups().await?;
            let waits = wait.wait || wait.close_after.is_some();
            if waits && !api.is_dry_run() {
                ensure_member(&mut client, &member).await?;
            }
            set_draining(&mut client, &member, true).await?;
            let MemberId { of, member: server } = member;
            print_line(format_args!("{server} gets no new flows of {of} while there are other members"))?;
            if waits {
                return wait_for_flows(&mut client, &member, &wait).await;
            }
            match remaining(&mut client, &member, Duration::ZERO).await? {
                Remaining::Unknown(_) | Remaining::Packets(_) => Ok(()),
                known => known.print(&member),
            }
        }
        MemberCommand::Undrain { member, api } => {
            let member = member.id(&api).await?;
            set_draining(&mut api.groups().await?, &member, false).await?;
            let MemberId { of, member: server } = member;
            print_line(format_args!("{server} gets new flows of {of} while its health checks succeed"))
        }
        MemberCommand::Weight { member, weight, api } => {
            let MemberId { of, member } = member.id(&api).await?;
            let wanted =
                SetMemberWeightRequest { group: of.to_string(), member: member.to_string(), weight: weight.into() };
            api.groups().await?.set_member_weight(wanted).await.map_err(status_error)?;
            match weight {
                0 => print_line(format_args!("{member} has the weight in {of} with which it joins")),
                _ => print_line(format_args!("{member} has the weight {weight} in {of}")),
            }
        }
    }
}

async fn set_draining(client: &mut GroupsClient<Connection>, id: &MemberId, draining: bool) -> anyhow::Result<()> {
    let (group, member) = (id.of.to_string(), id.member.to_string());
    let wanted = DrainMemberRequest { group, member, draining };
    client.drain_member(wanted).await.map(drop).map_err(status_error)
}

async fn members(client: &mut GroupsClient<Connection>, id: &MemberId) -> anyhow::Result<MemberList> {
    let mut list = list_members(client, ListMembersRequest { group: revealed(id.of), local: false }).await?;
    let server = id.member.to_string();
    list.members.retain(|listed| listed.member == server);
    Ok(list)
}

/// Refuses a server that is no member. A mistyped one has no flows, so the real one would be stopped too early.
async fn ensure_member(client: &mut GroupsClient<Connection>, id: &MemberId) -> anyhow::Result<()> {
    let MemberList { members, silent, missing } = members(client, id).await?;
    let doubt = if missing.is_empty() { String::new() } else { format!(" ({})", silent.join("; ")) };
    ensure!(
        !members.is_empty(),
        "{} is not a member of {}{doubt}, so nothing was drained; `dmux get members` shows all",
        id.member,
        id.of
    );
    Ok(())
}

/// The flows of a member at all gateways.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Remaining {
    NoMember,
    Flows(u64),
    /// No known flows, and this count of packets at the switches that cannot show theirs.
    Packets(u64),
    /// The reason why they cannot be counted.
    Unknown(String),
}

impl Remaining {
    fn print(&self, id: &MemberId) -> anyhow::Result<()> {
        match self {
            Self::NoMember => print_line(format_args!("{} is not a member now", id.member)),
            Self::Flows(flows) => print_line(format_args!("flows left: {flows}")),
            Self::Packets(_) => print_line(format_args!(
                "its switch cannot show flows; they count as ended after {} s without a packet",
                QUIET.as_secs()
            )),
            Self::Unknown(why) => {
                print_warning(why);
                Ok(())
            }
        }
    }

    fn is_none(&self) -> bool {
        matches!(self, Self::NoMember | Self::Flows(0))
    }
}

/// Counts the flows of a member that has been drained for this time.
async fn remaining(
    client: &mut GroupsClient<Connection>,
    id: &MemberId,
    drained: Duration,
) -> anyhow::Result<Remaining> {
    let list = members(client, id).await?;
    if !list.missing.is_empty() {
        return Ok(Remaining::Unknown(list.silent.join("; ")));
    }
    if list.members.is_empty() {
        return Ok(Remaining::NoMember);
    }
    let wanted = ListFlowsRequest { group: id.of.to_string(), member: id.member.to_string(), local: false, limit: 1 };
    let why = match client.list_flows(wanted).await.map(tonic::Response::into_inner) {
        Ok(flows) if flows.silent.is_empty() => return Ok(Remaining::Flows(flows.total)),
        Ok(flows) if flows.silent.len() == flows.without_flows.len() => {
            let unlisted = list.members.iter().filter(|listed| flows.without_flows.contains(&listed.gateway));
            match (flows.total, unlisted.map(|listed| listed.packets).sum()) {
                (0, Some(packets)) => return Ok(Remaining::Packets(packets)),
                (0, None) => "the counters of its switch cannot be read".to_owned(),
                (total, _) => return Ok(Remaining::Flows(total)),
            }
        }
        Ok(flows) => flows.silent.join("; "),
        Err(status) if status.code() == Code::Unimplemented => {
            "waiting for the gateways' next count of flows".to_owned()
        }
        Err(status) => status_error(status).to_string(),
    };
    let periodic: Option<u64> = list.members.iter().map(|listed| listed.flows).sum();
    Ok(periodic.filter(|_| drained >= COUNT_DELAY).map_or(Remaining::Unknown(why), Remaining::Flows))
}

/// Prints the number of a member's flows at each change, until none are left.
async fn wait_for_flows(client: &mut GroupsClient<Connection>, id: &MemberId, args: &WaitArgs) -> anyhow::Result<()> {
    let began = Instant::now();
    let mut counted = began;
    let mut changed = began;
    let mut last: Option<Remaining> = None;
    loop {
        if args.close_after.is_some_and(|limit| began.elapsed() >= limit) {
            return close_flows(client, id).await;
        }
        // The controller may be restarting.
        let now = remaining(client, id, began.elapsed()).await;
        let now = now.unwrap_or_else(|error| Remaining::Unknown(error.to_string()));
        // The first count may be earlier than the draining in a switch, so a zero has to be repeated.
        let is_confirmed = !now.is_none() || last.as_ref().is_some_and(Remaining::is_none);
        let has_changed = last.as_ref() != Some(&now);
        let is_printed = matches!((&last, &now), (Some(Remaining::Packets(_)), Remaining::Packets(_)));
        if is_confirmed && !is_printed && (now.is_none() || has_changed) {
            now.print(id)?;
        }
        if has_changed {
            changed = Instant::now();
        }
        let is_late = args.give_up_after.is_some_and(|limit| began.elapsed() >= limit);
        let is_endless = args.close_after.is_none() && counted.elapsed() >= MAX_UNCOUNTED;
        match &now {
            Remaining::Unknown(why) if is_late || is_endless => {
                bail!("{} stays drained, but its flows cannot be counted: {why}", id.member)
            }
            Remaining::Unknown(_) => {}
            Remaining::Packets(_) if changed.elapsed() >= QUIET => return print_line("no packets are left"),
            Remaining::Packets(_) if is_late => bail!("{} stays drained, and may have flows left", id.member),
            Remaining::Flows(flows @ 1..) if is_late => bail!(
                "{} stays drained, and has flows left: {flows}; `dmux get flows --member {}` shows them",
                id.member,
                id.member
            ),
            _ if now.is_none() && is_confirmed => return Ok(()),
            _ => counted = Instant::now(),
        }
        last = Some(now);
        let left = args.close_after.map_or(POLL_INTERVAL, |limit| limit.saturating_sub(began.elapsed()));
        tokio::time::sleep(left.min(POLL_INTERVAL)).await;
    }
}

async fn close_flows(client: &mut GroupsClient<Connection>, id: &MemberId) -> anyhow::Result<()> {
    let wanted = CloseFlowsRequest { group: id.of.to_string(), member: id.member.to_string(), local: false };
    let closed = client.close_flows(wanted).await.map_err(status_error)?.into_inner();
    ensure!(closed.silent.is_empty(), "{}; repeat this command", closed.silent.join("; "));
    print_line(format_args!("the flows of {} are closed; it gets none until `dmux member undrain`", id.member))
}
