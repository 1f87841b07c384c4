//! Tests connections with a scripted client that exchanges frames over an in-memory socket.

mod bad_input;
mod peer;
mod publishing;
mod requests;
mod segments;
mod topic_watchers;
