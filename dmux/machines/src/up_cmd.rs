//! `dmux up`: a gateway on a machine with one address.

use std::net::Ipv4Addr;
use std::path::PathBuf;

use anyhow::{Context, bail, ensure};
use clap::Args;
use dmux_api::v1::InviteMachineRequest;
use dmux_cli::api_client::{ApiArgs, status_error};
use dmux_cli::output::print_line;
use dmux_controller::config::ConfigFile;
use dmux_controller::machines::{Answer, Grant, Grants, Refused, Site, replace_file};
use dmux_host_client::IPV6;
use dmux_host_router::ipv6::RouterPrefix;
use dmux_wire::internal::Ipv6Prefix;
use dmux_wire::units::parse_seconds;
use dmux_wire::{GatewayId, Ipv4Prefix};

use crate::address::{self, Destination};
use crate::files::Files;
use crate::invite_cmd::{PROVIDER, parse_token};
use crate::options::Options;
use crate::settings::{Settings, Subject};
use crate::site::{self, Changes, NewSite};
use crate::site_addresses::note_site_at;
use crate::start::{StartArgs, patiently};
use crate::{admin_group, read_only, restore, units};

const DEFAULT_PREFIX: Ipv4Prefix = Ipv4Prefix::containing(Ipv4Addr::new(198, 51, 100, 0), 24);
const DEFAULT_LIFETIME_S: u32 = 720 * 3600;
/// The validity of the token with which this machine joins its own site.
const OWN_TOKEN_MS: u32 = 60_000;

/// Make this machine the first gateway of a new network. One IPv4 address is enough.
///
/// A second run applies the options that it is given, and starts what `dmux down` has stopped, also on machines that have joined. The command
/// succeeds only when the machine's services work. A gateway of `dmux site new` gets an agent, so
/// that machines can join it.
#[derive(Debug, Args)]
pub struct UpArgs {
    /// Public IPv4 address or DNS name of this machine [default: its own address, unless that is private]. On a
    /// gateway that exists, it changes the address.
    #[arg(long, value_name = "HOST")]
    address: Option<String>,
    /// Also be an IPv6 router. Clients get a /64 of this routed prefix, or else share the machine's own address.
    #[arg(long, value_name = "PREFIX")]
    ipv6: Option<Option<RouterPrefix>>,
    /// Let IPv6 clients reach this prefix of the machine or of its private networks. Repeat for more; the list replaces
    /// an earlier one. By default, clients reach only the internet.
    #[arg(long, value_name = "PREFIX", requires = "ipv6")]
    allow_prefix: Vec<Ipv6Prefix>,
    /// Undo --allow-prefix.
    #[arg(long, conflicts_with = "allow_prefix")]
    internet_only: bool,
    /// The anycast prefix of a new network. It stays inside until a gateway announces it [default: 198.51.100.0/24].
    #[arg(long)]
    prefix: Option<Ipv4Prefix>,
    /// Lifetime of the certificates that this gateway issues, at least a minute. They renew themselves after two thirds
    /// [default: 720h].
    #[arg(long, value_name = "TIME", value_parser = parse_seconds)]
    certificate_lifetime: Option<u32>,
    /// Let only root and this group make changes from this gateway's machine, and add the user who has called sudo to it.
    /// A new gateway does that anyway, with the group dmux-admin.
    #[arg(long, value_name = "GROUP", num_args = 0..=1, default_missing_value = admin_group::DEFAULT, value_parser = admin_group::parse)]
    admin_group: Option<String>,
    /// Become the gateway in this file of `dmux backup --with-keys`, after all gateways of its network are lost.
    #[arg(long, value_name = "FILE", conflicts_with = "dry_run")]
    restore: Option<PathBuf>,
    /// On a machine that has joined: the new address of a gateway, if no other gateway can tell it, or its IPv6 address.
    #[arg(long, value_name = "HOST", conflicts_with_all = ["dry_run", "restore"])]
    gateway: Option<String>,
    /// Print the plan, and change nothing.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    start: StartArgs,
}

