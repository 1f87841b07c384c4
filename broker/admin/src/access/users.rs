//! Serves `/users`, which manages the stored users and their access keys.

use std::collections::BTreeSet;

use axum::response::NoContent;
use axum::{Extension, Json};
use magnetar_broker_cluster::node::Node;
use magnetar_broker_maintenance::secrets;
use magnetar_broker_metadata::access::users::{ADMINISTRATOR, KeySecret, KnownUser, User};
use magnetar_broker_metadata::access::{Caller, Permission};
use magnetar_broker_metadata::namespace::StoreError;
use magnetar_common::topic_name::NamespaceName;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::{InPath, JsonBody};
use crate::http::routes::Requirement::AnyAdmin;
use crate::http::routes::{get, put};
use crate::{Routes, Service};

pub(super) fn routes() -> Routes {
    Routes::new()
        .route("/users", get(AnyAdmin, list))
        .route(
            "/users/{user}",
            get(AnyAdmin, read).put(AnyAdmin, create).post(AnyAdmin, update).delete(AnyAdmin, remove),
        )
        .route("/users/{user}/access-keys/{key}", put(AnyAdmin, set_key).delete(AnyAdmin, remove_key))
}

/// A user without its secrets.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct UserView {
    pub name: String,
    pub role: String,
    pub home: String,
    pub tags: BTreeSet<String>,
    pub has_password: bool,
    pub access_keys: Vec<String>,
}

/// The body of a request to create or change a user. What it leaves out stays as it is.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "UserChanges")]
struct Changes {
    home: Option<String>,
    role: Option<String>,
    password: Option<String>,
    administrator: Option<bool>,
}

const EXPECTED_CHANGES: &str =
    "an object with the strings home, role and password, and the boolean administrator";

#[derive(Deserialize, JsonSchema)]
struct NewKey {
    secret: String,
}

impl UserView {
    fn of(known: &KnownUser) -> UserView {
        let User { name, role, tags, credentials, .. } = &*known.user;
        UserView {
            name: name.clone(),
            role: role.clone(),
            home: known.home.to_string(),
            tags: tags.iter().cloned().collect(),
            has_password: credentials.has_password(),
            access_keys: credentials.access_keys.keys().cloned().collect(),
        }
    }
}

async fn list(service: Service, Extension(caller): Extension<Caller>) -> AdminResult<Json<Vec<UserView>>> {
    let users = service.access.users_for(&caller).await?;
    Ok(Json(users.iter().map(|known| UserView::of(known)).collect()))
}

async fn read(
    service: Service,
    Extension(caller): Extension<Caller>,
    InPath(name): InPath<String>,
) -> AdminResult<Json<UserView>> {
    Ok(Json(UserView::of(&*service.access.user_for(&caller, &name).await?)))
}

async fn create(
    service: Service,
    Extension(caller): Extension<Caller>,
    InPath(name): InPath<String>,
    body: JsonBody<Changes>,
) -> AdminResult<NoContent> {
    let changes = body.secret_json(EXPECTED_CHANGES)?;
    let Some(home) = &changes.home else {
        return Err(AdminError::precondition("a new user needs a home namespace, such as public/default"));
    };
    apply(&service, &caller, &name, Some(home.parse()?), &changes).await
}

async fn update(
    service: Service,
    Extension(caller): Extension<Caller>,
    InPath(name): InPath<String>,
    body: JsonBody<Changes>,
) -> AdminResult<NoContent> {
    let changes = body.secret_json(EXPECTED_CHANGES)?;
    if changes.home.is_some() {
        return Err(AdminError::precondition(
            "the home of a user cannot be changed; delete the user and create it again",
        ));
    }
    apply(&service, &caller, &name, None, &changes).await
}

/// Creates a user in `new_home`, or changes an existing user if that is `None`.
async fn apply(
    node: &Node,
    caller: &Caller,
    name: &str,
    new_home: Option<NamespaceName>,
    changes: &Changes,
) -> AdminResult<NoContent> {
    // The password is hashed only for a caller that may use it, because that takes milliseconds.
    match &new_home {
        Some(home) => node.access.check(caller, &Permission::Administer(home.tenant().into())).await?,
        None => drop(node.access.user_for(caller, name).await?),
    }
    let mut password = None;
    if let Some(text) = &changes.password {
        password = Some(node.access.password_for(caller, name, text).await?);
    }
    let edit = |user: &mut User, is_new: bool| {
        if new_home.is_some() && !is_new {
            return Err(StoreError::Exists(format!("user {name:?}")));
        }
        if let Some(role) = &changes.role {
            user.role.clone_from(role);
        }
        if let Some(password) = &password {
            user.credentials.set_password(password);
        }
        match changes.administrator {
            Some(true) if user.is_administrator() => {}
            Some(true) => user.tags.push(ADMINISTRATOR.into()),
            Some(false) => user.tags.retain(|tag| tag != ADMINISTRATOR),
            None => {}
        }
        Ok(())
    };
    node.change_user(caller, name, new_home.as_ref(), &edit).await?;
    Ok(NoContent)
}

async fn remove(
    service: Service,
    Extension(caller): Extension<Caller>,
    InPath(name): InPath<String>,
) -> AdminResult<NoContent> {
    service.deletions.delete_user(&caller, &name).await?;
    Ok(NoContent)
}

async fn set_key(
    service: Service,
    Extension(caller): Extension<Caller>,
    InPath((name, key)): InPath<(String, String)>,
    body: JsonBody<NewKey>,
) -> AdminResult<NoContent> {
    let NewKey { secret } = body.secret_json("an object with the string secret")?;
    KeySecret::check(&secret).map_err(StoreError::Invalid)?;
    let secret = KeySecret::new(secrets::key_in_use(&service), &key, secret);
    let edit = |user: &mut User, _| {
        user.credentials.access_keys.insert(key.clone(), secret.clone());
        Ok(())
    };
    service.change_user(&caller, &name, None, &edit).await?;
    Ok(NoContent)
}

async fn remove_key(
    service: Service,
    Extension(caller): Extension<Caller>,
    InPath((name, key)): InPath<(String, String)>,
) -> AdminResult<NoContent> {
    let edit = |user: &mut User, _| match user.credentials.access_keys.remove(&key) {
        Some(_) => Ok(()),
        None => Err(StoreError::NotFound(format!("the access key {key:?} of user {name:?}"))),
    };
    service.change_user(&caller, &name, None, &edit).await?;
    Ok(NoContent)
}
