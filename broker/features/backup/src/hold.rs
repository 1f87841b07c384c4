//! Holds the cluster still in two ways while a backup takes its moment: no topic deletes messages, and, for a much shorter
//! time, no transaction commits. Both lapse by themselves, and both fail if they have not lasted without a gap.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use magnetar_broker_cluster::jobs::within;
use magnetar_broker_cluster::lookup::Owner;
use magnetar_broker_cluster::ownership::Directory;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_core::transactions::{self, Request, STATE_TOPIC};
use serde::{Deserialize, Serialize};

use super::error::BackupError;
use super::peers::{PeerRequest, call_broker};

/// Time after which a broker ends a hold that was not extended.
const HOLD_TIME: Duration = Duration::from_secs(30);
const EXTENSION_INTERVAL: Duration = Duration::from_secs(5);
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Serialize, Deserialize)]
pub enum HoldStep {
    Begin,
    Extend,
    End,
}

pub(super) fn serve(service: &BrokerService, token: u64, step: HoldStep) -> Result<(), BackupError> {
    let hold = &service.backup_hold;
    let now = service.clock.now();
    let is_intact = match step {
        HoldStep::Begin => {
            hold.begin(token, now + HOLD_TIME);
            true
        }
        HoldStep::Extend => hold.extend(token, now, now + HOLD_TIME),
        HoldStep::End => hold.extend(token, now, now),
    };
    if is_intact {
        Ok(())
    } else {
        Err(BackupError::failed("a broker has started or was unreachable meanwhile"))
    }
}

async fn tell_brokers(service: &Arc<BrokerService>, token: u64, step: HoldStep) -> Result<(), BackupError> {
    let brokers: Vec<Owner> = match service.cluster {
        Some(_) => {
            Directory::read_all(&service.metadata).await?.values().map(|broker| broker.addresses()).collect()
        }
        None => vec![service.advertised.clone()],
    };
    let tell = |broker| async move {
        let call = Box::pin(call_broker::<()>(service, broker, PeerRequest::Hold { token, step }));
        let outcome = within(&service.clock, CALL_TIMEOUT, call).await;
        outcome
            .unwrap_or_else(|| Err(BackupError::failed("it does not respond")))
            .map_err(|error| error.about(&broker.http_url))
    };
    // Every broker is told although one fails, so that none keeps a hold for longer than it must.
    join_all(brokers.iter().map(tell)).await.into_iter().collect()
}

/// Runs `work` while no topic of the cluster deletes messages.
pub(super) async fn without_trimming<T>(
    service: &Arc<BrokerService>,
    work: impl Future<Output = Result<T, BackupError>>,
) -> Result<T, BackupError> {
    let token = service.random.next_u64();
    let extend = async {
        loop {
            service.clock.sleep(EXTENSION_INTERVAL).await;
            if let Err(error) = tell_brokers(service, token, HoldStep::Extend).await {
                return error;
            }
        }
    };
    let held = async {
        tell_brokers(service, token, HoldStep::Begin).await?;
        tokio::select! {
            biased;
            outcome = work => outcome,
            error = extend => Err(error),
        }
    };
    let outcome = held.await;
    let ended = tell_brokers(service, token, HoldStep::End).await;
    outcome.and_then(|result| ended.map(|()| result))
}

/// Runs `work` while no transaction commits. It fails if that takes longer than `time`.
pub(super) async fn without_commits<T>(
    service: &Arc<BrokerService>,
    time: Duration,
    work: impl Future<Output = Result<T, BackupError>>,
) -> Result<T, BackupError> {
    let token = service.random.next_u64();
    let count = STATE_TOPIC.read_count(service).await?;
    let ask_all = |request: Request| {
        (0..count).map(move |shard| transactions::call(&service.transactions, shard.into(), request.clone()))
    };
    // The coordinators that are not running start before the pause.
    try_join_all(ask_all(Request::Status(0))).await.map_err(BackupError::failed)?;
    let paused = async {
        try_join_all(ask_all(Request::PauseCommits { token, time })).await.map_err(BackupError::failed)?;
        work.await
    };
    let outcome = within(&service.clock, time, paused).await;
    let resumed = join_all(ask_all(Request::ResumeCommits { token })).await;
    let result = outcome
        .ok_or_else(|| BackupError::failed("the topics of transactions were not captured in time"))??;
    for response in resumed {
        response.map_err(BackupError::failed)?;
    }
    if STATE_TOPIC.read_count(service).await? != count {
        return Err(BackupError::failed("the number of transaction coordinators was raised meanwhile"));
    }
    Ok(result)
}