enum Plan {
    New(NewSite),
    /// The new text of a site's configuration.
    Extend(String),
    /// The same after [`Changes`].
    Change(String),
    Start,
}

impl UpArgs {
    fn host(&self) -> anyhow::Result<String> {
        if let Some(host) = &self.address {
            return Ok(host.clone());
        }
        let own = dmux_netdev::kernel::default_source()
            .context("this machine has no default route; give its address with --address")?;
        ensure!(
            !address::is_private(own),
            "this machine's address {own} is private; give its public one with --address, or this one for a private network"
        );
        Ok(own.to_string())
    }

    /// The options of the IPv6 router that this command changes.
    fn router_options(&self) -> Options {
        let mut options = Options::default();
        if let Some(Some(prefix)) = self.ipv6 {
            options.add("--prefix", prefix);
        }
        for prefix in &self.allow_prefix {
            options.add("--allow-prefix", prefix);
        }
        options
    }

    /// Stores the options that are for this machine's routers.
    fn apply_to(&self, settings: &mut Settings) {
        self.start.apply_to(settings);

        let subject = Subject::Router(IPV6);
        let router = self.router_options();
        if !router.is_empty() {
            settings.arguments.entry(subject.clone()).or_default().override_with(&router);
        }
        if self.internet_only
            && let Some(options) = settings.arguments.get_mut(&subject)
        {
            options.remove("--allow-prefix");
        }
    }

    async fn plan(&self) -> anyhow::Result<Plan> {
        let files = &self.start.files;
        let known = files.machine().answer()?;
        if let Some(known) = &known {
            self.check_data(known)?;
            self.check_prefix(known.network.prefix)?;
        }
        if files.configuration().exists() {
            return self.plan_for(&ConfigFile::read(&files.configuration())?, known.as_ref()).await;
        }

        let new = match known {
            Some(known) => {
                self.start.check_name_is(&known.network.own.name)?;
                NewSite::of(&known.network, &known.issue.host).await?
            }
            None => Some(self.first_site().await?),
        };
        let Some(mut new) = new else {
            self.refuse_options_of_gateways()?;
            return Ok(Plan::Start);
        };

        new.certificate_lifetime_s = self.certificate_lifetime.unwrap_or(new.certificate_lifetime_s);
        new.admin_group = self.admin_group.clone().unwrap_or(new.admin_group);
        new.text(files)?;
        site::check_ports().map(|()| Plan::New(new))
    }

    fn check_prefix(&self, present: Ipv4Prefix) -> anyhow::Result<()> {
        ensure!(
            self.prefix.is_none_or(|given| given == present),
            "--prefix is only for a new network, and this one has {present}; omit the option"
        );
        Ok(())
    }

    fn refuse_options_of_gateways(&self) -> anyhow::Result<()> {
        ensure!(
            self.ipv6.is_none(),
            "--ipv6: this machine is not a gateway; join with a token of `dmux invite router`"
        );
        ensure!(
            self.address.is_none(),
            "--address: this machine is no gateway; for a gateway's new address, use --gateway"
        );
        ensure!(
            self.certificate_lifetime.is_none(),
            "--certificate-lifetime: this machine is no gateway; run it on one"
        );
        ensure!(self.admin_group.is_none(), "--admin-group: this machine is no gateway; run it on one");
        Ok(())
    }

    async fn first_site(&self) -> anyhow::Result<NewSite> {
        site::check_no_data(&self.start.files)?;
        let host = self.host()?;
        let cluster_address = address::for_cluster(&host, None).await?;
        require_here(&host, Destination::of_stopped(cluster_address).await)?;
        Ok(NewSite {
            gateway: GatewayId(1),
            name: self.start.name()?,
            host,
            cluster_address,
            prefix: self.prefix.unwrap_or(DEFAULT_PREFIX),
            certificate_lifetime_s: DEFAULT_LIFETIME_S,
            admin_group: admin_group::DEFAULT.to_owned(),
            others: Vec::new(),
        })
    }

