//! `dmux join`: makes this machine what a token grants.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::Args;
use dmux_controller::machines::internal::is_removal;
use dmux_controller::machines::{Answer, Grant, Grants, Refused, replace_file};
use dmux_controller::peering::Token;
use dmux_kernel::file::create_directories;
use dmux_wire::{GatewayId, text};

use crate::address::{self, Destination};
use crate::admin_group;
use crate::files::Files;
use crate::invite_cmd::parse_token;
use crate::options::Options;
use crate::settings::Subject;
use crate::site::{self, NewSite};
use crate::site_addresses::{SiteAddresses, note_site_at};
use crate::start::StartArgs;
use dmux_cli::contexts::{self, Context, Contexts};
use dmux_cli::machine_folder::{KEY, MachineFolder, authorities, hosts};
use dmux_cli::output::{print_line, print_warning};
use dmux_cli::site_answers::ask_all;

/// Maximum size of a file with a token, in bytes.
const MAX_INPUT: u64 = 64 << 10;
const ASK_WITHIN: Duration = Duration::from_secs(5);
/// Each read gives another one.
const RANDOM_UUID: &str = "/proc/sys/kernel/random/uuid";

/// Join a network with a token of `dmux invite`.
///
/// This creates the machine's key, gets its certificates, and starts its daemons. It succeeds only when the token's
/// service works. A machine can join with several tokens of one network. After a failure, repeat the command with the same token.
#[derive(Debug, Args)]
pub struct JoinArgs {
    /// The token, or - to read it from standard input.
    #[arg(required_unless_present = "file", conflicts_with = "file")]
    token: Option<String>,
    /// Read the token from this file.
    #[arg(long, short)]
    file: Option<PathBuf>,
    /// For a gateway: its public IPv4 address or DNS name [default: the address that the other gateway sees].
    #[arg(long, value_name = "HOST")]
    address: Option<String>,
    /// A further IPv4 or IPv6 address or name of a gateway, which is tried before those in the token. Repeat for more.
    #[arg(long = "gateway", value_name = "HOST")]
    gateways: Vec<String>,
    /// For a member: the server's port, if it is not the group's. A UDP server then sees gateways as its clients.
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    port: Option<u16>,
    #[command(flatten)]
    start: StartArgs,
    /// Further options of the daemon, such as --check http:/health for `dmux member`.
    #[arg(last = true, value_name = "OPTION")]
    arguments: Vec<String>,
}

impl JoinArgs {
    fn token(&self) -> anyhow::Result<Token> {
        let text = match (&self.file, self.token.as_deref()) {
            (Some(file), _) => std::fs::File::open(file).and_then(|file| text::read(file, MAX_INPUT)),
            (None, Some("-") | None) => text::read(std::io::stdin(), MAX_INPUT),
            (None, Some(token)) => Ok(token.to_owned()),
        };
        let mut token = parse_token(&text.context("the token cannot be read")?)?;
        token.addresses.splice(0..0, self.gateways().map(str::to_owned));
        Ok(token)
    }

    fn gateways(&self) -> impl Iterator<Item = &str> {
        self.gateways.iter().map(|host| address::without_brackets(host))
    }

    /// Notes for the agent the addresses of gateways that the network does not list.
    async fn note_gateways(&self, token: &Token, answer: &Answer) -> anyhow::Result<()> {
        let has_ipv4 = dmux_netdev::kernel::default_source().is_some();
        for (n, host) in token.addresses.iter().enumerate() {
            let is_given = n < self.gateways.len();
            let is_unlisted = host.parse::<Ipv6Addr>().is_ok() && answer.network.own.gateway().is_none();
            if !is_given && !is_unlisted {
                continue;
            }

            // A machine with IPv4 has no need of the token's IPv6 address yet.
            let is_found = note_site_at(&self.start.files, answer, host).await?;
            if !is_found && (is_given || !has_ipv4) {
                print_warning(format_args!(
                    "warning: no gateway of this network answers at {host}; check it, and run `dmux up --gateway {host}`"
                ));
            }
        }
        Ok(())
    }

