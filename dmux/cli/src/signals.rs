//! Unix signals as futures.

use std::io;

use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;

/// A future that completes at the first SIGTERM or SIGINT after this call.
pub fn terminated() -> io::Result<impl Future<Output = ()>> {
    let signalled = termination()?;
    Ok(async move {
        signalled.await;
    })
}

/// A signal that ends a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Termination {
    /// SIGTERM, as from a service manager.
    Terminate,
    /// SIGINT, as from Ctrl-C.
    Interrupt,
}

/// As [`terminated`], with the signal.
pub fn termination() -> io::Result<impl Future<Output = Termination>> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => Termination::Terminate,
            _ = interrupt.recv() => Termination::Interrupt,
        }
    })
}

/// The SIGHUPs after this call, which then no longer end the process.
pub fn hangups() -> io::Result<Signal> {
    signal(SignalKind::hangup())
}

/// A flag that SIGUSR1 toggles; initially false.
pub fn toggled() -> io::Result<watch::Receiver<bool>> {
    let mut user = signal(SignalKind::user_defined1())?;
    let (toggle, toggled) = watch::channel(false);
    tokio::spawn(async move {
        while user.recv().await.is_some() && !toggle.is_closed() {
            toggle.send_modify(|on| *on = !*on);
        }
    });
    Ok(toggled)
}
