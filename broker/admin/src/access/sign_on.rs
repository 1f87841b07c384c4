//! Serves the steps of the console's single sign-on that the browser cannot take itself.

use std::sync::Arc;

use axum::http::{HeaderName, header};
use axum::{Extension, Json};
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_metadata::access::Login;
use magnetar_common::identity::sign_on::SignOn;
use magnetar_common::identity::{Credentials, Rejected};
use magnetar_common::net::Link;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::JsonBody;
use crate::http::routes::Requirement::Public;
use crate::http::routes::{get, post};
use crate::{Routes, Service};

pub(super) fn routes() -> Routes {
    Routes::new()
        .route("/sign-on", get(Public, provider))
        .route("/sign-on/request", get(Public, request))
        .route("/sign-on/token", post(Public, redeem))
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct Redemption {
    code: String,
    verifier: String,
    redirect_uri: String,
}

#[derive(Serialize, JsonSchema)]
struct SignOnProvider {
    issuer: String,
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct SignOnRequest {
    endpoint: String,
    client_id: String,
    scope: String,
}

#[derive(Serialize, JsonSchema)]
struct SignOnToken {
    token: String,
}

fn configured(service: &BrokerService) -> AdminResult<&Arc<SignOn>> {
    let missing =
        || AdminError::not_found("single sign-on").with_hint("start the brokers with --console-client-id");
    service.sessions.sign_on.as_ref().ok_or_else(missing)
}

/// Names the provider without contacting it, so that the sign-in page does not depend on it.
async fn provider(service: Service) -> AdminResult<Json<SignOnProvider>> {
    Ok(Json(SignOnProvider { issuer: configured(&service)?.config.issuer.clone() }))
}

async fn request(service: Service) -> AdminResult<Json<SignOnRequest>> {
    let sign_on = configured(&service)?;
    let endpoint = sign_on.authorization_endpoint().await?;
    Ok(Json(SignOnRequest {
        endpoint,
        client_id: sign_on.config.client_id.clone(),
        scope: sign_on.config.scope.clone(),
    }))
}

/// Returns the first of the visitor's tokens that this broker accepts. Providers differ in whether the access token is a JWT.
async fn redeem(
    service: Service,
    link: Option<Extension<Link>>,
    body: JsonBody<Redemption>,
) -> AdminResult<([(HeaderName, &'static str); 1], Json<SignOnToken>)> {
    let sign_on = configured(&service)?;
    let Extension(link) = link.unwrap_or_default();
    let Redemption { code, verifier, redirect_uri } =
        body.secret_json("an object with the strings code, verifier and redirectUri")?;
    let mut rejected = Rejected::Invalid("the identity provider has returned no token");
    for token in sign_on.redeem(code, verifier, redirect_uri).await? {
        let login = Login { credentials: Credentials::Token(token.clone()), original: None };
        match service.access.admit(&login, &link).await {
            Ok(_) => return Ok(([(header::CACHE_CONTROL, "no-store")], Json(SignOnToken { token }))),
            Err(error) => rejected = error,
        }
    }
    Err(rejected.into())
}
