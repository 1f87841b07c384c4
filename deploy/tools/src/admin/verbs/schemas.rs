//! Defines the `admin schemas` commands.

use anyhow::{Context, Result};
use serde_json::Value;

use super::TOPIC;
use crate::admin::verb::{Values, Verb, delete, flag, get, option, post};

/// Reads the request body from `--filename`. The file has the REST API's format: `{"type": "AVRO", "schema":
/// "…", "properties": {}}`.
fn file(values: &Values) -> Result<Option<Value>> {
    let name = values.get("filename")?;
    let text = crate::text_file::read(name).with_context(|| format!("cannot read {name}"))?;
    Ok(Some(serde_json::from_str(&text).with_context(|| format!("{name} is not valid JSON"))?))
}

/// The schema commands. Their REST paths omit the topic's domain (`persistent`).
pub(super) const VERBS: &[Verb] = &[
    get(
        "get",
        "/schemas/{topic:name}/schema",
        &[TOPIC, option("version", None, "Schema version [default: the latest]")],
        "Show a topic's schema",
    )
    .or("version", "/schemas/{topic:name}/schema/{version}"),
    get("get-all", "/schemas/{topic:name}/schemas", &[TOPIC], "Show all versions of a topic's schema"),
    post(
        "upload",
        "/schemas/{topic:name}/schema",
        &[
            TOPIC,
            option("filename", Some('f'), "JSON file with the fields type, schema and properties").required(),
        ],
        "Upload a new schema version for a topic",
    )
    .body(file),
    post(
        "compatibility",
        "/schemas/{topic:name}/compatibility",
        &[
            TOPIC,
            option("filename", Some('f'), "JSON file with the fields type, schema and properties").required(),
        ],
        "Check whether a schema is compatible with a topic's existing schemas",
    )
    .body(file),
    delete(
        "delete",
        "/schemas/{topic:name}/schema",
        &[
            TOPIC,
            flag(
                "force",
                Some('f'),
                "Also erase all earlier versions; stored messages can then no longer be decoded with them",
            ),
        ],
        "Delete a topic's schema",
    )
    .query(&[("force", "force")]),
];
