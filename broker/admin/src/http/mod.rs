//! Holds what all routes share: authentication, extractors, errors, redirects and forwarding.

pub(crate) mod between_brokers;
pub(crate) mod cross_site;
pub(crate) mod detached;
pub(crate) mod error;
pub(crate) mod extract;
pub(crate) mod fan_out;
pub(crate) mod forwarding;
pub(crate) mod guard;
pub(crate) mod header_names;
pub(crate) mod protocols;
pub(crate) mod redirect;
pub(crate) mod request_body;
pub(crate) mod responses;
pub(crate) mod routes;
pub(crate) mod similar;
pub(crate) mod steps;
pub(crate) mod streaming;
pub(crate) mod targets;
pub(crate) mod unsupported;
pub(crate) mod v1;
