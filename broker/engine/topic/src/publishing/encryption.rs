//! Enforces the `encryptionRequired` policy, under which a topic stores no unencrypted user message,
//! whichever protocol carries it.

use super::Publishing;
use super::interruption::Interruption;
use crate::error::TopicError;
use crate::policies::TopicPolicies;
use crate::request::{AddProducer, Origin};

/// The error message for an unencrypted producer or entry.
pub const ENCRYPTION_REQUIRED: &str = "the topic accepts encrypted messages only (policy encryptionRequired); use a Pulsar producer with an \
     encryption key";

/// A producer's declaration of whether it encrypts its entries.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Encryption {
    Absent,
    Declared,
    /// The producer writes the broker's own records.
    Exempt,
}

impl Encryption {
    pub(super) fn of(request: &AddProducer, origin: Origin) -> Self {
        match origin {
            Origin::Broker => Encryption::Exempt,
            Origin::User if request.encrypted => Encryption::Declared,
            Origin::User => Encryption::Absent,
        }
    }

    /// Rejects an unencrypted entry if the policy requires encryption. The producer's declaration is not
    /// enough, because clients can be configured to send plaintext when encryption fails.
    pub(super) fn check_entry(self, is_encrypted: bool, policies: &TopicPolicies) -> Result<(), TopicError> {
        if policies.encryption_required && !is_encrypted && self != Encryption::Exempt {
            return Err(encryption_required());
        }
        Ok(())
    }
}

pub(super) fn encryption_required() -> TopicError {
    TopicError::NotAllowed(ENCRYPTION_REQUIRED.into())
}

impl Publishing {
    /// Disconnects the unencrypted producers if the policy requires encryption. Each first gets the receipts
    /// for its in-flight entries.
    pub(crate) fn close_unencrypted_producers(&mut self, policies: &TopicPolicies) {
        if !policies.encryption_required {
            return;
        }
        self.producers
            .refuse_waiting_if(|waiting| waiting.encryption == Encryption::Absent, &encryption_required());
        let unencrypted =
            self.producers.iter_mut().filter(|producer| producer.encryption == Encryption::Absent);
        for key in Vec::from_iter(unencrypted.map(|producer| producer.key)) {
            self.interrupt(key, Interruption::Forbidden);
        }
    }
}
