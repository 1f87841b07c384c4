//! Serves backups and definitions. A job's response is a stream of JSON lines: its progress every second, and then its
//! result, its error, or both if it has left topics out. The job ends when the client disconnects.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::DefaultBodyLimit;
use axum::http::StatusCode;
use futures::future::BoxFuture;
use futures::{FutureExt, stream};
use magnetar_broker_backup::{
    self as backup, BackupError, Definitions, Imported, Job, Keep, Manifest, ScheduleStatus, Selection,
};
use magnetar_broker_topic::policies::{Kind, POLICIES};
use magnetar_common::clock::SharedClock;
use magnetar_common::topic_name::NamespaceName;
use serde::Serialize;
use serde_json::json;

use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::{JsonBody, Params};
use crate::http::responses::JsonLines;
use crate::http::routes::Requirement::Superuser;
use crate::http::routes::{get, post};
use crate::topics::offload;
use crate::{Routes, Service, plan};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) const DEFINITIONS_PATH: &str = "/admin/v2/definitions";

/// Maximum size of an import's body, which has a namespace's whole schema registry.
pub(crate) const DEFINITIONS_BYTES_MAX: usize = 16 << 20;

pub(crate) fn routes() -> Routes {
    Routes::new()
        .route(
            DEFINITIONS_PATH,
            get(Superuser, export).query(&["namespace", "listDamaged"]).post(Superuser, import),
        )
        .wrapped(|router| router.layer(DefaultBodyLimit::max(DEFINITIONS_BYTES_MAX)))
        .route(
            "/admin/v2/backups",
            get(Superuser, list).query(&["store"]).post(Superuser, create).query(&["store", "namespace"]),
        )
        .route("/admin/v2/backups/verify", post(Superuser, verify).query(&["store", "id"]))
        .route(
            "/admin/v2/backups/restore",
            post(Superuser, restore).query(&["store", "id", "namespace", "topic", "as"]),
        )
        .route(
            "/admin/v2/backups/delete",
            post(Superuser, delete).planned(plan::deletions::delete_backups).query(&["store", "id", "force"]),
        )
        .route("/admin/v2/backups/detach", post(Superuser, detach).query(&["store"]))
        .route(
            "/admin/v2/backups/schedule",
            get(Superuser, schedule).post(Superuser, set_schedule).query(&[
                "store",
                "intervalSeconds",
                "keep",
            ]),
        )
        .route(
            "/admin/v2/backups/prune",
            post(Superuser, prune).planned(plan::deletions::delete_backups).query(&[
                "store",
                "keep",
                "keepSeconds",
                "allClusters",
                "force",
                "dryRun",
            ]),
        )
}

impl From<BackupError> for AdminError {
    fn from(error: BackupError) -> Self {
        match error {
            BackupError::Refused(reason) => AdminError::precondition(reason),
            BackupError::Failed(reason) => AdminError::new(StatusCode::SERVICE_UNAVAILABLE, reason),
        }
    }
}

fn job(service: &Service, params: &Params) -> AdminResult<Arc<Job>> {
    Ok(Arc::new(Job::new(service, params.get("store"))?))
}

fn namespace(params: &Params) -> AdminResult<Option<NamespaceName>> {
    Ok(params.get("namespace").map(str::parse).transpose()?)
}

fn id(params: &Params) -> AdminResult<String> {
    params
        .get("id")
        .map(str::to_owned)
        .ok_or_else(|| AdminError::bad_request("id must name a backup, or be latest"))
}

async fn list(service: Service, params: Params) -> AdminResult<Json<Vec<Manifest>>> {
    Ok(Json(backup::list(&*job(&service, &params)?).await?))
}

async fn create(service: Service, params: Params) -> AdminResult<JsonLines> {
    let job = job(&service, &params)?;
    let namespace = namespace(&params)?;
    Ok(streamed(
        &service.clock,
        Arc::clone(&job),
        async move { backup::create(&job, namespace).await }.boxed(),
    ))
}

async fn verify(service: Service, params: Params) -> AdminResult<JsonLines> {
    let job = job(&service, &params)?;
    let id = id(&params)?;
    Ok(streamed(&service.clock, Arc::clone(&job), async move { backup::verify(&job, &id).await }.boxed()))
}

async fn restore(service: Service, params: Params) -> AdminResult<JsonLines> {
    let job = job(&service, &params)?;
    let id = id(&params)?;
    let selection = Selection::parse(params.get("namespace"), params.get("topic"), params.get("as"));
    let selection = selection.map_err(AdminError::bad_request)?;
    Ok(streamed(
        &service.clock,
        Arc::clone(&job),
        async move { backup::restore(&job, &id, selection).await }.boxed(),
    ))
}

async fn delete(service: Service, params: Params) -> AdminResult<JsonLines> {
    let restored = !params.flag("force");
    let keep = Keep {
        all_but: Some(id(&params)?),
        newest: 0,
        within: Duration::ZERO,
        restored,
        foreign: true,
        is_dry_run: false,
    };
    let job = job(&service, &params)?;
    Ok(streamed(&service.clock, Arc::clone(&job), async move { backup::prune(&job, keep).await }.boxed()))
}

