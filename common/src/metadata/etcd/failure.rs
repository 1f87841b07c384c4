//! Classifies etcd errors to decide whether a request may be retried, and which error the caller gets.

use super::super::error::MetadataError;
use etcd_client::Error;
use std::error::Error as _;
use tonic::{Code, Status};

/// The policy for retrying a request after an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Retry {
    /// Retry after any transient error, because the request is read-only or idempotent.
    Always,
    /// Retry only if etcd certainly has not applied the request.
    IfNotApplied,
}

impl Retry {
    /// Returns whether the request should be retried after this error.
    pub(super) fn after(self, error: &Error) -> bool {
        match self {
            Retry::Always => transient(error),
            Retry::IfNotApplied => not_applied(error),
        }
    }
}

/// The message for a full etcd database, with the steps that fix it.
pub(super) const FULL: &str = "etcd's database is full (alarm NOSPACE) and rejects writes; run `etcdctl compact REVISION` with the \
     revision from `etcdctl endpoint status -w json`, then `etcdctl defrag --cluster` and `etcdctl alarm \
     disarm`; writes then resume automatically. Enable etcd's automatic compaction to prevent this";

/// The message for a rejected etcd login, with the steps that fix it.
pub(super) const WRONG_PASSWORD: &str = "etcd rejected the user name or password; write the correct password to the file given by \
     --metadata-password-file, which is read again at the next attempt";

/// The error messages with which an etcd member rejects a request before proposing it to the cluster. Another member may
/// accept it. The codes of these errors differ between versions of etcd, and their messages do not.
const REJECTED_BEFORE_PROPOSAL: [&str; 5] = [
    "etcdserver: no leader",
    "etcdserver: not capable",
    "etcdserver: not leader",
    "etcdserver: rpc not supported for learner",
    "etcdserver: too many requests",
];

/// The error messages for an auth token that is missing, has expired, or is a JWT issued before the last
/// change to any user. Such a request was not applied.
const LOGGED_OUT: [&str; 4] = [
    "etcdserver: invalid auth token",
    "etcdserver: user name is empty",
    "etcdserver: revision of auth store is old",
    "auth: revision in header is old",
];

/// Returns whether the error means that the auth token is invalid, so that logging in again may help.
pub(super) fn logged_out(error: &Error) -> bool {
    let Error::GRpcStatus(status) = error else { return false };
    status.code() == Code::Unauthenticated || LOGGED_OUT.contains(&status.message())
}

/// Returns whether etcd rejected a login's user name or password.
pub(super) fn wrong_password(status: &Status) -> bool {
    status.message().contains("authentication failed")
}

/// Returns whether the error means that etcd's database has reached its size quota.
pub(super) fn full(error: &Error) -> bool {
    matches!(error, Error::GRpcStatus(status) if is_full(status))
}

fn is_full(status: &Status) -> bool {
    status.message().contains("database space exceeded")
}

/// Returns whether the request certainly was not applied.
fn not_applied(error: &Error) -> bool {
    let Error::GRpcStatus(status) = error else { return false };
    REJECTED_BEFORE_PROPOSAL.contains(&status.message()) || never_connected(status)
}

/// Returns whether the request failed because no connection could be established, so that it was never sent.
fn never_connected(status: &Status) -> bool {
    let mut cause = status.source();
    while let Some(error) = cause {
        if error.is::<tonic::ConnectError>() {
            return true;
        }
        cause = error.source();
    }
    false
}

/// Returns whether the error is transient, so that a retry may succeed.
pub(super) fn transient(error: &Error) -> bool {
    match error {
        Error::TransportError(_) | Error::IoError(_) => true,
        Error::GRpcStatus(status) => {
            not_applied(error)
                || matches!(
                    status.code(),
                    Code::Unavailable
                        | Code::DeadlineExceeded
                        | Code::Cancelled
                        | Code::Unknown
                        | Code::Internal
                )
        }
        _ => false,
    }
}

/// Returns whether later requests should go to another member. They should unless the error is known to be about the
/// request or the whole cluster, so that an error of a later version of etcd cannot trap a process at one member.
pub(super) fn may_be_members_fault(error: &Error) -> bool {
    let Error::GRpcStatus(status) = error else { return transient(error) };
    let is_about_request = matches!(
        status.code(),
        Code::InvalidArgument | Code::NotFound | Code::OutOfRange | Code::PermissionDenied
    );
    !is_about_request && !logged_out(error) && !is_full(status)
}

/// Returns whether etcd's user lacks the permission for a request.
pub(super) fn denied(error: &Error) -> bool {
    matches!(error, Error::GRpcStatus(status) if status.code() == Code::PermissionDenied)
}

/// Converts an etcd client error into the error that the caller gets.
pub(super) fn describe(error: Error) -> MetadataError {
    match error {
        Error::GRpcStatus(status) => from_status(&status),
        Error::TransportError(error) => MetadataError::Unavailable(format!("etcd: {}", root_cause(&error))),
        other => MetadataError::Unavailable(format!("etcd: {other}")),
    }
}

