//! Validates the names of new subscriptions. An existing subscription keeps working whatever its name is.

use crate::error::TopicError;

/// Maximum length of a subscription name. A longer name would not fit into a key of every metadata store.
const NAME_BYTES_MAX: usize = 1024;

/// Returns `NotAllowed` unless a new subscription may have this name.
pub fn check_subscription_name(name: &str) -> Result<(), TopicError> {
    if name == crate::transactions::CURSOR {
        return Err(TopicError::NotAllowed(format!(
            "the subscription name {name} is reserved for transactions"
        )));
    }
    if name.is_empty() || name.len() > NAME_BYTES_MAX || name.contains(char::is_control) {
        return Err(TopicError::NotAllowed(format!(
            "the name of a new subscription must have 1 to {NAME_BYTES_MAX} bytes and no control characters"
        )));
    }
    Ok(())
}
