//! Serves `/namespaces/…/persistence/bookieAffinity`, which restricts a namespace's ledgers to groups of
//! bookies.

use axum::Json;
use axum::response::NoContent;
use magnetar_broker_metadata::namespace::BookieAffinityGroup;

use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::{JsonBody, Namespace, Params};
use crate::http::responses::OrNoContent;
use crate::http::routes::Requirement::Superuser;
use crate::http::routes::get;
use crate::http::targets;
use crate::plan::{self, Assumed, Planned};
use crate::{Routes, Service};

pub(crate) fn routes() -> Routes {
    let path = "/namespaces/{tenant}/{namespace}/persistence/bookieAffinity";
    Routes::new().route(
        path,
        get(Superuser, read).post(Superuser, write).planned(plan_write).delete(Superuser, remove),
    )
}

async fn read(
    service: Service,
    Namespace(name): Namespace,
) -> AdminResult<OrNoContent<Json<BookieAffinityGroup>>> {
    targets::policies(&service, &name).await?;
    Ok(OrNoContent(service.store.bookie_affinity(&name).await?.map(Json)))
}

/// Sets a namespace's bookie affinity group. The group applies only to new ledgers; existing data is not
/// moved.
async fn write(
    service: Service,
    Namespace(name): Namespace,
    body: JsonBody<BookieAffinityGroup>,
) -> AdminResult<NoContent> {
    targets::policies(&service, &name).await?;
    let group = checked(body.json()?)?;
    service.store.set_bookie_affinity(&name, Some(&group)).await?;
    Ok(NoContent)
}

async fn plan_write(
    service: Service,
    Namespace(name): Namespace,
    params: Params,
    body: JsonBody<BookieAffinityGroup>,
) -> Planned {
    targets::policies(&service, &name).await?;
    let group = checked(body.json()?)?;
    plan::placement::bookie_affinity(&service, &name, &group, &Assumed::of(&params)?).await.map(Json)
}

fn checked(group: BookieAffinityGroup) -> AdminResult<BookieAffinityGroup> {
    if group.primary.as_ref().is_none_or(|primary| primary.trim().is_empty()) {
        let text =
            "bookkeeperAffinityGroupPrimary is required; set it to a bookie group from /bookies/racks-info";
        return Err(AdminError::precondition(text));
    }
    Ok(group)
}

async fn remove(service: Service, Namespace(name): Namespace) -> AdminResult<NoContent> {
    targets::policies(&service, &name).await?;
    service.store.set_bookie_affinity(&name, None).await?;
    Ok(NoContent)
}
