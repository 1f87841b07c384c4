//! Generates the protobuf messages.

const SCHEMAS: [&str; 2] = ["../schema/bookkeeper.proto", "../schema/ledger_metadata.proto"];

fn main() -> std::io::Result<()> {
    for schema in SCHEMAS {
        println!("cargo:rerun-if-changed={schema}");
    }
    let mut config = tonic_prost_build::Config::new();
    config.bytes(["."]).btree_map(["."]);
    tonic_prost_build::configure().compile_with_config(config, &SCHEMAS, &["../schema"])
}
