//! Rules for errors on the wire. Each error type has its own exhaustive mapping to a code, `server_error`.
//!
//! Messages tell what to do. Those of errors that a client retries must not contain the protocol's error names in
//! their joined form (`TopicNotFound` …): the Go client searches the text for them and would stop retrying.

use magnetar_proto::pulsar::api::ServerError;

/// ServiceNotReady as the answer to a lookup makes clients drop the connection with everything on it; MetadataError
/// makes them repeat the lookup.
pub(crate) fn for_lookup(code: ServerError) -> ServerError {
    match code {
        ServerError::ServiceNotReady => ServerError::MetadataError,
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use magnetar_broker_core::namespace::LoadError;
    use magnetar_broker_topic::TopicError;

    use super::*;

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
