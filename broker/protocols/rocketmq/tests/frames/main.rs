//! Sends RocketMQ's remoting frames to a whole broker on a simulated clock, and checks the answers.
//! `tests/interop/rocketmq` has the tests whose point is a real client, or a real process.

mod client;
mod delayed_messages;
mod half_messages;
mod offsets;
mod popping;
mod topics;
