//! The control ports, HTTP and gRPC: what operators and their tools can see and change of a running bookie. The bookie
//! starts them and tells them its phase. They must never hold up a request of the BookKeeper protocol: they copy what
//! they show, a bounded portion at a time.

mod connection;
mod grpc;
mod guard;
mod http;
mod port;
mod switch;

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use magnetar_common::clock::SharedClock;
use magnetar_proto_bookkeeper::BookieId;
use tokio::sync::watch;

pub(crate) use self::grpc::GrpcPort;
pub(crate) use self::guard::Guard;
pub(crate) use self::http::HttpPort;
pub(crate) use self::port::Port;
pub(crate) use self::switch::Switch;
use crate::engine::gc::SweepRequest;
use crate::engine::{Engine, Mode};
use crate::identity::InstanceId;
use crate::metrics::{Gauges, ServerStatus};
use crate::server::Durable;

/// After this time clients have given up: a journal that takes longer stores nothing for them.
const JOURNAL_MAX: Duration = Duration::from_secs(5);

/// Between two looks whether the journal is durable.
const JOURNAL_PAUSE: Duration = Duration::from_millis(10);

/// The phase of the bookie's life; it never goes back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    /// Not announced yet.
    Starting,
    Serving,
    Stopping,
}

/// Facts that do not change while a bookie runs.
pub(crate) struct About {
    pub(crate) bookie: BookieId,
    pub(crate) instance: InstanceId,
    /// `host:port` that clients are told.
    pub(crate) address: String,
    pub(crate) journal_dir: PathBuf,
}

/// Text in Prometheus' format from outside the bookie.
pub(crate) type MoreMetrics = Box<dyn Fn() -> String + Send + Sync>;

/// The state that both ports share.
pub(crate) struct Control {
    engine: Arc<Engine<Durable>>,
    clock: SharedClock,
    about: About,
    switch: Arc<Switch>,
    gc: Arc<SweepRequest>,
    phase: watch::Sender<Phase>,
    more_metrics: OnceLock<MoreMetrics>,
}

impl Control {
    pub(crate) fn new(
        engine: Arc<Engine<Durable>>,
        clock: SharedClock,
        about: About,
        switch: Arc<Switch>,
    ) -> Arc<Self> {
        let (phase, _) = watch::channel(Phase::Starting);
        Arc::new(Control {
            engine,
            clock,
            about,
            switch,
            gc: Arc::default(),
            phase,
            more_metrics: OnceLock::new(),
        })
    }

    /// Notes the phase that the bookie has reached.
    pub(crate) fn reached(&self, phase: Phase) {
        self.phase.send_if_modified(|now| {
            let forwards = phase > *now;
            *now = phase.max(*now);
            forwards
        });
    }

    /// Adds metrics to the bookie's; only the first source counts.
    pub(crate) fn add_metrics(&self, source: MoreMetrics) {
        let _ = self.more_metrics.set(source);
    }

    /// The operators' requests for the garbage collector.
    pub(crate) fn gc(&self) -> Arc<SweepRequest> {
        self.gc.clone()
    }

    fn phase(&self) -> Phase {
        *self.phase.borrow()
    }

    fn has_failed(&self) -> bool {
        self.engine.failure().borrow().is_some()
    }

    /// Whether the bookie is announced and serves.
    fn is_ready(&self) -> bool {
        self.phase() == Phase::Serving && !self.has_failed()
    }

    /// Why no ordinary entry can be stored now, in one line that says what to do; `None` when one can. Waits up to
    /// [`JOURNAL_MAX`].
    async fn why_not_storing(&self) -> Option<String> {
        if let Some(failure) = &*self.engine.failure().borrow() {
            return Some(format!("the bookie has failed: {failure}; see to its disk and start it again"));
        }
        match self.phase() {
            Phase::Starting => return Some("the bookie is starting".into()),
            Phase::Stopping => return Some("the bookie is stopping".into()),
            Phase::Serving => {}
        }
        let mode = self.mode();
        if mode.is_read_only() {
            let advice = if mode.is_low_on_space() { ": free some space, or add a disk" } else { "" };
            return Some(format!("the bookie is {mode}{advice}"));
        }
        let (durable, since) = (self.engine.last_accepted(), self.clock.now());
        while !self.engine.is_durable(durable) {
            if self.clock.now() - since > JOURNAL_MAX {
                let (dir, seconds) = (self.about.journal_dir.display(), JOURNAL_MAX.as_secs());
                return Some(format!(
                    "the journal in {dir} has made nothing durable for {seconds} s: see to its disk and to the bookie's log"
                ));
            }
            self.clock.sleep(JOURNAL_PAUSE).await;
        }
        None
    }

    fn mode(&self) -> Mode {
        *self.engine.mode().borrow()
    }

    fn status(&self) -> ServerStatus {
        match self.is_ready() {
            false => ServerStatus::Unregistered,
            true if self.mode().is_read_only() => ServerStatus::ReadOnly,
            true => ServerStatus::Writable,
        }
    }

    /// Makes the bookie read-only for the operator, or no longer, now and after a restart; the error says what to do.
    async fn set_read_only(&self, on: bool) -> Result<Mode, String> {
        let (engine, switch) = (self.engine.clone(), self.switch.clone());
        let set = tokio::task::spawn_blocking(move || switch.set(&engine, on)).await;
        match set {
            Ok(Ok(())) => Ok(self.mode()),
            Ok(Err(error)) => {
                let dir = self.about.journal_dir.display();
                Err(format!(
                    "the bookie is read-only now, but that cannot be recorded in {dir}: {error}; repair it and ask again"
                ))
            }
            Err(_) => Err("the bookie is ending; ask again once it runs".into()),
        }
    }

    /// The figures of this moment; `None` when the runtime ends.
    async fn gauges(&self) -> Option<Gauges> {
        let (engine, status) = (self.engine.clone(), self.status());
        tokio::task::spawn_blocking(move || engine.gauges(status)).await.ok()
    }
}
