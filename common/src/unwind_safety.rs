//! Keeps public types usable with `catch_unwind`, which is part of their released interface.
//!
//! The compiler does not infer unwind safety for a type that holds a lock of `parking_lot`. These types stay usable after a panic.

use std::panic::{RefUnwindSafe, UnwindSafe};

macro_rules! unwind_safe {
    ($($name:ty),*) => {$(
        impl UnwindSafe for $name {}
        impl RefUnwindSafe for $name {}
    )*};
}

unwind_safe!(
    crate::clock::ManualClock,
    crate::metadata::EmbeddedStore,
    crate::metadata::MemoryStore,
    crate::net::PrivateNetwork,
    crate::open_files::RejectionCounter,
    crate::random::SeededRandom,
    crate::storage::MemoryStorage
);
