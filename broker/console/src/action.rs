//! Renders the forms that change something. The console's script turns each into one call of the REST API.
//!
//! A field named `x` fills the placeholder `{x}` in the call's URL and in that of the next page. A field named `.x` becomes
//! the property `x` of the JSON body, and one named `.` is the whole body.

use magnetar_common::topic_name::encode;
use maud::{Markup, html};
use serde::Serialize;

/// A form that stays folded until it is needed.
pub(super) struct Action {
    title: String,
    method: &'static str,
    url: String,
    /// The notice after a success.
    done: &'static str,
    /// The question that the visitor must confirm, because the action can destroy data.
    question: Option<String>,
    /// The page to show after a success, if it is not the current one.
    next: Option<String>,
    /// The name of the script's function that builds the call, if the fields do not map to it directly.
    builder: Option<&'static str>,
    /// The JSON of the value that the form replaces, as the page has read it.
    shown: Option<String>,
}

impl Action {
    pub(super) fn new(
        title: impl Into<String>,
        method: &'static str,
        url: String,
        done: &'static str,
    ) -> Self {
        Action {
            title: title.into(),
            method,
            url,
            done,
            question: None,
            next: None,
            builder: None,
            shown: None,
        }
    }

    pub(super) fn destructive(self, question: String) -> Self {
        Action { question: Some(question), ..self }
    }

    pub(super) fn then(self, next: String) -> Self {
        Action { next: Some(next), ..self }
    }

    pub(super) fn built_by(self, builder: &'static str) -> Self {
        Action { builder: Some(builder), ..self }
    }

    /// Makes the form an editor of this value. It is sent only after an edit, and only if the value has not changed meanwhile.
    /// Properties that were not edited are sent as they were read, also those without a field.
    pub(super) fn editing(self, shown: &impl Serialize) -> Self {
        Action { shown: serde_json::to_string(shown).ok(), ..self }
    }

    /// Renders the form alone. Its button is named `verb`.
    pub(super) fn form(&self, verb: &str, fields: Markup) -> Markup {
        html! {
            form.fields aria-label=(self.title) data-method=(self.method) data-url=(self.url) data-done=(self.done)
                data-question=[&self.question] data-next=[&self.next] data-builder=[self.builder] data-shown=[&self.shown] {
                (fields)
                button.danger[self.question.is_some()] { (verb) }
            }
        }
    }

    /// Renders the form behind a button that unfolds it.
    pub(super) fn folded(&self, verb: &str, fields: Markup) -> Markup {
        html! { details.action name="action" { summary { (self.title) } (self.form(verb, fields)) } }
    }
}

/// Encodes a role or the name of a user for a path. Unlike in a topic's name, a plus sign there is no space.
pub(super) fn in_path(name: &str) -> String {
    encode(name).replace('+', "%20")
}

pub(super) fn text(label: &str, name: &str, example: &str) -> Markup {
    html! { label { (label) input name=(name) placeholder=(example) required; } }
}

pub(super) fn number(label: &str, name: &str, min: i64, value: Option<i64>) -> Markup {
    html! { label { (label) input name=(name) type="number" min=(min) value=[value] required; } }
}

/// Renders a text that may stay empty.
pub(super) fn optional_text(label: &str, name: &str, example: &str) -> Markup {
    html! { label { (label) input name=(name) placeholder=(example); } }
}

/// Renders a field for a JSON object, which is empty unless the visitor fills it in.
pub(super) fn json_object(label: &str, name: &str, example: &str) -> Markup {
    html! { label.wide { (label) textarea name=(name) data-json rows="2" placeholder=(example) spellcheck="false" {} } }
}

pub(super) fn checkbox(label: &str, name: &str, is_checked: bool) -> Markup {
    html! { label.check { input name=(name) type="checkbox" checked[is_checked]; (label) } }
}

/// Renders a list of `(value, label)` choices.
pub(super) fn select(label: &str, name: &str, choices: &[(&str, &str)], chosen: &str) -> Markup {
    html! {
        label { (label) select name=(name) { @for (value, text) in choices { option value=(value) selected[*value == chosen] { (text) } } } }
    }
}
