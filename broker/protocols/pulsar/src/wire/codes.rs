//! Adjusts error codes for the quirks of Pulsar clients. Each error type has its own exhaustive mapping to a
//! code, `server_error`.
//!
//! Error messages state what to do. The message of a retriable error must not contain the name of a protocol
//! error code (`TopicNotFound` …), because the Go client searches the text for these names and would stop
//! retrying.

use magnetar_proto_pulsar::api::ServerError;

/// Returns the error code to use in a lookup response. ServiceNotReady would make clients close the
/// connection with all its producers and consumers, so it is replaced by MetadataError, which makes them
/// retry the lookup.
pub(crate) fn for_lookup(code: ServerError) -> ServerError {
    match code {
        ServerError::ServiceNotReady => ServerError::MetadataError,
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use magnetar_broker_metadata::namespace::LoadError;
    use magnetar_broker_topic::TopicError;

    use super::*;
    use crate::ToServerError;

    #[test]
    fn a_lookup_is_never_answered_with_service_not_ready() {
        let code = for_lookup(LoadError::ShuttingDown.server_error());
        assert_eq!(code, ServerError::MetadataError);
    }

    #[test]
    fn errors_that_are_retried_do_not_name_final_ones() {
        let retried = [LoadError::ShuttingDown.to_string(), TopicError::closed().to_string()];
        for message in retried {
            for name in
                ["TopicNotFound", "TopicTerminatedError", "ProducerFenced", "ConsumerBusy", "NotAllowedError"]
            {
                assert!(!message.contains(name), "{message}");
            }
        }
    }
}
