//! `dmux up`: a gateway on a machine with one address.

use std::net::Ipv4Addr;

use anyhow::{Context, ensure};
use clap::Args;
use dmux_api::v1::InviteMachineRequest;
use dmux_controller::config::ConfigFile;
use dmux_controller::machines::{Grant, Grants};
use dmux_host::router::ipv6::RouterPrefix;
use dmux_host::tunnel::IPV6;
use dmux_wire::internal::Ipv6Prefix;
use dmux_wire::units::parse_seconds;
use dmux_wire::{GatewayId, Ipv4Prefix};

use crate::invite_cmd::{PROVIDER, parse_token};
use crate::options::Options;
use crate::settings::Subject;
use crate::site::{self, NewSite};
use crate::start::{StartArgs, patiently};
use dmux_cli::api_client::{ApiArgs, status_error};
use dmux_cli::output::print_line;

/// The addresses of carriers' NATs (RFC 6598).
const SHARED: Ipv4Prefix = Ipv4Prefix::containing(Ipv4Addr::new(100, 64, 0, 0), 10);
/// The validity of the token with which this machine joins its own site.
const OWN_TOKEN_MS: u32 = 60_000;

/// Make this machine the first gateway of a new network. One IPv4 address is enough.
///
/// A second run changes nothing, and starts what `dmux down` has stopped. A gateway of `dmux site new` gets an agent, so
/// that machines can join it.
#[derive(Debug, Args)]
pub struct UpArgs {
    /// Public IPv4 address or DNS name of this machine [default: its own address, unless that is private].
    #[arg(long, value_name = "HOST")]
    address: Option<String>,
    /// Also be an IPv6 router. Clients get a /64 of this routed prefix, or else share the machine's own address.
    #[arg(long, value_name = "PREFIX")]
    ipv6: Option<Option<RouterPrefix>>,
    /// Let IPv6 clients reach this prefix of the machine or of its private networks. Repeat for more; the list replaces
    /// an earlier one. By default, clients reach only the internet.
    #[arg(long, value_name = "PREFIX", requires = "ipv6")]
    allow_prefix: Vec<Ipv6Prefix>,
    /// The anycast prefix of a new network. It stays inside until a gateway announces it.
    #[arg(long, default_value = "198.51.100.0/24")]
    prefix: Ipv4Prefix,
    /// Lifetime of a new gateway's certificates, at least a minute. They renew themselves after two thirds.
    #[arg(long, value_name = "TIME", default_value = "720h", value_parser = parse_seconds)]
    certificate_lifetime: u32,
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
    Start,
}

impl UpArgs {
    fn host(&self) -> anyhow::Result<String> {
        if let Some(host) = &self.address {
            return Ok(host.clone());
        }
        let own = site::own_address().context("this machine has no default route; give its address with --address")?;
        ensure!(
            !own.is_private() && !SHARED.contains(own),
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

    fn plan(&self) -> anyhow::Result<Plan> {
        let files = &self.start.files;
        if files.configuration().exists() {
            let site = ConfigFile::read(&files.configuration())?;
            let Some(issuer) = &site.issuer else {
                return site::extended(files, &site, &self.host()?, self.certificate_lifetime).map(Plan::Extend);
            };
            let is_same = self.address.as_ref().is_none_or(|host| *host == issuer.host);
            ensure!(
                is_same,
                "--address: this site has {}; replace that in {}, and restart it",
                issuer.host,
                files.configuration().display()
            );
            return Ok(Plan::Start);
        }

        let new = match files.machine().answer()? {
            Some(known) => NewSite::of(&known.network, &known.issue.host),
            None => Some(NewSite {
                gateway: GatewayId(1),
                name: self.start.name()?,
                host: self.host()?,
                prefix: self.prefix,
                certificate_lifetime_s: self.certificate_lifetime,
                others: Vec::new(),
            }),
        };
        ensure!(
            new.is_some() || self.ipv6.is_none(),
            "--ipv6: this machine is no site; join with a token of `dmux invite router`"
        );
        let Some(new) = new else { return Ok(Plan::Start) };
        new.text(files)?;
        site::check_ports().map(|()| Plan::New(new))
    }

    fn print_plan(&self, plan: &Plan) -> anyhow::Result<()> {
        let files = &self.start.files;
        let text = match plan {
            Plan::New(new) => Some(new.text(files)?),
            Plan::Extend(text) => Some(text.clone()),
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
        if folder.answer()?.is_some_and(|known| known.network.own.grants.is_superset(&wanted)) {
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
            &invited.await.context("the site's controller issues no token; see its log")?.into_inner().token,
        )?;

        let name = site.gateway.name.replace(|c: char| !c.is_ascii_alphanumeric() && !"_.".contains(c), "-");
        folder.join(&token, &format!("{name:.48}"), site.issuer.as_ref().map(|issuer| issuer.host.clone())).await?;
        self.start.reload_agent().await
    }

    async fn finish(&self) -> anyhow::Result<()> {
        let file = self.start.files.configuration();
        if !file.exists() {
            return print_line(format_args!(
                "this machine is up, and uses the site {}",
                self.start.until_connected().await?
            ));
        }

        let site = ConfigFile::read(&file)?;
        self.join(&site).await?;
        self.start.until_connected().await?;
        print_line(format_args!(
            "{} is up. Let firewalls pass {}. Next:
  dmux invite client                   a token for a laptop
  dmux invite member --group 80/tcp    for a web server, also behind a NAT
  dmux invite site                     for another gateway
  dmux status",
            site.gateway.name,
            site::open_ports()
        ))
    }
}

/// Runs `dmux up`.
pub(crate) async fn run(args: UpArgs) -> anyhow::Result<()> {
    let files = &args.start.files;
    if args.dry_run {
        return args.print_plan(&args.plan()?);
    }
    args.start.check()?;
    if !args.allow_prefix.is_empty() {
        args.start.check_agent_is_current()?;
    }
    let plan = args.plan()?;

    let lock = files.begin()?;
    let router = args.router_options();
    files.change_settings(|settings| {
        settings.serves_anybody |= args.start.serve_anybody;
        if !router.is_empty() {
            settings.arguments.entry(Subject::Router(IPV6)).or_default().override_with(&router);
        }
    })?;
    match plan {
        Plan::New(new) => new.write(files)?,
        Plan::Extend(text) => {
            site::install(files, &text)?;
            args.start.share_keys()?;
            // A restart of the switch ends connections, so its time is the operator's choice.
            return print_line(format_args!(
                "{} has the sections for an agent now. Add --port '{}' to the switch's options, restart it and the controller, and repeat this command",
                files.configuration().display(),
                site::switch_port()
            ));
        }
        Plan::Start => {}
    }
    args.start.start(lock, args.finish()).await
}
