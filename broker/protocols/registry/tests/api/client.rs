//! A small client for the registry of `public/default`.

use magnetar_test_harness::TestBroker;
use serde_json::{Value, json};

/// The body of a response, or the registry's error code.
pub(crate) type Outcome<T = Value> = Result<T, u64>;

pub(crate) struct Registry {
    pub(crate) broker: TestBroker,
}

/// Returns the request for an Avro record with these fields.
pub(crate) fn record(fields: Value) -> Value {
    json!({ "schema": json!({ "type": "record", "name": "R", "fields": fields }).to_string() })
}

/// Returns the request for one of Avro's primitive types.
pub(crate) fn primitive(name: &str) -> Value {
    json!({ "schema": format!("{name:?}") })
}

impl Registry {
    pub(crate) fn start() -> Registry {
        Registry { broker: TestBroker::start() }
    }

    #[track_caller]
    pub(crate) fn call(&self, method: &str, path: &str, body: Value) -> Outcome {
        let response = self.broker.http(method, &format!("/schema-registry/public/default/{path}"), body);
        if response.status == 200 {
            return Ok(response.body);
        }
        let code = response.body["error_code"].as_u64().expect("an error has a code");
        assert!(code.to_string().starts_with(&response.status.to_string()), "{response:?}");
        Err(code)
    }

    #[track_caller]
    pub(crate) fn get(&self, path: &str) -> Outcome {
        self.call("GET", path, Value::Null)
    }

    #[track_caller]
    pub(crate) fn delete(&self, path: &str) -> Outcome {
        self.call("DELETE", path, Value::Null)
    }

    /// Registers a schema, and returns its id.
    #[track_caller]
    pub(crate) fn register(&self, subject: &str, schema: Value) -> Outcome<u64> {
        let registered = self.call("POST", &format!("subjects/{subject}/versions"), schema)?;
        Ok(registered["id"].as_u64().expect("a schema has an id"))
    }

    #[track_caller]
    pub(crate) fn set_level(&self, subject: &str, level: &str) {
        self.call("PUT", &format!("config/{subject}"), json!({ "compatibility": level })).unwrap();
    }
}
