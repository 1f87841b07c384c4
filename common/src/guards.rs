//! Names the checks that prevent a loss, so that tests can count how often each matters, and can remove it.
//!
//! Each crate declares its own with [`guards!`](crate::guards!). Without debug assertions, a guard is only its condition.

use std::sync::{LazyLock, OnceLock};

/// The environment variable with the name of the guard that a build with debug assertions leaves out.
pub const REMOVED_GUARD: &str = "MAGNETAR_TEST_REMOVED_GUARD";

/// A check without which a message could be lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Guard(pub &'static str);

/// A function that is called whenever a guard stops something.
pub type Observer = Box<dyn Fn(Guard) + Send + Sync>;

static OBSERVER: OnceLock<Observer> = OnceLock::new();
static REMOVED: LazyLock<Option<String>> = LazyLock::new(|| std::env::var(REMOVED_GUARD).ok());

/// Reports every guard that stops something in this program to `observer`.
///
/// # Panics
/// Panics if an observer is already installed.
pub fn install(observer: Observer) {
    assert!(OBSERVER.set(observer).is_ok(), "an observer is installed once");
}

impl Guard {
    /// Returns `is_unsafe`, which says whether the caller must refrain from its next step.
    #[inline]
    pub fn stops(self, is_unsafe: bool) -> bool {
        is_unsafe && (!cfg!(debug_assertions) || self.is_in_place())
    }

    #[cold]
    fn is_in_place(self) -> bool {
        if let Some(observer) = OBSERVER.get() {
            observer(self);
        }
        REMOVED.as_deref() != Some(self.0)
    }
}

/// Declares a constant for each of a crate's guards, and `ALL` with the list of them.
#[macro_export]
macro_rules! guards {
    ($($(#[$comment:meta])* $name:ident,)*) => {
        $(
            $(#[$comment])*
            pub const $name: $crate::guards::Guard = $crate::guards::Guard(stringify!($name));
        )*

        /// Every guard of this crate.
        pub const ALL: &[$crate::guards::Guard] = &[$($name,)*];
    };
}
