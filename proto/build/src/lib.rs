//! Generates Rust messages and gRPC services from protobuf schemas, with a compiler that is written in Rust.
//!
//! The workspace's build scripts call this crate, and so does the build script of `etcd-client`. The published
//! `tonic-prost-build` would run `protoc` for it, which most machines lack and which `cargo install` cannot be told
//! to replace. This crate therefore has that crate's name, and the few functions of it that `etcd-client` calls. It
//! must never run another program.

use std::io;
use std::path::{Path, PathBuf};

use proc_macro2::TokenStream;
pub use prost_build::Config;
use tonic_build::CodeGenBuilder;

/// Returns a builder that generates clients and servers.
pub fn configure() -> Builder {
    Builder { has_server: true, descriptors: None }
}

/// The options of one run of the generator.
pub struct Builder {
    has_server: bool,
    descriptors: Option<PathBuf>,
}

impl Builder {
    /// Sets whether the server side of each service is generated.
    pub fn build_server(self, has_server: bool) -> Self {
        Builder { has_server, ..self }
    }

    /// Also writes the compiled schemas to this file, for gRPC's reflection service.
    pub fn file_descriptor_set_path(self, path: PathBuf) -> Self {
        Builder { descriptors: Some(path), ..self }
    }

    /// Writes the code of the schemas to `OUT_DIR`. Their imports are searched for in `includes`.
    pub fn compile_protos(self, schemas: &[&str], includes: &[&str]) -> io::Result<()> {
        self.compile_with_config(Config::new(), schemas, includes)
    }

    /// Works like [`Self::compile_protos`], with the options of `config` for the messages.
    pub fn compile_with_config(
        self,
        mut config: Config,
        schemas: &[&str],
        includes: &[&str],
    ) -> io::Result<()> {
        let mut compiler = protox::Compiler::new(includes.iter().map(Path::new)).map_err(io::Error::other)?;
        compiler.include_source_info(true).include_imports(true);
        compiler.open_files(schemas).map_err(io::Error::other)?;
        if let Some(path) = &self.descriptors {
            std::fs::write(path, compiler.encode_file_descriptor_set())?;
        }
        config.service_generator(Box::new(self)).compile_fds(compiler.file_descriptor_set())
    }
}

impl prost_build::ServiceGenerator for Builder {
    fn generate(&mut self, mut service: prost_build::Service, code: &mut String) {
        let methods = service.methods.drain(..).map(Method).collect();
        let service = Service { service, methods };
        let mut generator = CodeGenBuilder::new();
        generator.emit_package(true).build_transport(false);
        code.push_str(&generator.generate_client(&service, "super").to_string());
        if self.has_server {
            code.push_str(&generator.generate_server(&service, "super").to_string());
        }
    }
}

/// A service of prost's, in the form that tonic's generator accepts.
struct Service {
    service: prost_build::Service,
    methods: Vec<Method>,
}

struct Method(prost_build::Method);

impl tonic_build::Service for Service {
    type Comment = String;
    type Method = Method;

    fn name(&self) -> &str {
        &self.service.name
    }

    fn package(&self) -> &str {
        &self.service.package
    }

    fn identifier(&self) -> &str {
        &self.service.proto_name
    }

    fn methods(&self) -> &[Method] {
        &self.methods
    }

    fn comment(&self) -> &[String] {
        &self.service.comments.leading
    }
}

impl tonic_build::Method for Method {
    type Comment = String;

    fn name(&self) -> &str {
        &self.0.name
    }

    fn identifier(&self) -> &str {
        &self.0.proto_name
    }

    fn codec_path(&self) -> &str {
        "tonic_prost::ProstCodec"
    }

    fn client_streaming(&self) -> bool {
        self.0.client_streaming
    }

    fn server_streaming(&self) -> bool {
        self.0.server_streaming
    }

    fn comment(&self) -> &[String] {
        &self.0.comments.leading
    }

    /// Every schema defines its own requests and responses, so they are all in the module of the messages.
    fn request_response_name(&self, messages: &str, _: bool) -> (TokenStream, TokenStream) {
        let path = |name: &str| format!("{messages}::{name}").parse().expect("prost generates valid paths");
        (path(&self.0.input_type), path(&self.0.output_type))
    }
}
