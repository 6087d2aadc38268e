//! `dmux config`: the configuration that all gateways share.

use std::time::{Duration, Instant};

use clap::{Arg, ArgAction, Args, Subcommand};
use dmux_api::TRIED_KEY;
use dmux_api::v1::dmux_client::DmuxClient;
use dmux_api::v1::{Config, GetRequest, ProtocolConfig};
use dmux_controller::model::{Policy, ProtocolConfig as Defaults};
use dmux_mechanisms::Backoff;
use dmux_wire::ProtocolId;
use tonic::{Code, Response, Status};

use crate::api_client::{ApiArgs, Connection, DEADLINE, Format, LINEARIZABLE_READ, status_error, to_json};
use crate::names::with_protocol_name;
use crate::output::{print_line, table};

/// Pause between attempts, when other operators change the configuration at the same time.
const RETRY_PAUSE: Backoff = Backoff { min: Duration::from_millis(10), max: Duration::from_millis(500) };

/// Show or change the configuration that all gateways share: how the routers of a protocol are selected.
#[derive(Debug, Args)]
pub struct ConfigArgs {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    api: ApiArgs,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show the shared configuration.
    Get {
        /// Output format.
        #[arg(short, long, value_enum, default_value = "table")]
        output: Format,
        #[arg(long, hide = true)]
        json: bool,
    },
    /// Set how the routers of a protocol are selected. Omitted options keep their values.
    #[command(arg(visible_dry_run()))]
    Set(SetArgs),
}

#[derive(Debug, Args)]
struct SetArgs {
    /// Number of the protocol.
    #[arg(long, value_name = "ID")]
    protocol: ProtocolId,
    /// Selection policy: closest (the routers at the closest gateway), closest-router (the routers with the shortest
    /// path, including that from their gateway), or weighted (by weight, at all gateways within --margin).
    #[arg(long, value_name = "POLICY")]
    policy: Option<Policy>,
    /// Number of hash buckets over which clients are distributed: a power of two, 16 to 4096.
    #[arg(long, value_name = "N")]
    buckets: Option<u16>,
    /// With `weighted`: additional distance to the closest gateway, such as 5ms, up to which a gateway's routers are
    /// used.
    #[arg(long = "margin", alias = "margin-ms", value_name = "TIME", value_parser = dmux_wire::units::parse_millis)]
    margin_ms: Option<u32>,
    /// Restore the defaults.
    #[arg(long, conflicts_with_all = ["policy", "buckets", "margin_ms"])]
    default: bool,
}

/// Makes the `--dry-run` of [`ApiArgs`] visible in the help of `set`, because it is hidden in the common options.
fn visible_dry_run() -> Arg {
    let help = "Show what the cluster would change, and change nothing";
    Arg::new("dry_run").long("dry-run").action(ArgAction::SetTrue).global(true).help(help)
}

/// Runs `dmux config`.
pub(crate) async fn run(args: ConfigArgs) -> anyhow::Result<()> {
    let mut client = args.api.connect().await?;
    let text = match args.command {
        Command::Get { output, json } => {
            let current = client.get_config(GetRequest::default()).await.map_err(status_error)?.into_inner();
            if json || output == Format::Json { to_json(&current)? } else { shown(&current) }
        }
        Command::Set(wanted) => shown(&set(client, &wanted).await?),
    };
    print_line(text)
}

/// Applies the given options. If another change came first, the controller refuses this one, and it is repeated on top
/// of the other.
async fn set(mut client: DmuxClient<Connection>, wanted: &SetArgs) -> anyhow::Result<Config> {
    let began = Instant::now();
    let mut pause = RETRY_PAUSE.min;
    loop {
        let current = client.get_config(LINEARIZABLE_READ).await.map_err(status_error)?.into_inner();
        match client.put_config(changed(current, wanted)).await {
            Err(status) if is_outdated(&status) && began.elapsed() < DEADLINE => {
                // Random, so that commands that were refused together do not collide again.
                tokio::time::sleep(pause.mul_f64(rand::random_range(0.5..=1.0))).await;
                pause = RETRY_PAUSE.after(pause);
            }
            done => return done.map(Response::into_inner).map_err(status_error),
        }
    }
}

/// Whether a change was refused because another one came first. A dry run's answer has the same status code.
fn is_outdated(status: &Status) -> bool {
    status.code() == Code::Aborted && !status.metadata().contains_key(TRIED_KEY)
}

fn changed(mut config: Config, wanted: &SetArgs) -> Config {
    let protocol = u32::from(wanted.protocol.0);
    let at = config.protocols.iter().position(|known| known.protocol == protocol);
    if wanted.default {
        config.protocols.retain(|known| known.protocol != protocol);
        return config;
    }
    let mut new = at.map(|at| config.protocols.remove(at)).unwrap_or_else(|| {
        let Defaults { policy, buckets, margin_ms, .. } = Defaults::default();
        ProtocolConfig { protocol, policy: policy.to_string(), buckets: buckets.into(), margin_ms }
    });
    new.policy = wanted.policy.map_or(new.policy, |policy| policy.to_string());
    new.buckets = wanted.buckets.map_or(new.buckets, u32::from);
    new.margin_ms = wanted.margin_ms.unwrap_or(new.margin_ms);
    config.protocols.push(new);
    config
}

fn shown(config: &Config) -> String {
    let mut services: Vec<_> = config.services.iter().map(|(index, address)| format!("{index} = {address}")).collect();
    services.sort();
    let mut table = table(&["PROTOCOL", "POLICY", "BUCKETS", "MARGIN"]);
    let Defaults { policy, buckets, margin_ms, .. } = Defaults::default();
    table.add_row(["others".into(), policy.to_string(), buckets.to_string(), format!("{margin_ms} ms")]);
    for p in &config.protocols {
        let row = [
            with_protocol_name(&p.protocol.to_string()),
            p.policy.clone(),
            p.buckets.to_string(),
            format!("{} ms", p.margin_ms),
        ];
        table.add_row(row);
    }
    let ms = |time: Option<u32>| {
        time.map_or_else(|| "-".into(), |ms| dmux_wire::units::exact_time(Duration::from_millis(ms.into())))
    };
    format!(
        "version         {}\nanycast prefix  {}\nregistration    {}\nservices        {}\nkeepalive       {}\n\
         expire after    {}\ndrain learn     {}\ndrain idle      {}\n\n{}",
        config.version,
        config.dmux_prefix,
        config.registration,
        services.join(", "),
        ms(Some(config.keepalive_ms)),
        ms(Some(config.expire_after_ms)),
        ms(config.drain_learn_ms),
        ms(config.drain_idle_ms),
        table.to_string().lines().map(str::trim_end).collect::<Vec<_>>().join("\n"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(protocol: u16) -> SetArgs {
        SetArgs { protocol: ProtocolId(protocol), policy: None, buckets: None, margin_ms: None, default: false }
    }

    #[test]
    fn a_change_keeps_all_other_settings() {
        let weighted = SetArgs { policy: Some(Policy::Weighted), buckets: Some(1024), ..set(41) };
        let once = changed(Config::default(), &weighted);
        let twice = changed(once, &SetArgs { margin_ms: Some(3), ..set(41) });
        let expected = ProtocolConfig { protocol: 41, policy: "weighted".into(), buckets: 1024, margin_ms: 3 };
        assert_eq!(twice.protocols, [expected]);
        assert!(shown(&twice).contains("weighted"));
        assert!(changed(twice, &SetArgs { default: true, ..set(41) }).protocols.is_empty());
    }
}
