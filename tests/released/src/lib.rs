//! Checks that the workspace still has the public Rust interface of every release.
//!
//! Each generated module names all public items of one release with their signatures, so this crate stops
//! compiling when one of them changes. Nothing calls the code. `docs/reference/rust-interface.md` explains how to read a
//! failure and how to record a release.

#[rustfmt::skip]
#[allow(warnings, clippy::all, reason = "generated")]
mod release_0b170d4;
#[rustfmt::skip]
#[allow(warnings, clippy::all, reason = "generated")]
mod release_6abd530;
#[rustfmt::skip]
#[allow(warnings, clippy::all, reason = "generated")]
mod release_bb1f8bf0;
#[rustfmt::skip]
#[allow(warnings, clippy::all, reason = "generated")]
mod release_ec3e3f6;

/// Stands for a value of any type.
pub fn any<T>() -> T {
    unreachable!("the checks are compiled but never run")
}

/// Requires that a future can be sent to another thread.
pub fn send<F: Send>(future: F) -> F {
    future
}
