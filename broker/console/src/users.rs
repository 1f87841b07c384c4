//! Renders the stored users, and the forms that change them.

use magnetar_broker_admin::access::UserView;
use magnetar_broker_metadata::access::users::ADMINISTRATOR;
use maud::{Markup, html};

use super::access::head;
use super::action::{Action, checkbox, in_path, text};
use super::layout::Content;
use super::parts::{field, more};
use super::visit::PageRequest;

const ROWS_MAX: usize = 100;

pub(super) async fn all(visit: PageRequest) -> Content {
    let mut users: Vec<UserView> = visit.get("/admin/v2/users").await?;
    users.retain(|user| user.name.contains(visit.parameter("match").unwrap_or_default()));
    let create =
        Action::new("Create a user", "PUT", "/admin/v2/users/{name}".into(), "The user was created.");
    let fields = html! {
        (text("Name", "name", "billing"))
        (text("Home namespace", ".home", "public/default"))
        (secret("Password", ".password"))
        (checkbox("Administers the tenant", ".administrator", false))
    };
    Ok(html! {
        (head(&visit, "users"))
        form.fields role="search" action="/console/users" { (field(&visit, "Name contains", "match", "")) button { "Filter" } }
        div.actions { (create.folded("Create", fields)) }
        @if users.is_empty() {
            p.empty { "No matching users in the tenants that you administer." }
        } @else {
            div.rows { @for user in users.iter().take(ROWS_MAX) { (row(&visit, user)) } }
        }
        (more(users.len(), ROWS_MAX))
    })
}

fn secret(label: &str, name: &str) -> Markup {
    html! { label { (label) input name=(name) type="password" autocomplete="new-password" required; } }
}

fn row(visit: &PageRequest, user: &UserView) -> Markup {
    let name = &user.name;
    let url = format!("/admin/v2/users/{}", in_path(name));
    let change =
        |title: &str| Action::new(format!("{title}: {name}"), "POST", url.clone(), "The user was changed.");
    let add_key = Action::new(
        format!("Add an access key: {name}"),
        "PUT",
        format!("{url}/access-keys/{{key}}"),
        "The access key was saved.",
    );
    let remove_key = |key: &str| {
        Action::new(
            format!("Remove the access key {key}"),
            "DELETE",
            format!("{url}/access-keys/{}", in_path(key)),
            "The access key was removed.",
        )
    };
    let delete = Action::new(format!("Delete: {name}"), "DELETE", url.clone(), "The user was deleted.")
        .destructive(format!("Delete the user {name}? Its clients are disconnected, and its role loses its permissions unless another user has it."));
    html! {
        details name="user" {
            summary {
                bdi { (name) }
                span { (user.home) @for tag in &user.tags { " " span.chip.muted { (tag) } } }
            }
            p {
                "The role is " code { (user.role) } ". "
                a href=(visit.link("permissions", &[("user", name)])) { "What may this user do?" }
            }
            (change("Set the password").form("Set the password", secret("New password", ".password")))
            (change("Set the tag").form("Save", checkbox("Administers the tenant", ".administrator", user.tags.contains(ADMINISTRATOR))))
            @for key in &user.access_keys { (remove_key(key).form("Remove", html! { p { "Access key " code { (key) } } })) }
            (add_key.form("Add the access key", html! { (text("RocketMQ access key", "key", "billing-1")) (secret("Secret", ".secret")) }))
            (delete.form("Delete the user", html! {}))
        }
    }
}
