//! Renders the frame that all console pages share, and the sign-in and error pages.

use axum::Router;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::response::Html;
use axum::routing::{MethodRouter, get};
use maud::{DOCTYPE, Markup, html};
use serde_json::Value;

use super::parts::field;
use super::visit::{PageError, PageRequest};

pub(super) type Content = Result<Markup, PageError>;

const SECTIONS: [(&str, &str); 10] = [
    ("", "Overview"),
    ("topics", "Topics"),
    ("readers", "Readers"),
    ("queues", "Queues"),
    ("dead-letters", "Dead letters"),
    ("schemas", "Schemas"),
    ("cluster", "Cluster"),
    ("tenants", "Tenants"),
    ("connections", "Connections"),
    ("users", "Access"),
];

pub(super) fn page<F: Future<Output = Content> + Send + 'static>(
    section: &'static str,
    content: fn(PageRequest) -> F,
) -> MethodRouter<Router> {
    get(move |State(rest), request: Request| async move {
        let visit = PageRequest::new(rest, &request);
        let (status, main) = match content(visit.clone()).await {
            Ok(main) => (StatusCode::OK, main),
            Err(page_error) => (page_error.status, error_page(&visit, &page_error).await),
        };
        (status, Html(frame(&visit, section, main).into_string()))
    })
}

fn frame(visit: &PageRequest, section: &str, main: Markup) -> Markup {
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (visit.parameter("topic").unwrap_or(section)) " · Magnetar" }
                link rel="icon" href="/console/icon.svg";
                link rel="stylesheet" href="/console/style.css";
                script type="module" src="/console/script.js" {}
            }
            body {
                a.skip href="#main" { "Skip to main content" }
                header {
                    strong { img src="/console/icon.svg" alt="" width="22" height="22"; "Magnetar" }
                    nav #sections aria-label="Sections" {
                        @for (page, name) in SECTIONS {
                            a href=(visit.link(page, &[])) aria-current=[(name == section).then_some("page")] { (name) }
                        }
                    }
                    label.check { input #refresh type="checkbox" checked; "Refresh" }
                    button #sign-out .quiet hidden { "Sign out" }
                }
                p #notice role="status" {}
                main #main tabindex="-1" { (main) }
            }
        }
    }
}

async fn error_page(visit: &PageRequest, page_error: &PageError) -> Markup {
    html! {
        @match page_error.status {
            StatusCode::UNAUTHORIZED => {
                h1 { "Sign in" }
                p #reason .muted { (page_error.reason) }
                @if !visit.link.is_encrypted {
                    p.alert { "This connection to the broker does not use TLS, so others on the network can read \
                         what you enter." }
                }
                @if let Ok(sign_on) = visit.get::<Value>("/admin/v2/sign-on").await {
                    form #sign-on .fields { button { "Sign in with " (sign_on["issuer"].as_str().unwrap_or_default()) } }
                }
                // The inputs have no names, so that credentials never end up in the URL if the script is not
                // running.
                form #sign-in .fields {
                    label { "User name (leave empty for a token)" input #user autocomplete="username"; }
                    label { "Token or password" input #secret type="password" autocomplete="current-password" required; }
                    button { "Sign in" }
                }
            }
            StatusCode::FORBIDDEN => {
                h1 { "Permission denied" }
                p #reason .alert { (page_error.reason) }
                form.fields action="/console/topics" {
                    (field(visit, "Your tenant or namespace", "in", "shop/orders")) button { "List its topics" }
                }
                form.fields action="/console/topic" {
                    (field(visit, "Or a single topic", "topic", "shop/orders/placed")) button { "Open topic" }
                }
            }
            _ => {
                h1 { "This page could not be loaded" }
                p #reason .alert { (page_error.reason) }
            }
        }
    }
}
