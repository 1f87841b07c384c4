//! Runs the controller's rounds: it reads the figures, asks the planner, and makes the changes.

use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use magnetar_common::clock::SharedClock;
use magnetar_ledger::Client;
use magnetar_ledger::replication::drain;
use magnetar_proto_bookkeeper::BookieId;

use crate::backend::{Backend, Fleet, Group, Server};
use crate::decide::{Action, Outcome, Planner, Verdict};
use crate::figures::{AUTHOR, Figures};
use crate::obstacles;
use crate::reporter::Reporter;

/// During a removal, reading the figures scans all ledgers. The controller then rests this many times as long.
const REST_FACTOR: u32 = 4;
const REST_MAX: Duration = Duration::from_secs(20);

/// Keeps each group of servers at the size that its limits and its figures call for.
pub struct Controller {
    clock: SharedClock,
    planner: Planner,
    reporter: Reporter,
    rests_until: Duration,
}

impl Controller {
    pub fn new(clock: SharedClock) -> Controller {
        Controller {
            reporter: Reporter::new(clock.clone()),
            clock,
            planner: Planner::default(),
            rests_until: Duration::ZERO,
        }
    }

    /// Surveys the servers, reads the figures, makes at most one change to each group, logs each decision with its reason,
    /// and stores the report. `cluster` is the reason if there is no connection to the cluster. Cancel-safe.
    pub async fn round(&mut self, backend: &mut impl Backend, cluster: Result<&Client, String>) {
        if self.clock.now() < self.rests_until {
            return;
        }
        let fleet = match backend.survey().await {
            Ok(fleet) => fleet,
            Err(error) => {
                self.reporter.note_failure(&format!("could not survey the servers: {error:#}"));
                self.planner = Planner::default();
                return;
            }
        };
        let began = self.clock.now();
        let figures = match &cluster {
            Ok(client) => Figures::read(client, &fleet).await.map_err(|error| format!("{error:#}")),
            Err(reason) => Err(reason.clone()),
        };
        let now = self.clock.now();
        if figures.as_ref().is_ok_and(|figures| !figures.ledgers.is_empty()) {
            self.rests_until = now + ((now - began) * REST_FACTOR).min(REST_MAX);
        }
        let verdicts = self.planner.decide(now, &fleet, figures.as_ref().map_err(String::as_str));
        let client = cluster.ok();
        for (group, verdict) in fleet.groups.iter().zip(verdicts) {
            let verdict = self.carry_out(backend, client, &fleet, group, verdict).await;
            self.reporter.note(group, &verdict);
        }
        self.reporter.end_round(client.filter(|_| figures.is_ok()).map(Client::metadata_store)).await;
    }

    /// Makes the change that a verdict calls for, and returns the verdict that describes what has happened.
    async fn carry_out(
        &mut self,
        backend: &mut impl Backend,
        client: Option<&Client>,
        fleet: &Fleet,
        group: &Group,
        verdict: Verdict,
    ) -> Verdict {
        let Outcome::Act(action) = &verdict.outcome else { return verdict };
        if let Some(client) = client
            && let Some(reason) = obstacle(client, fleet, group, action).await
        {
            self.planner.handle_refusal(self.clock.now(), group, reason.clone());
            return Verdict::wait(reason);
        }
        match apply(backend, client, group, action).await {
            Ok(()) => verdict,
            Err(error) => Verdict::wait(format!("a change has failed, and is retried: {error:#}")),
        }
    }
}

async fn apply(
    backend: &mut impl Backend,
    client: Option<&Client>,
    group: &Group,
    action: &Action,
) -> Result<()> {
    let client = || client.ok_or_else(|| anyhow!("there is no connection to the cluster"));
    match action {
        Action::Add(count) | Action::Restart(count) => {
            backend.grow(group, group.running().count() + count).await
        }
        Action::RemoveBroker(server) | Action::Stop(server) => backend.stop(group, server).await,
        Action::Drain(server) => {
            Ok(drain::request_as(client()?.metadata_store(), id_of(server)?, AUTHOR).await?)
        }
        Action::CancelDrain(server) => Ok(drain::cancel(client()?.metadata_store(), id_of(server)?).await?),
        // This checks once more that no ledger lists the bookie, now that it cannot take a new one.
        Action::Forget(server) => {
            let client = client()?;
            Ok(drain::forget(client.metadata_store(), &client.env().clock, id_of(server)?).await?)
        }
        Action::DeleteData(server) => backend.delete_data(group, server).await,
        Action::GrowVolumes(bytes) => backend.grow_volumes(group, *bytes).await,
    }
}

/// Returns a sentence if the cluster cannot spare the server that an action would remove, or if that is unknown.
async fn obstacle(client: &Client, fleet: &Fleet, group: &Group, action: &Action) -> Option<String> {
    let (server, obstacle) = match action {
        Action::RemoveBroker(server) => {
            (server, obstacles::to_removing_broker(client.metadata_store(), fleet, group, server).await)
        }
        Action::Drain(server) => {
            (server, async { obstacles::to_draining(client, group, id_of(server)?).await }.await)
        }
        _ => return None,
    };
    let obstacle = obstacle.unwrap_or_else(|error| Some(format!("{error:#}")))?;
    Some(format!("{} must stay: {}", server.name, obstacle.replace('\n', " ")))
}

fn id_of(server: &Server) -> Result<&BookieId> {
    server.bookie.as_ref().with_context(|| format!("{} has no bookie id", server.name))
}