    /// Checks all that this machine can check by itself, so that a fault here does not use the token up.
    async fn check(&self, token: &Token, grants: &Grants) -> anyhow::Result<()> {
        let files = &self.start.files;
        self.start.check()?;
        files.settings()?;
        if !self.arguments.is_empty() {
            self.start.check_agent_is_current()?;
        }
        ensure!(
            self.port.is_none() || !self.start.is_amid_upgrade().await,
            "the agent still runs an earlier release; restart it (`systemctl restart dmux-agent`), and repeat the command"
        );

        let known = files.machine().answer()?;
        ensure!(
            known.as_ref().is_none_or(|known| !authorities(known).is_disjoint(&token.authorities)),
            "this machine has joined another network; to leave it, run `dmux leave`"
        );
        ensure!(
            known.is_some() || !files.configuration().exists(),
            "this machine runs a gateway already; `dmux up` gives it an agent"
        );

        if let Some(known) = &known
            && let Err(refusal) = self.check_further_join(known, grants)
            && !self.needs_new_key(known).await
        {
            return Err(refusal);
        }

        let is_site = grants.iter().any(|grant| grant.gateway().is_some());
        let is_member = grants.iter().any(|grant| grant.group().is_some());
        for (option, is_given, fits) in
            [("--address", self.address.is_some(), is_site), ("--port", self.port.is_some(), is_member)]
        {
            ensure!(
                fits || !is_given,
                "{option}: the token is for another kind of machine ({})",
                dmux_cli::names::shown_grants(&token.name)
            );
        }
        let has_public_ports = known.is_some_and(|known| {
            known.network.sites.iter().any(|site| site.machine == known.network.own && site.has_one_address)
        });
        ensure!(
            !is_member || !has_public_ports || self.port.is_some(),
            "the gateway of this machine has the group's port; let the server listen at another one, and give --port"
        );

        if is_site && !files.configuration().exists() {
            self.check_new_site().await?;
        }
        let interfaces = dmux_netdev::kernel::ethernet_interfaces()?;
        for grant in grants {
            let is_foreign = matches!(grant, Grant::Endpoint { mac } if interfaces.iter().all(|(_, own)| own != mac));
            ensure!(!is_foreign, "the token is for {grant}, and no interface of this machine has that address");
            self.check_arguments(grant)?;
        }
        Ok(())
    }

    /// Whether this machine has lost its key or was removed, so that it will join as a new one.
    async fn needs_new_key(&self, known: &Answer) -> bool {
        let files = &self.start.files;
        if !files.machine().0.join(KEY).exists() {
            return true;
        }
        let Ok(caller) = files.machine().caller() else { return false };
        let located = SiteAddresses::read(files).applied_to(known);
        let answer = ask_all(&caller, &located, &files.machine().request(), None, ASK_WITHIN).await;
        answer.is_err_and(|refusal| is_removal(&refusal))
    }

    /// Refuses what a machine that has joined would not do.
    fn check_further_join(&self, known: &Answer, grants: &Grants) -> anyhow::Result<()> {
        let own = &known.network.own;
        self.start.check_name_is(&own.name)?;
        ensure!(
            own.gateway().is_none() || self.address.as_ref().is_none_or(|host| *host == known.issue.host),
            "--address: this machine is a gateway at {} already; `dmux up --address` changes that",
            known.issue.host
        );

        for held in &own.grants {
            let Grant::Router { protocol, provider } = *held else { continue };
            let is_rival = |grant: &Grant| grant != held && Subject::of(grant) == Some(Subject::Router(protocol));
            ensure!(
                grants.contains(held) || !grants.iter().any(is_rival),
                "this machine routes protocol {protocol} for provider {provider}, and can have only one router of it; to \
                 change the provider, run `dmux leave` first"
            );
        }
        Ok(())
    }

    async fn check_new_site(&self) -> anyhow::Result<()> {
        let files = &self.start.files;
        let draft = NewSite {
            gateway: GatewayId(1),
            name: self.start.name()?,
            host: self.address.clone().unwrap_or("localhost".to_owned()),
            cluster_address: Ipv4Addr::LOCALHOST,
            prefix: dmux_controller::model::Config::default().dmux_prefix,
            certificate_lifetime_s: 60,
            admin_group: admin_group::DEFAULT.to_owned(),
            others: Vec::new(),
        };
        draft.text(files)?;
        site::check_ports()?;
        site::check_no_data(files)?;

        let Some(host) = &self.address else { return Ok(()) };
        let destination = Destination::of_stopped(address::for_cluster(host, None).await?).await;
        ensure!(
            destination != Some(Destination::Elsewhere),
            "--address: {host} does not lead to this machine; correct it, or omit the option"
        );
        Ok(())
    }

    /// Presents the token. A machine that has been removed takes a new key first, because its old one is refused for good.
    async fn join(&self, token: &Token, name: &str) -> anyhow::Result<Answer> {
        let files = &self.start.files;
        let folder = files.machine();
        match folder.join(token, name, self.address.clone()).await {
            Err(error) if error.downcast_ref::<Refused>().is_some_and(is_removal) => {
                ensure!(
                    !files.configuration().exists(),
                    "this gateway was removed from the network; run `dmux leave`, which deletes its data, and repeat the command"
                );
                print_warning("this machine was removed from the network, so it joins with a new key");
                folder.forget_identity()?;
                folder.join(token, name, self.address.clone()).await
            }
            result => result,
        }
    }