    /// The plan for a site that has a configuration.
    async fn plan_for(&self, site: &ConfigFile, known: Option<&Answer>) -> anyhow::Result<Plan> {
        let files = &self.start.files;
        self.start.check_name_is(&site.gateway.name)?;
        let Some(issuer) = &site.issuer else {
            let lifetime_s = self.certificate_lifetime.unwrap_or(DEFAULT_LIFETIME_S);
            ensure!(self.admin_group.is_none(), "--admin-group: this gateway has no agent yet; first omit the option");
            return site::extended(files, site, &self.host()?, lifetime_s).map(Plan::Extend);
        };

        let mut changes = match &self.address {
            Some(host) => self.move_to(host, site, known).await?,
            None => Changes::default(),
        };
        if self.certificate_lifetime != Some(issuer.certificate_lifetime_s) {
            changes.certificate_lifetime_s = self.certificate_lifetime;
        }
        if self.admin_group != site.admin_group {
            changes.admin_group.clone_from(&self.admin_group);
        }

        // Nobody has asked for this change, so it must neither fail nor restart the controller before its upgrade is due.
        if files.settings()?.has_own_site() && site::lacks_ipv6(site) {
            let is_writable = !files.is_read_only() && !read_only::is_read_only(&files.dir);
            changes.adds_ipv6 = is_writable && !self.start.is_amid_upgrade().await;
        }

        if changes == Changes::default() { Ok(Plan::Start) } else { changes.applied_to(files, site).map(Plan::Change) }
    }

    /// The changes for a site's new address. There are none if it has that address.
    async fn move_to(&self, host: &str, site: &ConfigFile, known: Option<&Answer>) -> anyhow::Result<Changes> {
        let files = &self.start.files;
        let present = site::cluster_address(site);
        let address = address::for_cluster(host, present).await?;
        let cluster_address = if files.settings()?.has_own_site() { Some(address) } else { None };
        let has_host = site.issuer.as_ref().is_some_and(|issuer| issuer.host == host);
        if has_host && cluster_address.is_none_or(|address| Some(address) == present) {
            return Ok(Changes::default());
        }

        // A wrong address would be handed to all machines, so it is tested first.
        let mut destination = Destination::of_stopped(address).await;
        if destination.is_none()
            && let Some(own) = known.and_then(own_site)
        {
            destination = Some(Destination::of_running(host, &files.machine().caller()?, own.issuer).await);
        }
        require_here(host, destination)?;
        Ok(Changes { host: Some(host.to_owned()), cluster_address, ..Changes::default() })
    }

    /// Fails if a gateway has lost its data. Its controller would found an empty network, or be refused by the others.
    fn check_data(&self, known: &Answer) -> anyhow::Result<()> {
        let files = &self.start.files;
        let has_run = own_site(known).is_some() && files.settings()?.has_own_site();
        // A dry run needs no root, and then cannot read the directory.
        if has_run && !self.dry_run && !files.has_data() {
            let remedy = if known.network.sites.len() > 1 {
                "run `dmux leave`, and join with a new token"
            } else {
                "restore a backup with `dmux up --restore`, or start over with `dmux leave --force`"
            };
            bail!("{} is empty, so this gateway has lost its data; {remedy}", files.data().display());
        }
        Ok(())
    }

    fn check_ipv6(&self) -> anyhow::Result<()> {
        let mut router = self.start.files.settings()?.router(IPV6);
        router.options.override_with(&self.router_options());
        if self.ipv6.is_some()
            && router.needs_ipv6_uplink()
            && let Some(missing) = site::missing_ipv6()
        {
            bail!("--ipv6: {}, or omit the option", missing.sentence());
        }
        Ok(())
    }

