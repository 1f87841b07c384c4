//! The test executable for normal operation: access control, the admin REST, the tools, the packages and the docs.

mod access;
mod admin_rest;
mod documents;
mod journeys;
mod package;
