//! Sends the requests of Confluent's API to a whole broker on a simulated clock, and checks the answers.
//! `tests/interop/kafka/test_registry.py` has the tests with Confluent's serializers and with the command line.

mod client;
mod compatibility;
mod protobuf;
mod settings;
mod size;
mod subjects;