    /// Notes where the agent finds a site that has moved. The site's key shows which one it is.
    async fn find_gateway(&self, host: &str) -> anyhow::Result<()> {
        let files = &self.start.files;
        let known = files.machine().answer()?.context("--gateway: this machine has not joined a network")?;
        ensure!(
            note_site_at(files, &known, host).await?,
            "--gateway: no gateway of this machine's network answers at {host}; check the address, and its firewall"
        );
        Ok(())
    }

    fn print_plan(&self, plan: &Plan) -> anyhow::Result<()> {
        let files = &self.start.files;
        let text = match plan {
            Plan::New(new) => Some(new.text(files)?),
            Plan::Extend(text) | Plan::Change(text) => Some(text.clone()),
            Plan::Start => None,
        };
        if let Some(text) = text {
            print_line(format_args!(
                "It would write keys and certificates to {}, and this to controller.toml:\n\n{text}",
                files.dir.display()
            ))?;
            print_line(format_args!("It would listen at {}.", site::open_ports()))?;
        }
        if self.ipv6.is_some() {
            print_line("It would run an IPv6 router, and let the kernel forward its clients' packets.")?;
        }
        let how = if self.start.foreground { "in this process" } else { "as units, also at boot" };
        print_line(format_args!("It would start the daemons that do not run, {how}. Nothing is changed."))
    }

    /// Joins this machine to its own site with the grants that it lacks.
    async fn join(&self, site: &ConfigFile) -> anyhow::Result<()> {
        let folder = self.start.files.machine();
        let router = self.ipv6.map(|_| Grant::Router { protocol: IPV6, provider: PROVIDER });
        let wanted: Grants = router.into_iter().chain([Grant::Site { gateway: site.gateway_id() }]).collect();
        if let Some(known) = folder.answer()?
            && self.has_grants(&known, &wanted).await?
        {
            return Ok(());
        }

        let request = InviteMachineRequest {
            grants: wanted.iter().map(Grant::to_string).collect(),
            valid_for_ms: OWN_TOKEN_MS,
            uses: 1,
        };
        let api = ApiArgs::at(site.api.listen.to_string());
        let invited =
            patiently(async || api.machines().await?.invite_machine(request.clone()).await.map_err(status_error));
        let token = parse_token(
            &invited.await.context("the gateway's controller issues no token; see its log")?.into_inner().token,
        )?;

        let name = site.gateway.name.replace(|c: char| !c.is_ascii_alphanumeric() && !"_.".contains(c), "-");
        folder.join(&token, &format!("{name:.48}"), site.issuer.as_ref().map(|issuer| issuer.host.clone())).await?;
        self.start.reload_agent().await
    }

    /// Whether this machine has these grants. Its controller decides that, because a restored one may lack some.
    async fn has_grants(&self, known: &Answer, wanted: &Grants) -> anyhow::Result<bool> {
        if !known.network.own.grants.is_superset(wanted) {
            return Ok(false);
        }
        // A backup always has the grant of its own gateway, so only that of the router may be missing.
        if self.ipv6.is_none() {
            return Ok(true);
        }

        let folder = self.start.files.machine();
        let authorities = dmux_cli::machine_folder::authorities(known);
        let caller = folder.caller()?;
        let ask = async || match caller.ask("127.0.0.1", &authorities, &folder.request()).await {
            Err(starting @ Refused::Unreachable(_)) => Err(starting.into()),
            answered => Ok(answered),
        };
        // A new join would not mend a refusal, so that counts as yes. The agent's checks then name its cause.
        Ok(match patiently(ask).await {
            Ok(Ok(answer)) => answer.network.own.grants.is_superset(wanted),
            Ok(Err(_)) | Err(_) => true,
        })
    }

