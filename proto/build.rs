//! Generates the released form of Pulsar's `BaseCommand`. The messages in it are the product's.

const SCHEMA: &str = "schema/released_command.proto";

/// The commands that were boxed in the release.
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
    println!("cargo:rerun-if-changed=schema");
    let mut config = tonic_prost_build::Config::new();
    config.extern_path(".magnetar.pulsar", "::magnetar_proto_pulsar::api");
    for field in BOXED {
        config.boxed(format!(".magnetar.released.BaseCommand.body.{field}"));
    }
    tonic_prost_build::configure().compile_with_config(config, &[SCHEMA], &["schema"])
}
