//! Generates the protobuf messages. `$PROTOC` (set in .cargo/config.toml) names the compiler; see `proto/protoc`.

const SCHEMAS: [&str; 2] = ["../schema/bookkeeper.proto", "../schema/ledger_metadata.proto"];

fn main() -> std::io::Result<()> {
    for schema in SCHEMAS {
        println!("cargo:rerun-if-changed={schema}");
    }
    prost_build::Config::new().bytes(["."]).btree_map(["."]).compile_protos(&SCHEMAS, &["../schema"])
}
