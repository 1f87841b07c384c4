//! Handles the requests about ACLs and SCRAM credentials, which are views of the broker's rules and users.
//!
//! The ACLs are the rules of the connection's namespace, and that namespace stands for Kafka's cluster. This module must
//! never decide a permission itself.

mod acls;
mod codes;
mod credentials;

use magnetar_broker_metadata::access::Object;
use magnetar_broker_metadata::access::users::UserError;
use magnetar_broker_metadata::namespace::StoreError;
use magnetar_proto_kafka::Code;

use crate::context::{Context, Operation};
use crate::error::KafkaError;

/// The value of a response's authorized operations if the client has not asked for them, or they are unknown.
pub(crate) const OPERATIONS_OMITTED: i32 = i32::MIN;

/// Converts the failure of a change of rules, users or quotas.
pub(crate) fn of_store(error: StoreError) -> KafkaError {
    match error {
        StoreError::Invalid(_) | StoreError::NotFound(_) | StoreError::Exists(_) => {
            KafkaError::new(Code::InvalidRequest, error)
        }
        other => KafkaError::from(other).with_retriable_code(Code::RequestTimedOut),
    }
}

impl From<UserError> for KafkaError {
    fn from(error: UserError) -> Self {
        match error {
            UserError::Forbidden(reason) => KafkaError::new(Code::ClusterAuthorizationFailed, reason),
            UserError::Store(error) => of_store(error),
        }
    }
}

impl Context {
    /// Returns the bit set of the operations that the client may perform on a topic, a group or the cluster.
    pub(crate) async fn authorized_operations(&self, object: Object, is_requested: bool) -> i32 {
        if !is_requested {
            return OPERATIONS_OMITTED;
        }
        Box::pin(self.operation_bits(object)).await.unwrap_or(OPERATIONS_OMITTED)
    }

    async fn operation_bits(&self, object: Object) -> Result<i32, KafkaError> {
        use Operation::*;
        let operations: &[Operation] = match object {
            Object::Topic(_) => {
                &[Read, Write, Create, Delete, Alter, Describe, DescribeConfigs, AlterConfigs]
            }
            Object::Group(..) => &[Read, Delete, Describe, DescribeConfigs, AlterConfigs],
            _ if !self.allows(object.clone(), Describe).await? => &[],
            _ => &[Create, Alter, Describe, ClusterAction, DescribeConfigs, AlterConfigs, IdempotentWrite],
        };
        let mut bits = 0;
        for &operation in operations {
            if self.allows(object.clone(), operation).await? {
                bits |= 1 << codes::code_of(&codes::OPERATIONS, operation).unwrap_or_default();
            }
        }
        Ok(bits)
    }
}
