//! Sends Kafka's frames to a whole broker on a simulated clock, and checks the answers. These are requests that no
//! client sends on demand. `tests/interop/kafka` has the tests whose point is a real client.

mod bad_requests;
mod client;
mod commits;
mod fetching;
mod producing;
