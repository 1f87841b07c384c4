//! Serves `/bookies`, which lists bookies and manages their racks and groups. Brokers and bookies watch the
//! stored rack record.

use std::collections::BTreeMap;

use axum::Json;
use axum::response::NoContent;
use magnetar_broker_metadata::namespace::StoreError;
use magnetar_common::layout;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::{InPath, JsonBody, Params};
use crate::http::routes::Requirement::Superuser;
use crate::http::routes::get;
use crate::{Routes, Service};

/// The rack of each bookie, by group name and then by bookie id.
type Racks = BTreeMap<String, BTreeMap<String, RackInfo>>;

#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
struct RackInfo {
    rack: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    hostname: Option<String>,
    #[serde(flatten)]
    others: BTreeMap<String, Value>,
}

pub(crate) fn routes() -> Routes {
    Routes::new()
        .route("/bookies/all", get(Superuser, list))
        .route("/bookies/racks-info", get(Superuser, racks))
        .route(
            "/bookies/racks-info/{bookie}",
            get(Superuser, rack).post(Superuser, place).query(&["group"]).delete(Superuser, remove),
        )
}

#[derive(Serialize, JsonSchema)]
struct KnownBookies {
    bookies: Vec<KnownBookie>,
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct KnownBookie {
    bookie_id: String,
}

async fn list(service: Service) -> AdminResult<Json<KnownBookies>> {
    let ids = service.store.settings(layout::COOKIES).await?;
    let bookies = ids.into_iter().map(|bookie_id| KnownBookie { bookie_id }).collect();
    Ok(Json(KnownBookies { bookies }))
}

async fn stored(service: &Service) -> AdminResult<Racks> {
    Ok(service.store.setting(layout::BOOKIE_RACKS).await?.unwrap_or_default())
}

async fn racks(service: Service) -> AdminResult<Json<Racks>> {
    Ok(Json(stored(&service).await?))
}

async fn rack(service: Service, InPath(bookie): InPath<String>) -> AdminResult<Json<RackInfo>> {
    let found = stored(&service).await?.into_values().find_map(|mut group| group.remove(&bookie));
    found.map(Json).ok_or_else(|| AdminError::not_found(format!("the rack of bookie {bookie}")))
}

async fn place(
    service: Service,
    InPath(bookie): InPath<String>,
    params: Params,
    body: JsonBody<RackInfo>,
) -> AdminResult<NoContent> {
    let group = params.get("group").filter(|group| !group.trim().is_empty());
    let group = group.ok_or_else(|| {
        AdminError::precondition("the query parameter group is required, e.g. ?group=default")
    })?;
    let place = body.json()?;
    if place.rack.trim_matches('/').is_empty() {
        return Err(AdminError::precondition("the bookie's rack is required, e.g. /region/rack"));
    }
    let change = |racks: &mut Racks| {
        remove_bookie(racks, &bookie);
        racks.entry(group.to_owned()).or_default().insert(bookie.clone(), place.clone());
        Ok(())
    };
    service.store.change_setting(layout::BOOKIE_RACKS, "the bookie rack configuration", change).await?;
    Ok(NoContent)
}

async fn remove(service: Service, InPath(bookie): InPath<String>) -> AdminResult<NoContent> {
    let change = |racks: &mut Racks| {
        if remove_bookie(racks, &bookie) {
            Ok(())
        } else {
            Err(StoreError::NotFound(format!("the rack of bookie {bookie}")))
        }
    };
    service.store.change_setting(layout::BOOKIE_RACKS, "the bookie rack configuration", change).await?;
    Ok(NoContent)
}

/// Removes a bookie from all groups and drops empty groups. Returns whether the bookie was found.
fn remove_bookie(racks: &mut Racks, bookie: &str) -> bool {
    let found = racks.values_mut().filter_map(|group| group.remove(bookie)).count() > 0;
    racks.retain(|_, group| !group.is_empty());
    found
}
