//! Serves the users, the access rules and the console's sign-on, and explains the decisions that follow from them.
//!
//! `magnetar-broker-metadata` stores them and decides. No response of this module may contain a stored secret.

mod explain;
pub(crate) mod permissions;
mod rules;
mod sign_on;
mod users;

pub use self::explain::{Decision, Entitlement};
pub use self::rules::ListedRule;
pub use self::users::UserView;
use crate::Routes;

pub(crate) fn routes() -> Routes {
    Routes::new()
        .merge(users::routes())
        .merge(rules::routes())
        .merge(explain::routes())
        .merge(sign_on::routes())
}
