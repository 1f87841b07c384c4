//! Derives the bodies of an operation from the types of its handler.
//!
//! A handler can be registered only if its last argument is an [`Argument`] and its result is an [`Outcome`]. A new route
//! therefore cannot be left out of the description by accident.

use std::sync::Arc;

use axum::Json;
use axum::extract::FromRequestParts;
use axum::response::NoContent;
use magnetar_broker_core::service::BrokerService;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};

use crate::http::extract::{JsonBody, OptionalBody, TextBody};
use crate::http::responses::{
    Collected, DeletedOrAccepted, JsonLines, JsonOf, MetricsText, OrNoContent, Payload, Served,
};

const JSON: &str = "application/json";
const TEXT: &str = "text/plain";

pub(crate) struct Content {
    pub(super) media_type: &'static str,
    pub(super) schema: Schema,
}

/// The body of a request or of a successful response. Without content, there is no body.
#[derive(Default)]
pub(crate) struct BodyForm {
    pub(super) content: Option<Content>,
    pub(super) is_optional: bool,
    /// Whether the work may continue after a response with status 202.
    pub(super) may_continue: bool,
}

/// The functions that describe the request and the response of one handler.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Signature {
    pub(super) request: fn(&mut SchemaGenerator) -> BodyForm,
    pub(super) response: fn(&mut SchemaGenerator) -> BodyForm,
}

impl BodyForm {
    fn json<T: JsonSchema>(generator: &mut SchemaGenerator) -> BodyForm {
        let content = Content { media_type: JSON, schema: generator.subschema_for::<T>() };
        BodyForm { content: Some(content), ..BodyForm::default() }
    }

    fn raw(media_type: &'static str) -> BodyForm {
        let content = Content { media_type, schema: json_schema!({ "type": "string" }) };
        BodyForm { content: Some(content), ..BodyForm::default() }
    }

    fn optional(self) -> BodyForm {
        BodyForm { is_optional: true, ..self }
    }
}

/// The last argument of a handler, which is the only one that can read the request's body.
pub(crate) trait Argument {
    fn form(generator: &mut SchemaGenerator) -> BodyForm;
}

impl<T: FromRequestParts<Arc<BrokerService>>> Argument for T {
    fn form(_: &mut SchemaGenerator) -> BodyForm {
        BodyForm::default()
    }
}

impl<T: JsonSchema> Argument for JsonBody<T> {
    fn form(generator: &mut SchemaGenerator) -> BodyForm {
        BodyForm::json::<T>(generator)
    }
}

impl<T: JsonSchema> Argument for OptionalBody<T> {
    fn form(generator: &mut SchemaGenerator) -> BodyForm {
        BodyForm::json::<T>(generator).optional()
    }
}

impl Argument for TextBody {
    fn form(generator: &mut SchemaGenerator) -> BodyForm {
        BodyForm::json::<String>(generator)
    }
}

/// The result of a handler.
pub(crate) trait Outcome {
    fn form(generator: &mut SchemaGenerator) -> BodyForm;
}

impl<T: JsonSchema> Outcome for Json<T> {
    fn form(generator: &mut SchemaGenerator) -> BodyForm {
        BodyForm::json::<T>(generator)
    }
}

impl<T: JsonSchema> Outcome for Collected<T> {
    fn form(generator: &mut SchemaGenerator) -> BodyForm {
        BodyForm::json::<T>(generator)
    }
}

impl<T: JsonSchema> Outcome for JsonOf<T> {
    fn form(generator: &mut SchemaGenerator) -> BodyForm {
        BodyForm::json::<T>(generator)
    }
}

impl<T: Outcome> Outcome for OrNoContent<T> {
    fn form(generator: &mut SchemaGenerator) -> BodyForm {
        T::form(generator).optional()
    }
}

impl<T: Outcome> Outcome for Served<T> {
    fn form(generator: &mut SchemaGenerator) -> BodyForm {
        T::form(generator)
    }
}

impl<T: Outcome, Error> Outcome for Result<T, Error> {
    fn form(generator: &mut SchemaGenerator) -> BodyForm {
        T::form(generator)
    }
}

impl<Parts, T: Outcome> Outcome for (Parts, T) {
    fn form(generator: &mut SchemaGenerator) -> BodyForm {
        T::form(generator)
    }
}

macro_rules! fixed_outcomes {
    ($($outcome:ty => $form:expr,)*) => {$(
        impl Outcome for $outcome {
            fn form(_: &mut SchemaGenerator) -> BodyForm {
                $form
            }
        }
    )*};
}

fixed_outcomes! {
    NoContent => BodyForm::default(),
    DeletedOrAccepted => BodyForm { may_continue: true, ..BodyForm::default() },

    String => BodyForm::raw(TEXT),
    &'static str => BodyForm::raw(TEXT),
    MetricsText => BodyForm::raw("application/openmetrics-text"),
    JsonLines => BodyForm::raw(JsonLines::MEDIA_TYPE),
    Payload => BodyForm::raw("application/octet-stream"),
}

/// A handler whose bodies follow from its types.
pub(crate) trait Described<Arguments> {
    const SIGNATURE: Signature;
}

impl<Handler, Running> Described<()> for Handler
where
    Handler: FnOnce() -> Running,
    Running: Future<Output: Outcome>,
{
    const SIGNATURE: Signature =
        Signature { request: |_| BodyForm::default(), response: <Running::Output as Outcome>::form };
}

macro_rules! described_handlers {
    ($([$($earlier:ident)*])*) => {$(
        impl<Handler, Running, $($earlier,)* Last> Described<($($earlier,)* Last,)> for Handler
        where
            Handler: FnOnce($($earlier,)* Last) -> Running,
            Last: Argument,
            Running: Future<Output: Outcome>,
        {
            const SIGNATURE: Signature =
                Signature { request: Last::form, response: <Running::Output as Outcome>::form };
        }
    )*};
}

described_handlers!([] [A] [A B] [A B C] [A B C D] [A B C D E]);
