//! Serves the users, the access rules and the console's sign-on, and explains the decisions that follow from them.
//!
//! `magnetar-broker-core` stores them and decides. No response of this module may contain a stored secret.

mod explain;
mod rules;
mod sign_on;
mod users;

pub(crate) use self::explain::{Decision, Entitlement};
pub(crate) use self::rules::ListedRule;
pub(crate) use self::users::UserView;
use super::Routes;

pub(super) fn routes() -> Routes {
    Routes::new()
        .merge(users::routes())
        .merge(rules::routes())
        .merge(explain::routes())
        .merge(sign_on::routes())
}
