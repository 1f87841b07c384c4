//! Runs the controller on a host of its own, and kills it during turbulence.

use std::future::poll_fn;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use magnetar_common::Environment;
use magnetar_common::metadata::SharedMetadata;
use magnetar_controller::Controller;
use magnetar_ledger::replication::drain;
use magnetar_ledger::{Client, ClientConfig};

use super::backend::{Orchestrator, SimulatedBackend};
use crate::cluster::Cluster;
use crate::dice::Dice;
use crate::world::{Host, sleep};

const ROUND_INTERVAL: Duration = Duration::from_secs(5);
/// The most await points that a round passes before a planned kill.
const POLLS_MAX: u64 = 40;

/// Starts the controller, and returns its host.
pub(super) fn start(cluster: &Arc<Cluster>, orchestrator: &Arc<Orchestrator>, dice: &Dice) -> Arc<Host> {
    let host = Host::new("controller".into(), Ipv4Addr::new(10, 0, 3, 2));
    let (environment, metadata) = cluster.world.environment(&host, Default::default(), &cluster.metadata);
    let main =
        run(Arc::clone(cluster), Arc::clone(orchestrator), environment, metadata, Dice::new(dice.seed()));
    drop(cluster.world.spawn(&host, Box::pin(main)));
    host
}

/// Returns whether a drain is requested. The answer comes from the store itself, whatever the network does.
pub(super) async fn has_drain(cluster: &Cluster) -> bool {
    let store: SharedMetadata = Arc::new(cluster.metadata.store.clone());
    !drain::draining(&store).await.expect("the store is open").is_empty()
}

async fn run(
    cluster: Arc<Cluster>,
    orchestrator: Arc<Orchestrator>,
    environment: Environment,
    metadata: SharedMetadata,
    dice: Dice,
) {
    let client = loop {
        match Client::new(Arc::clone(&metadata), environment.clone(), ClientConfig::default()).await {
            Ok(client) => break client,
            Err(error) => tracing::info!(%error, "the controller could not connect; it retries"),
        }
        sleep(ROUND_INTERVAL).await;
    };
    loop {
        let mut controller = Controller::new(Arc::clone(&environment.clock));
        let mut backend = SimulatedBackend::new(&orchestrator, dice.seed());
        let mut is_connected = !orchestrator.strikes(&dice, 30);
        loop {
            sleep(ROUND_INTERVAL).await;
            // A kill resets the controller's timers, so frequent kills outside a removal would prevent every decision.
            let percent = if has_drain(&cluster).await { 35 } else { 2 };
            let polls =
                if orchestrator.strikes(&dice, percent) { dice.between(1..=POLLS_MAX) } else { u64::MAX };
            let connection =
                if is_connected { Ok(&client) } else { Err("the store is unreachable".to_owned()) };
            let round = controller.round(&mut backend, connection);
            let has_survived = tokio::select! {
                biased;
                () = orchestrator.kill.notified() => false,
                has_ended = ends_within(polls, round) => has_ended,
            };
            if !has_survived {
                tracing::info!("the controller is killed");
                break;
            }
            is_connected = true;
        }
    }
}

/// Drops `work` at the await point that it has reached after this many polls, and returns whether it had ended by then.
async fn ends_within(mut polls: u64, work: impl Future<Output = ()>) -> bool {
    let mut work = Box::pin(work);
    poll_fn(|context| {
        if work.as_mut().poll(context).is_ready() {
            return Poll::Ready(true);
        }
        polls -= 1;
        if polls == 0 { Poll::Ready(false) } else { Poll::Pending }
    })
    .await
}
