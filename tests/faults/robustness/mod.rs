//! Tests bad input and a bad environment. Each case must produce the protocol's own error or a closed
//! connection, and one useful log line, without affecting other clients.

mod input;
mod offline;
mod start;
