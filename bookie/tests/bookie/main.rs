//! Integration tests that use the bookie through its public API and its network ports.

mod grpc;
mod http;
mod limits;
mod long_poll;
mod shards;
mod start;
mod support;
mod tls;
mod wire;