async fn detach(service: Service, params: Params) -> AdminResult<JsonLines> {
    let job = job(&service, &params)?;
    Ok(streamed(&service.clock, Arc::clone(&job), async move { backup::detach(&job).await }.boxed()))
}

async fn schedule(service: Service) -> AdminResult<Json<ScheduleStatus>> {
    Ok(Json(backup::schedule_status(&service).await?))
}

/// Sets the schedule. An interval of 0 ends it.
async fn set_schedule(service: Service, params: Params) -> AdminResult<Json<ScheduleStatus>> {
    let seconds = number(&params, "intervalSeconds")?
        .ok_or_else(|| AdminError::bad_request("intervalSeconds is missing"))?;
    let keep = number(&params, "keep")?.map(|count| count as usize);
    if keep == Some(0) {
        return Err(AdminError::bad_request("a schedule must keep at least one backup"));
    }
    if seconds == 0 {
        backup::end_schedule(&service).await?;
    } else {
        backup::set_schedule(&*job(&service, &params)?, Duration::from_secs(seconds.into()), keep).await?;
    }
    schedule(service).await
}

fn number(params: &Params, name: &str) -> AdminResult<Option<u32>> {
    let invalid = |_| AdminError::bad_request(format!("{name} must be a whole number"));
    params.get(name).map(|text| text.parse().map_err(invalid)).transpose()
}

async fn prune(service: Service, params: Params) -> AdminResult<JsonLines> {
    let newest = number(&params, "keep")?;
    let seconds = number(&params, "keepSeconds")?;
    if newest.is_none() && seconds.is_none() {
        return Err(AdminError::bad_request("keep or keepSeconds must say which backups to keep"));
    }
    if newest == Some(0) && !params.flag("force") {
        return Err(AdminError::bad_request(
            "keeping no backup deletes the newest one too; confirm that with --force",
        ));
    }
    let keep = Keep {
        all_but: None,
        newest: newest.unwrap_or(1) as usize,
        within: Duration::from_secs(seconds.unwrap_or(0).into()),
        restored: !params.flag("force"),
        foreign: !params.flag("allClusters"),
        is_dry_run: params.flag("dryRun"),
    };
    let job = job(&service, &params)?;
    Ok(streamed(&service.clock, Arc::clone(&job), async move { backup::prune(&job, keep).await }.boxed()))
}

async fn export(service: Service, params: Params) -> AdminResult<Json<Definitions>> {
    let definitions = backup::export(&service, namespace(&params)?).await?;
    if let Some((topic, reason)) =
        definitions.damaged.first_key_value().filter(|_| !params.flag("listDamaged"))
    {
        return Err(AdminError::precondition(format!("a record of {topic} is damaged: {reason}")));
    }
    Ok(Json(definitions))
}

async fn import(service: Service, body: JsonBody<Definitions>) -> AdminResult<Json<Imported>> {
    let definitions = body.json()?;
    for (key, property, value) in definitions.policies().filter(|(.., value)| !value.is_null()) {
        let kind = POLICIES.iter().find(|policy| policy.property == property).map(|policy| policy.kind);
        if offload::is_policy(property) {
            offload::check(&service, property, value)?;
        // Other kinds are stored in another form than that of their requests.
        } else if let Some(kind @ (Kind::Count | Kind::Flag | Kind::Switch | Kind::Text | Kind::List)) = kind
            && !kind.fits(value)
        {
            return Err(AdminError::precondition(format!(
                "record {key:?}: {property} must be {}",
                kind.description()
            )));
        }
    }
    Ok(Json(backup::import(&service, definitions).await?))
}

fn streamed<T: Serialize + 'static>(
    clock: &SharedClock,
    job: Arc<Job>,
    work: BoxFuture<'static, Result<T, BackupError>>,
) -> JsonLines {
    let last_line = work.map(|outcome| match outcome {
        Ok(result) => {
            let mut line = json!({ "result": result });
            // A client that knows no problems must not take the result for a success.
            if let Some(first) = line["result"]["problems"].get(0) {
                let text = |name: &str| first[name].as_str().unwrap_or_default();
                line["error"] =
                    format!("some topics were left out, such as {}: {}", text("topic"), text("reason"))
                        .into();
            }
            line
        }
        Err(error) => {
            tracing::warn!(%error, "a backup job has failed");
            json!({ "error": error.to_string() })
        }
    });
    // The job has its own task, so that a client that reads slowly does not hold it up. Dropping the handle cancels it.
    let (task, handle) = last_line.remote_handle();
    tokio::spawn(task);
    let lines = stream::unfold(Some((handle, job, Arc::clone(clock))), |state| async move {
        let (mut handle, job, clock) = state?;
        let (line, state) = tokio::select! {
                    line = &mut handle => (line, None),
                    () = clock.sleep(PROGRESS_INTERVAL) => {
                        let progress = *job.progress.lock();
                        let retried = job.retried_error.lock().take();
        (json!({ "progress": progress, "retrying": retried }), Some((handle, job, clock)))
                    }
                };
        Some((Ok::<_, Infallible>(format!("{line}\n")), state))
    });
    JsonLines(axum::body::Body::from_stream(lines))
}