    async fn finish(&self) -> anyhow::Result<()> {
        let file = self.start.files.configuration();
        if !file.exists() {
            let outcome = self.start.verify("this machine is up", None).await?;
            if let Some(site) = outcome.site.as_ref().filter(|_| outcome.works()) {
                print_line(format_args!("this machine is up, and uses gateway {site}"))?;
                outcome.print()?;
            }
            return Ok(());
        }

        let site = ConfigFile::read(&file)?;
        self.join(&site).await?;
        let done = format!("{} is up", site.gateway.name);
        let outcome = self.start.verify(&done, None).await?;
        if !outcome.works() {
            return Ok(());
        }

        print_line(format_args!("{done}. Let firewalls pass {}.", site::open_ports()))?;
        site::print_firewall_commands()?;
        outcome.print()?;
        print_line(
            "Next:
  dmux invite client                   a token for a laptop
  dmux invite member --group 80/tcp    for a web server, also behind a NAT
  dmux invite gateway                  for another gateway
  dmux status",
        )
    }
}

/// This machine's entry among the sites, which it has once its controller has run.
fn own_site(known: &Answer) -> Option<&Site> {
    known.network.sites.iter().find(|site| site.machine.number == known.network.own.number)
}

fn require_here(host: &str, destination: Option<Destination>) -> anyhow::Result<()> {
    if destination == Some(Destination::Elsewhere) {
        let (cause, remedy) = address::wrong_address(host);
        bail!("--address: {cause}, so nothing is changed; {remedy}");
    }
    Ok(())
}

/// Whether the cluster has another address for this gateway than its configuration, as after an edit by hand.
fn has_unpublished_address(files: &Files) -> anyhow::Result<bool> {
    let (Some(known), Ok(site)) = (files.machine().answer()?, ConfigFile::read(&files.configuration())) else {
        return Ok(false);
    };
    Ok(own_site(&known).zip(site.issuer).is_some_and(|(own, configured)| own.host != configured.host))
}

/// Runs `dmux up`.
pub(crate) async fn run(args: UpArgs) -> anyhow::Result<()> {
    let files = &args.start.files;
    if args.dry_run {
        args.check_ipv6()?;
        return args.print_plan(&args.plan().await?);
    }
    args.start.check()?;
    if !args.allow_prefix.is_empty() || args.gateway.is_some() {
        args.start.check_agent_is_current()?;
    }
    args.check_ipv6()?;
    if let Some(file) = &args.restore {
        restore::restore(files, file).await?;
    }
    if let Some(host) = &args.gateway {
        args.find_gateway(host).await?;
    }
    let plan = args.plan().await?;

    // With a read-only /etc, the command can still start what is there.
    let changes_nothing = matches!(plan, Plan::Start) && args.admin_group.is_none();
    let lock = if changes_nothing && files.is_read_only() { None } else { Some(files.begin()?) };
    files.change_settings(|settings| args.apply_to(settings))?;
    if lock.is_some()
        && let Some(known) = files.machine().answer()?
    {
        files.change_settings(|settings| settings.grant_ports_of_earlier_joins(&known.network))?;
    }

    // An interrupted first run has written the configuration, and has not joined yet.
    let is_new = matches!(plan, Plan::New(_)) || files.machine().answer()?.is_none();
    let names_admins = is_new || args.restore.is_some() || args.admin_group.is_some();
    match plan {
        Plan::New(new) => new.write(files)?,
        Plan::Extend(text) => {
            site::install(files, &text)?;
            units::share_keys(files)?;
            // A restart of the switch interrupts the service, so its time is the operator's choice.
            return print_line(format_args!(
                "{} has the sections for an agent now. Add --port '{}' to the switch's options, restart it and the controller, and repeat this command",
                files.configuration().display(),
                site::switch_port()
            ));
        }
        Plan::Change(text) => {
            units::without_controller(files, || Ok(replace_file(&files.configuration(), &text, 0o644)?))?
        }
        Plan::Start if has_unpublished_address(files)? => units::restart_controller(files)?,
        Plan::Start => {}
    }

    if names_admins && let Some(group) = &ConfigFile::read(&files.configuration())?.admin_group {
        admin_group::add_caller(files, group);
        units::close_switch(files)?;
    }
    args.start.start(lock, args.finish()).await
}
