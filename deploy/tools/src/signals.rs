//! Handles the signals that request a graceful shutdown.
//!
//! Every long-running command uses this module and decides for itself how to stop.

use std::io;
use std::time::Duration;

use magnetar_common::clock::{Clock, SystemClock};
use magnetar_common::telemetry;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// Period after the first stop signal in which further signals count as duplicates. `timeout` sends SIGTERM
/// to the process and then to its group, and Ctrl-C can arrive from both the kernel and a forwarding parent.
/// A later signal means that the operator wants an immediate exit.
const DUPLICATE_SIGNAL_WINDOW: Duration = Duration::from_secs(2);

/// Listeners for SIGTERM, SIGINT and SIGHUP. Once they are installed, these signals do not kill the process
/// directly.
pub struct StopSignals {
    terminate: Signal,
    interrupt: Signal,
    /// The SIGHUP listener, or `None` if the parent process (such as `nohup`) set that signal to be ignored.
    hangup: Option<Signal>,
}

impl StopSignals {
    /// Installs the signal handlers. Call this before printing the ready line, because a reader of that line
    /// may send a signal immediately.
    pub fn install() -> io::Result<Self> {
        let hangup =
            if is_ignored(SignalKind::hangup()) { None } else { Some(signal(SignalKind::hangup())?) };
        ignore_sigquit()?;
        let terminate = signal(SignalKind::terminate())?;
        let interrupt = signal(SignalKind::interrupt())?;
        Ok(Self { terminate, interrupt, hangup })
    }

    /// Waits for the next stop signal, or returns at once if one is already pending. Cancel-safe.
    pub async fn received(&mut self) {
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

    /// Makes a second stop signal exit the process immediately. Signals that arrive within `DUPLICATE_SIGNAL_WINDOW` of
    /// the first are ignored as duplicates.
    pub fn exit_on_second_signal(mut self) {
        tokio::spawn(async move {
            let mut moment = SystemClock::default().sleep(DUPLICATE_SIGNAL_WINDOW);
            loop {
                tokio::select! {
                    biased;
                    () = &mut moment => break,
                    () = self.received() => {}
                }
            }
            self.received().await;
            telemetry::say("magnetar: received a second signal; exiting before everything is flushed");
            telemetry::flush();
            std::process::exit(1);
        });
    }
}

/// Logs and ignores SIGQUIT. A JVM responds to it with a thread dump and keeps running, so operators of Java
/// brokers do not expect it to stop the process.
fn ignore_sigquit() -> io::Result<()> {
    let mut quit = signal(SignalKind::quit())?;
    tokio::spawn(async move {
        while quit.recv().await.is_some() {
            tracing::info!(
                "SIGQUIT is ignored; send SIGTERM for a graceful shutdown or SIGABRT for a core dump"
            );
        }
    });
    Ok(())
}

/// Returns whether the process was started with the signal ignored. Returns `false` if `/proc` does not
/// provide that information.
fn is_ignored(kind: SignalKind) -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0);
    mask >> (kind.as_raw_value() - 1) & 1 == 1
}
