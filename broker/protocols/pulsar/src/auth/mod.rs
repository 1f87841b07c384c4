//! Authorizes every request of a connection, and renews the connection's credentials.

pub(crate) mod guard;
pub(crate) mod permissions;
