//! Checks that a file is an export of RabbitMQ's definitions, and that it fits the request. No IO.

use serde_json::Value;

use crate::exception::{Code, Exception};

/// The lists that an import reads, each with the fields that all of its entries need. A file must have at least one list.
const SECTIONS: [(&str, &[&str]); 8] = [
    ("vhosts", &["name"]),
    ("exchanges", &["name"]),
    ("queues", &["name"]),
    ("bindings", &["source", "destination", "destination_type"]),
    ("users", &["name", "tags"]),
    ("permissions", &["user"]),
    ("policies", &["name", "pattern", "definition"]),
    ("parameters", &["component", "value"]),
];

/// Checks a file that is sent to one virtual host, or to all.
pub(super) fn check(file: &Value, is_for_one_host: bool) -> Result<(), Exception> {
    let refuse = |reason: String| Err(Code::PreconditionFailed.because(reason));
    let entries = |section: &str| file[section].as_array().into_iter().flatten();
    if SECTIONS.iter().all(|(section, _)| file.get(section).is_none()) {
        return refuse(format!(
            "this is no file of RabbitMQ's definitions, because it has none of the lists {}",
            SECTIONS.map(|(section, _)| section).join(", ")
        ));
    }
    for (section, fields) in SECTIONS {
        for (number, entry) in (1..).zip(entries(section)) {
            if let Some(field) = fields.iter().find(|field| entry[**field].is_null()) {
                return refuse(format!("entry {number} of the list {section} lacks the field '{field}'"));
            }
        }
    }
    let mut kinds = entries("bindings").map(|binding| &binding["destination_type"]);
    if kinds.any(|kind| kind != "queue" && kind != "exchange") {
        return refuse("the destination_type of a binding must be queue or exchange".to_owned());
    }
    if !is_for_one_host && file["rabbitmq_definition_format"] == "single_virtual_host" {
        return refuse("this is the export of one vhost, so send it to /api/definitions/VHOST".to_owned());
    }
    // The export of one virtual host describes it at the top of the file.
    let hosts = if is_for_one_host { vec![file] } else { Vec::from_iter(entries("vhosts")) };
    for host in hosts {
        let kind = host.get("default_queue_type").unwrap_or(&host["metadata"]["default_queue_type"]);
        if kind == "quorum" || kind == "stream" {
            return refuse(format!(
                "a vhost has the default_queue_type {kind}, which Magnetar does not apply, so a declaration without \
                 x-queue-type would fail; let the applications set x-queue-type, and remove default_queue_type from the file"
            ));
        }
    }
    Ok(())
}
