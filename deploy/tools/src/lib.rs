//! Implements the operator's tools: `admin`, `apply`, `doctor`, `local`, the credentials and the operations on bookies.
//!
//! The binary parses their flags and calls this crate. It is compiled without optimisation, so it must do no work for each
//! message.

pub mod admin;
pub mod apply;
pub mod bookies;
pub mod contexts;
pub mod credentials;
pub mod doctor;
pub mod file_modes;
pub mod kubernetes;
pub mod local;
pub mod login;
pub mod metadata;
pub mod open_etcd;
pub mod output;
pub mod plan;
pub mod settings;
pub mod signals;
pub mod text_file;
pub mod units;
