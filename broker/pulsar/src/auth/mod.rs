//! Authentication and permissions of a connection: the check of every request, and the renewal of credentials.

pub(crate) mod guard;
pub(crate) mod permissions;
