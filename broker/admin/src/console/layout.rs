//! The frame of every page, and what stands in place of one that is refused.

use axum::Router;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::response::Html;
use axum::routing::{MethodRouter, get};
use maud::{DOCTYPE, Markup, html};

use super::parts::field;
use super::visit::{Refusal, Visit};

pub(super) type Content = Result<Markup, Refusal>;

const SECTIONS: [(&str, &str); 5] = [
    ("", "Overview"),
    ("topics", "Topics"),
    ("dead-letters", "Dead letters"),
    ("cluster", "Cluster"),
    ("tenants", "Tenants"),
];

pub(super) fn page<F: Future<Output = Content> + Send + 'static>(
    section: &'static str,
    content: fn(Visit) -> F,
) -> MethodRouter<Router> {
    get(move |State(rest), request: Request| async move {
        let visit = Visit::new(rest, &request);
        let (status, main) = match content(visit.clone()).await {
            Ok(main) => (StatusCode::OK, main),
            Err(refusal) => (refusal.status, refused(&visit, &refusal)),
        };
        (status, Html(frame(&visit, section, main).into_string()))
    })
}

fn frame(visit: &Visit, section: &str, main: Markup) -> Markup {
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
                a.skip href="#main" { "Skip to the content" }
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

fn refused(visit: &Visit, refusal: &Refusal) -> Markup {
    html! {
        @match refusal.status {
            StatusCode::UNAUTHORIZED => {
                h1 { "Sign in" }
                p #reason .muted { (refusal.reason) }
                @if !visit.link.is_encrypted {
                    p.alert { "This connection reaches the broker without TLS: others on the network can read what you enter." }
                }
                // The fields have no names: without the script nothing of them gets into an address.
                form #sign-in .fields {
                    label { "User (empty for a token)" input #user autocomplete="username"; }
                    label { "Token or password" input #secret type="password" autocomplete="current-password" required; }
                    button { "Sign in" }
                }
            }
            StatusCode::FORBIDDEN => {
                h1 { "Not for this role" }
                p #reason .alert { (refusal.reason) }
                form.fields action="/console/topics" {
                    (field(visit, "Your tenant or namespace", "in", "shop/orders")) button { "List its topics" }
                }
                form.fields action="/console/topic" {
                    (field(visit, "Or one topic", "topic", "shop/orders/placed")) button { "Open it" }
                }
            }
            _ => {
                h1 { "This cannot be shown" }
                p #reason .alert { (refusal.reason) }
            }
        }
    }
}
