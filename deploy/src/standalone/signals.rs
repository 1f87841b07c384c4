//! The signals that end a process in an orderly way.
//!
//! Called by: every command that runs until it is told to stop.
//! Must never know: what stopping means.

use std::io;
use std::time::Duration;

use magnetar_common::clock::{Clock, SystemClock};
use magnetar_common::telemetry;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// Signals of the same moment are one wish: `timeout` sends SIGTERM to the process and then to its group, and a terminal's Ctrl-C
/// comes once from the kernel and once from the parent that passes it on. One that comes later is from an operator who does not want to wait.
const SAME_MOMENT: Duration = Duration::from_secs(2);

/// SIGTERM, SIGINT and SIGHUP, which from the creation of this value on no longer kill the process by themselves.
pub(crate) struct StopSignals {
    terminate: Signal,
    interrupt: Signal,
    /// The terminal is gone. `None`: the parent, such as `nohup`, wants it to go on then.
    hangup: Option<Signal>,
}

impl StopSignals {
    /// Takes the signals over. Do it before telling anybody that the process is ready: who sees that may send one at once.
    pub(crate) fn install() -> io::Result<Self> {
        let hangup = match is_ignored(SignalKind::hangup()) {
            true => None,
            false => Some(signal(SignalKind::hangup())?),
        };
        outlive_quit()?;
        let (terminate, interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
        Ok(Self { terminate, interrupt, hangup })
    }

    /// Resolves at the next signal; one that came before counts. Cancel-safe.
    pub(crate) async fn received(&mut self) {
        let hangup = async {
            match &mut self.hangup {
                Some(hangup) => hangup.recv().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
            _ = hangup => {}
        }
    }

    /// From now on a signal, sent by an operator who does not want to wait, ends the process at once. Those that come within the
    /// same moment as the first do not.
    pub(crate) fn end_at_the_next(mut self) {
        tokio::spawn(async move {
            let mut moment = SystemClock::default().sleep(SAME_MOMENT);
            loop {
                tokio::select! {
                    biased;
                    () = &mut moment => break,
                    () = self.received() => {}
                }
            }
            self.received().await;
            telemetry::say("magnetar: stopped by a second signal before everything was flushed");
            telemetry::flush();
            std::process::exit(1);
        });
    }
}

/// A JVM answers SIGQUIT with its threads' stacks and goes on, and operators of brokers are used to that: it must not end one.
fn outlive_quit() -> io::Result<()> {
    let mut quit = signal(SignalKind::quit())?;
    tokio::spawn(async move {
        while quit.recv().await.is_some() {
            tracing::info!("SIGQUIT ends nothing here: SIGTERM stops in order, SIGABRT leaves a core");
        }
    });
    Ok(())
}

/// Whether the process was started with the signal ignored. Where the kernel does not tell it was not.
fn is_ignored(kind: SignalKind) -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0);
    mask >> (kind.as_raw_value() - 1) & 1 == 1
}