    /// A daemon reports wrong options before it reaches `--help`.
    fn check_arguments(&self, grant: &Grant) -> anyhow::Result<()> {
        let mut trial = std::process::Command::new(std::env::current_exe()?);
        let command = Subject::of(grant).map(|subject| subject.command()).unwrap_or_default();
        let output = trial.args(command).args(&self.arguments).arg("--help").output()?;
        let errors = String::from_utf8_lossy(&output.stderr);
        let first = errors.lines().next().unwrap_or_default().trim_start_matches("error: ");
        ensure!(output.status.success(), "the options after `--`: {first}");
        Ok(())
    }
}

/// Runs `dmux join`.
pub(crate) async fn run(args: JoinArgs) -> anyhow::Result<()> {
    let token = args.token()?;
    let name = args.start.name()?;
    let grants: Result<Grants, _> = token.name.split(", ").map(str::parse).collect();
    let grants = grants.ok().context("the token is of a later release; upgrade dmux here")?;
    if grants.iter().all(|grant| matches!(grant, Grant::Operator { .. })) {
        return join_as_operator(&token, &name).await;
    }
    args.check(&token, &grants).await?;

    let files = &args.start.files;
    let lock = files.begin()?;
    let held = files.machine().answer()?.map(|known| known.network.own.grants).unwrap_or_default();
    if grants.contains(&Grant::Client) && !held.contains(&Grant::Client) {
        create_client_identity(files)?;
    }
    let answer = args.join(&token, &name).await?;
    args.note_gateways(&token, &answer).await?;

    let options = Options::from(args.arguments.clone());
    files.change_settings(|settings| {
        args.start.apply_to(settings);
        for grant in &grants {
            settings.on_join(grant, !held.contains(grant), args.port, &options);
        }
        for group in grants.iter().filter_map(Grant::group) {
            settings.grant_ports(group, &answer.network);
        }
    })?;
    if !files.configuration().exists()
        && let Some(new) = NewSite::of(&answer.network, &answer.issue.host).await?
    {
        new.write(files)?;
        admin_group::add_caller(files, &new.admin_group);
        // The other gateways must reach this one before it can enter the cluster.
        site::print_firewall_commands()?;
    }

    let own = &answer.network.own;
    if own.name != name && held.is_empty() {
        print_warning(format_args!(
            "another machine has the name {name}. If this one replaces it, remove the old one with \
             `dmux machine remove {name}` on a gateway"
        ));
    }

    let rest = async {
        let done = format!("{} has joined as {}", own.name, Grant::labels(&own.grants));
        let new_grants: Vec<_> = grants.iter().map(Grant::to_string).collect();
        let outcome = args.start.verify(&done, Some(&new_grants)).await?;
        if let Some(site) = outcome.site.as_ref().filter(|_| outcome.works()) {
            print_line(format_args!("{done}, and uses gateway {site}"))?;
            outcome.print()?;
        }
        Ok(())
    };
    args.start.start(Some(lock), rest).await
}

/// Machines from one disk image share /etc/machine-id, so a new client's addresses follow from a random number instead.
fn create_client_identity(files: &Files) -> anyhow::Result<()> {
    let random = std::fs::read_to_string(RANDOM_UUID).with_context(|| format!("{RANDOM_UUID}: cannot be read"))?;
    let file = files.client_identity();
    replace_file(&file, &random.replace('-', ""), 0o600)
        .with_context(|| format!("{}: cannot be written", file.display()))
}

/// An operator's key belongs to a user, and needs no daemon.
async fn join_as_operator(token: &Token, name: &str) -> anyhow::Result<()> {
    let context = format!("joined-{:.8}", token.invitation().to_string());
    let credentials = std::path::absolute(contexts::file()?.with_file_name(&context))?;
    let mut all = Contexts::read()?;
    create_directories(&credentials).with_context(|| format!("{}: cannot be created", credentials.display()))?;
    let answer = MachineFolder(credentials.clone()).join(token, name, None).await?;

    all.contexts.insert(context.clone(), Context { api: hosts(&answer), credentials });
    all.current = Some(context.clone());
    all.write_to(&contexts::file()?)?;
    let own = answer.network.own;
    print_line(format_args!(
        "{} has joined as {}; `dmux status` now uses the context {context}",
        own.name,
        Grant::labels(&own.grants)
    ))
}
