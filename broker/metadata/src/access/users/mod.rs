//! Stores the users that log in with a password or an access key, and lets administrators manage them.
//!
//! A user is a record in its home namespace, and its name is unique in the cluster. The admin API, Kafka's requests for
//! SCRAM credentials and RabbitMQ's management API change users. This module must never store or return a password.

mod directory;
mod ended_roles;
mod hashing;
mod manage;
mod record;
mod removal;
mod reserved_names;

pub(super) use self::directory::Directory;
pub use self::directory::KnownUser;
pub use self::manage::{Administered, UserError};
pub use self::record::{
    ADMINISTRATOR, ImportedHash, KeySecret, Password, Secrets, User, check_name, short_name, tenant_role,
};
pub use self::record::{CREDENTIALS, is_user_key};
pub(super) use self::record::{PASSWORD_BYTES_MAX, is_tenant_role};
pub use self::reserved_names::check_not_reserved;
