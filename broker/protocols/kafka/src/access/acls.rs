//! Handles DescribeAcls, CreateAcls and DeleteAcls.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::stream::{self, StreamExt};
use magnetar_broker_metadata::access::rules::Rule;
use magnetar_broker_topic::accounts::Purpose;
use magnetar_proto_kafka::messages::create_acls_request::{AclCreation, CreateAclsRequestData};
use magnetar_proto_kafka::messages::create_acls_response::{AclCreationResult, CreateAclsResponseData};
use magnetar_proto_kafka::messages::delete_acls_request::{DeleteAclsFilter, DeleteAclsRequestData};
use magnetar_proto_kafka::messages::delete_acls_response::{
    DeleteAclsFilterResult, DeleteAclsMatchingAcl, DeleteAclsResponseData,
};
use magnetar_proto_kafka::messages::describe_acls_request::DescribeAclsRequestData;
use magnetar_proto_kafka::messages::describe_acls_response::{
    AclDescription, DescribeAclsResource, DescribeAclsResponseData,
};
use magnetar_proto_kafka::{Code, text};

use super::codes::{Acl, Filter};
use super::of_store;
use crate::context::{Context, Operation};
use crate::error::{KafkaError, error_fields};

/// Number of rules that one request writes at the same time.
const CONCURRENT_WRITES: usize = 32;
/// Number of ACLs that are compared with a filter before other tasks may run.
const ACLS_PER_TURN: usize = 4_096;
/// The memory of an ACL while a request uses it.
const ACL_BYTES: usize = 512;

impl Context {
    /// Returns the namespace's ACLs, if the client has the permission for `operation` on the cluster.
    async fn acls(&self, operation: Operation) -> Result<Vec<(Arc<Rule>, Acl)>, KafkaError> {
        self.check_cluster(operation)
            .await
            .map_err(|error| error.with_retriable_code(Code::RequestTimedOut))?;
        let rules = self.service.access.rules(&self.namespace).await.map_err(of_store)?;
        let account = self.service.accounts.of_tenant(self.namespace.tenant());
        let fits = account.check_memory(Purpose::Responses, ACL_BYTES * rules.len());
        fits.map_err(|refused| KafkaError::new(Code::RequestTimedOut, refused))?;
        Ok(rules.into_iter().filter_map(|rule| Acl::of(&rule).map(|acl| (rule, acl))).collect())
    }

    pub(crate) async fn describe_acls(&self, request: DescribeAclsRequestData) -> DescribeAclsResponseData {
        let filter = Filter {
            resource_type: request.resource_type_filter,
            name: request.resource_name_filter,
            pattern_type: request.pattern_type_filter,
            principal: request.principal_filter,
            host: request.host_filter,
            operation: request.operation,
            permission_type: request.permission_type,
        };
        let acls = self.acls(Operation::Describe).await.and_then(|acls| filter.check().map(|()| acls));
        let (error_code, error_message) = error_fields(&acls);
        let mut by_resource = BTreeMap::<_, Vec<_>>::new();
        for (_, acl) in acls.unwrap_or_default() {
            if filter.accepts(&acl) {
                by_resource.entry((acl.resource_type, acl.name, acl.pattern_type)).or_default().push(
                    AclDescription {
                        principal: text(acl.principal),
                        host: text(acl.host),
                        operation: acl.operation,
                        permission_type: acl.permission_type,
                        ..Default::default()
                    },
                );
            }
        }
        let resource = |((resource_type, name, pattern_type), acls)| DescribeAclsResource {
            resource_type,
            resource_name: text(name),
            pattern_type,
            acls,
            ..Default::default()
        };
        let resources = by_resource.into_iter().map(resource).collect();
        DescribeAclsResponseData { error_code, error_message, resources, ..Default::default() }
    }

    pub(crate) async fn create_acls(&self, request: CreateAclsRequestData) -> CreateAclsResponseData {
        let allowed = &self.check_cluster(Operation::Alter).await;
        if allowed.is_ok() && !self.service.access.is_on() {
            tracing::warn!(
                peer = self.link.peer,
                "a client is creating ACLs, which have no effect while authentication is off"
            );
        }
        let create = |creation: AclCreation| async move {
            let acl = Acl {
                resource_type: creation.resource_type,
                name: creation.resource_name.to_string(),
                pattern_type: creation.resource_pattern_type,
                principal: creation.principal.to_string(),
                host: creation.host.to_string(),
                operation: creation.operation,
                permission_type: creation.permission_type,
            };
            let add = async {
                allowed.clone()?;
                self.service.add_rule(&self.namespace, &acl.to_rule()?).await.map_err(of_store)
            };
            let (error_code, error_message) = error_fields(&self.audited("CreateAcls", &acl.name, add).await);
            AclCreationResult { error_code, error_message, ..Default::default() }
        };
        let results = stream::iter(request.creations).map(create).buffered(CONCURRENT_WRITES).collect().await;
        CreateAclsResponseData { results, ..Default::default() }
    }

    pub(crate) async fn delete_acls(&self, request: DeleteAclsRequestData) -> DeleteAclsResponseData {
        let mut left = self.acls(Operation::Alter).await;
        let mut filter_results = Vec::new();
        for filter in request.filters {
            let deleted = match &mut left {
                Ok(acls) => self.delete_matching(filter, acls).await,
                Err(error) => Err(error.clone()),
            };
            let (error_code, error_message) = error_fields(&deleted);
            let matching_acls = deleted.unwrap_or_default();
            filter_results.push(DeleteAclsFilterResult {
                error_code,
                error_message,
                matching_acls,
                ..Default::default()
            });
        }
        DeleteAclsResponseData { filter_results, ..Default::default() }
    }

    /// Deletes the ACLs that a filter accepts, and takes them out of `acls`.
    async fn delete_matching(
        &self,
        filter: DeleteAclsFilter,
        acls: &mut Vec<(Arc<Rule>, Acl)>,
    ) -> Result<Vec<DeleteAclsMatchingAcl>, KafkaError> {
        let filter = Filter {
            resource_type: filter.resource_type_filter,
            name: filter.resource_name_filter,
            pattern_type: filter.pattern_type_filter,
            principal: filter.principal_filter,
            host: filter.host_filter,
            operation: filter.operation,
            permission_type: filter.permission_type,
        };
        filter.check()?;
        if acls.len() > ACLS_PER_TURN {
            self.service.accounts.of_tenant(self.namespace.tenant()).next_turn().await;
        }
        let matching = Vec::from_iter(acls.extract_if(.., |(_, acl)| filter.accepts(acl)));
        let delete = |(rule, acl): (Arc<Rule>, Acl)| async move {
            let remove =
                async { self.service.remove_rule(&self.namespace, &rule.id()).await.map_err(of_store) };
            let (error_code, error_message) =
                error_fields(&self.audited("DeleteAcls", &acl.name, remove).await);
            DeleteAclsMatchingAcl {
                error_code,
                error_message,
                resource_type: acl.resource_type,
                resource_name: text(acl.name),
                pattern_type: acl.pattern_type,
                principal: text(acl.principal),
                host: text(acl.host),
                operation: acl.operation,
                permission_type: acl.permission_type,
                ..Default::default()
            }
        };
        Ok(stream::iter(matching).map(delete).buffered(CONCURRENT_WRITES).collect().await)
    }
}
