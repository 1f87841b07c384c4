//! Serves `/brokers/coordinators`: the numbers of the group and transaction coordinators.

use axum::Json;
use axum::response::NoContent;
use magnetar_broker_core::coordinator;
use magnetar_broker_core::state_topic::StateTopic;
use schemars::JsonSchema;
use serde::Serialize;

use crate::http::error::AdminResult;
use crate::http::extract::JsonBody;
use crate::http::routes::Requirement::Superuser;
use crate::http::routes::get;
use crate::{Routes, Service};

pub(crate) fn routes() -> Routes {
    Routes::new().route(
        "/brokers/coordinators",
        get(Superuser, counts)
            .post(Superuser, raise)
            .warning("The number of coordinators cannot be lowered afterwards."),
    )
}

#[derive(Serialize, JsonSchema)]
struct CoordinatorCounts {
    groups: u32,
    transactions: u32,
}

async fn counts(service: Service) -> AdminResult<Json<CoordinatorCounts>> {
    let groups = StateTopic::KAFKA_GROUPS.read_count(&service).await?;
    let transactions = StateTopic::TRANSACTIONS.read_count(&service).await?;
    Ok(Json(CoordinatorCounts { groups, transactions }))
}

async fn raise(service: Service, body: JsonBody<u32>) -> AdminResult<NoContent> {
    let count = body.json()?;
    // The two numbers may differ, and a refused request must change neither.
    for topic in StateTopic::ALL {
        topic.check_count(&service, count).await?;
    }
    for topic in StateTopic::ALL {
        coordinator::raise(&service, topic, count).await?;
    }
    Ok(NoContent)
}
