//! `dmux leave`: takes this machine out of its network.
//!
//! ```text
//!   a gateway removes the machine ──▶ stop the daemons ──▶ delete units, data and configuration ──▶ delete the key
//! ```
//!
//! The directory with the key goes last, so that the same command completes an interrupted one.

use std::time::Duration;

use anyhow::{bail, ensure};
use clap::Args;
use dmux_cli::output::{print_line, print_warning};
use dmux_controller::machines::internal::{Additions, Denial, ask_with, is_removal};
use dmux_controller::machines::{Answer, Caller, Refused, Request};
use dmux_wire::units::counted;

use crate::files::{Files, delete};
use crate::site_addresses::SiteAddresses;
use crate::{start, units};

/// Time after which the user is told what the command waits for. The removal of a gateway may need an election.
const SAY_AFTER: Duration = Duration::from_secs(2);

/// Take this machine out of its network: have it removed there, stop its daemons, and delete its keys and data.
///
/// As with `dmux machine remove`, the tokens that this machine may know become invalid. Afterwards the machine can
/// join again with a new token, or start a new network. To stop dmux for a while, use
/// `dmux down`.
#[derive(Debug, Args)]
pub struct LeaveArgs {
    /// Also leave if no gateway confirms the removal, and if this is the last gateway of other machines.
    #[arg(long)]
    force: bool,
    /// Delete only this machine's files, and tell no gateway. For the copy of a cloned disk, whose original stays.
    #[arg(long)]
    only_here: bool,
    #[command(flatten)]
    files: Files,
}

/// Runs `dmux leave`.
pub(crate) async fn run(args: LeaveArgs) -> anyhow::Result<()> {
    let files = &args.files;
    start::require_machine(files)?;
    start::require_root()?;
    let _lock = files.begin()?;

    let has_own_site = files.settings()?.has_own_site();
    ensure!(
        has_own_site || !files.configuration().exists(),
        "this gateway was configured by hand, so its files are yours; run `dmux machine remove` on another gateway, and \
         `dmux down` here"
    );

    ensure!(
        !args.only_here || !has_own_site || args.force,
        "this machine is a gateway, and its keys and data would be deleted; if it is the copy, add --force"
    );

    let known = match files.machine().answer() {
        Err(_) if args.force || args.only_here => None,
        known => known?,
    };
    if let Some(known) = &known
        && !args.only_here
    {
        take_leave(files, known, args.force).await?;
    }

    start::stop(files).await?;
    units::remove(files)?;
    if has_own_site {
        files.delete_data()?;
        for name in ["controller.toml", "issuer", "authority"] {
            delete(&files.dir.join(name))?;
        }
    }
    // The directory may be a link out of a read-only /etc.
    delete(&files.stored_machine().canonicalize()?)?;
    delete(&files.stored_machine())?;
    if args.only_here {
        return print_line(
            "dmux is stopped on this machine, and its keys and data are deleted. No gateway has been told",
        );
    }
    print_line("this machine has left its network. dmux is stopped, and its keys and data are deleted")
}

/// Has the network forget this machine. Fails, with nothing changed, if that cannot be done.
async fn take_leave(files: &Files, known: &Answer, force: bool) -> anyhow::Result<()> {
    let own = &known.network.own;
    if known.network.sites.iter().all(|site| site.machine.number == own.number) {
        let others = known.network.machines.iter().filter(|machine| machine.number != own.number).count();
        ensure!(
            others == 0 || force,
            "this is the only gateway, so the network would end for {}; add --force to end it",
            counted(others, "other machine")
        );
        return Ok(());
    }

    let caller = files.machine().caller()?;
    let mut removal = std::pin::pin!(request_removal(&caller, files, known));
    let result = match tokio::time::timeout(SAY_AFTER, &mut removal).await {
        Ok(result) => result,
        Err(_) => {
            print_warning("waiting for a gateway to remove this machine");
            removal.await
        }
    };

    let remedy = format!("run `dmux machine remove {}` on a gateway", own.name);
    match result {
        Ok(()) => {}
        // Such a key opens nothing any more.
        Err(Refused::Final(_)) => {
            print_warning(format_args!("this machine is revoked, so it stays listed until you {remedy}"))
        }
        Err(why) if force => print_warning(format_args!(
            "no gateway has removed this machine ({why}); if the network still exists, {remedy}"
        )),
        Err(why) => bail!(
            "nothing is deleted, because no gateway has removed this machine: {why}. To leave anyway, add --force"
        ),
    }
    Ok(())
}

/// Asks the other sites in turn. The error is the most informative reason why the machine may still be listed.
async fn request_removal(caller: &Caller, files: &Files, known: &Answer) -> Result<(), Refused> {
    let additions = Additions { leaves: true, ..Additions::default() };
    let network = SiteAddresses::read(files).applied_to(known).network;

    let mut refusals = Vec::new();
    for site in network.sites.iter().filter(|site| site.machine.number != network.own.number) {
        // A site confirms the removal by refusing the machine. An earlier release ignores the request, and answers as usual.
        refusals.push(
            match ask_with(caller, &site.host, &[site.issuer].into(), &Request::default(), &additions).await {
                Err(refusal) if is_removal(&refusal) => return Ok(()),
                Err(refusal) => refusal,
                Ok(_) => Refused::Unavailable(format!("{} runs a release without `dmux leave`", site.machine.name)),
            },
        );
    }

    // A network that was restored from an older backup may never have heard of this machine.
    if refusals.iter().all(|refusal| *refusal == Denial::Unknown.into()) {
        return Ok(());
    }
    refusals.into_iter().max().map_or(Ok(()), Err)
}
