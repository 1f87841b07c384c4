//! Generates the protobuf messages.

const SCHEMAS: [&str; 2] = ["../schema/pulsar.proto", "../schema/managed_ledger.proto"];

/// The commands that are boxed. They are large and rare, and would otherwise increase the size of the enum
/// for every command.
const BOXED: [&str; 10] = [
    "connect",
    "subscribe",
    "producer",
    "lookupTopic",
    "partitionMetadata",
    "consumerStatsResponse",
    "getLastMessageIdResponse",
    "getSchemaResponse",
    "getOrCreateSchema",
    "scalableTopicUpdate",
];

fn main() -> std::io::Result<()> {
    for schema in SCHEMAS {
        println!("cargo:rerun-if-changed={schema}");
    }
    let mut config = tonic_prost_build::Config::new();
    config.bytes(["."]);
    config.btree_map(["."]);
    for field in BOXED {
        config.boxed(format!(".magnetar.pulsar.BaseCommand.body.{field}"));
    }
    tonic_prost_build::configure().compile_with_config(config, &SCHEMAS, &["../schema"])
}