fn from_status(status: &Status) -> MetadataError {
    // A full database and a wrong password are both reported as `Unavailable`, so that callers retry until an
    // operator fixes the cause.
    if is_full(status) {
        return MetadataError::Unavailable(FULL.into());
    }
    if wrong_password(status) {
        return MetadataError::Unavailable(WRONG_PASSWORD.into());
    }
    let text = format!("etcd: {}", message(status));
    match status.code() {
        _ if REJECTED_BEFORE_PROPOSAL.contains(&status.message()) => MetadataError::Unavailable(text),
        Code::NotFound if status.message().contains("lease not found") => MetadataError::LeaseLost,
        Code::PermissionDenied
        | Code::Unauthenticated
        | Code::InvalidArgument
        | Code::FailedPrecondition
        | Code::ResourceExhausted
        | Code::Unimplemented => MetadataError::Refused(text),
        _ => MetadataError::Unavailable(text),
    }
}

/// Returns whether the error means that the requested revision has been compacted.
pub(super) fn compacted(error: &Error) -> bool {
    matches!(error, Error::GRpcStatus(status) if status.code() == Code::OutOfRange)
}

/// Returns the status message, followed by the root cause if there is one. For a failed connection the root
/// cause is the useful part.
fn message(status: &Status) -> String {
    let message = status.message().trim_start_matches("etcdserver: ");
    match status.source() {
        Some(error) => {
            let cause = root_cause(error);
            if message.contains(&cause) { message.to_owned() } else { format!("{message}: {cause}") }
        }
        None => message.to_owned(),
    }
}

/// Returns the message of the last error in the chain of sources.
fn root_cause(error: &(dyn std::error::Error + 'static)) -> String {
    let mut last = error;
    while let Some(cause) = last.source() {
        last = cause;
    }
    last.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(code: Code, message: &str) -> Error {
        Error::GRpcStatus(Status::new(code, message))
    }

    #[test]
    fn a_write_is_repeated_only_when_etcd_cannot_have_seen_it() {
        let lost = status(Code::Unavailable, "etcdserver: request timed out");
        assert!(Retry::Always.after(&lost) && !Retry::IfNotApplied.after(&lost));
        let rejected = status(Code::Unavailable, "etcdserver: no leader");
        assert!(Retry::IfNotApplied.after(&rejected));
        let unreachable = tonic::ConnectError(std::io::Error::other("refused").into());
        assert!(Retry::IfNotApplied.after(&Error::GRpcStatus(Status::from_error(unreachable.into()))));
        assert!(!Retry::Always.after(&status(Code::PermissionDenied, "etcdserver: permission denied")));
    }

    #[test]
    fn a_request_that_one_member_cannot_serve_is_sent_to_another() {
        for (code, message) in [
            // A learner's code has changed with etcd 3.6.
            (Code::Unavailable, "etcdserver: rpc not supported for learner"),
            (Code::FailedPrecondition, "etcdserver: rpc not supported for learner"),
            (Code::FailedPrecondition, "etcdserver: not capable"),
            (Code::ResourceExhausted, "etcdserver: too many requests"),
        ] {
            let error = status(code, message);
            assert!(may_be_members_fault(&error), "{message}");
            assert!(Retry::Always.after(&error) && Retry::IfNotApplied.after(&error), "{message}");
            assert!(matches!(describe(error), MetadataError::Unavailable(_)), "{message}");
        }
    }

    #[test]
    fn only_an_error_about_the_request_or_the_cluster_keeps_the_member() {
        for (code, message) in [
            (Code::InvalidArgument, "etcdserver: request is too large"),
            (Code::PermissionDenied, "etcdserver: permission denied"),
            (Code::Unknown, "auth: revision in header is old"),
            (Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded"),
        ] {
            assert!(!may_be_members_fault(&status(code, message)), "{message}");
        }
        for code in [Code::FailedPrecondition, Code::Unimplemented, Code::DataLoss] {
            let unknown = status(code, "a message of a later version");
            assert!(may_be_members_fault(&unknown) && !Retry::IfNotApplied.after(&unknown), "{code}");
        }
    }

    #[test]
    fn each_status_maps_to_its_metadata_error() {
        let classify = |code, message| describe(status(code, message));
        assert_eq!(
            classify(Code::NotFound, "etcdserver: requested lease not found"),
            MetadataError::LeaseLost
        );
        let large = classify(Code::InvalidArgument, "etcdserver: request is too large");
        assert_eq!(large, MetadataError::Refused("etcd: request is too large".into()));
        let unavailable = classify(Code::Unavailable, "etcdserver: request timed out");
        assert_eq!(unavailable, MetadataError::Unavailable("etcd: request timed out".into()));
    }

    #[test]
    fn a_full_database_is_unavailable_and_the_error_names_the_fix() {
        let full = describe(status(Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded"));
        let MetadataError::Unavailable(text) = full else { panic!("{full:?}") };
        for step in ["compact", "defrag", "alarm disarm"] {
            assert!(text.contains(step) && !text.contains('\n'), "{text}");
        }
    }

    #[test]
    fn an_old_token_triggers_a_new_login() {
        for (code, said) in [
            (Code::Unauthenticated, "etcdserver: invalid auth token"),
            (Code::InvalidArgument, "etcdserver: revision of auth store is old"),
            (Code::Unknown, "auth: revision in header is old"),
        ] {
            assert!(logged_out(&status(code, said)), "{said}");
        }
        assert!(!logged_out(&status(Code::PermissionDenied, "etcdserver: permission denied")));
    }
}
