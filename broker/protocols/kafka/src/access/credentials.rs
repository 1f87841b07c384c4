//! Handles DescribeUserScramCredentials and AlterUserScramCredentials. A new user's home is the connection's namespace.

use std::collections::BTreeMap;

use magnetar_broker_metadata::access::Permission;
use magnetar_broker_metadata::access::scram::{Hash, ITERATIONS, Verifier};
use magnetar_broker_metadata::access::users::{Secrets, User};
use magnetar_broker_metadata::namespace::StoreError;
use magnetar_proto_kafka::messages::alter_user_scram_credentials_request::{
    AlterUserScramCredentialsRequestData, ScramCredentialUpsertion,
};
use magnetar_proto_kafka::messages::alter_user_scram_credentials_response::{
    AlterUserScramCredentialsResponseData, AlterUserScramCredentialsResult,
};
use magnetar_proto_kafka::messages::describe_user_scram_credentials_request::DescribeUserScramCredentialsRequestData;
use magnetar_proto_kafka::messages::describe_user_scram_credentials_response::{
    CredentialInfo, DescribeUserScramCredentialsResponseData, DescribeUserScramCredentialsResult,
};
use magnetar_proto_kafka::{Code, text};

use super::codes::code_of;
use super::of_store;
use crate::context::Context;
use crate::error::{KafkaError, error_fields};

const MECHANISMS: [(i8, Hash); 2] = [(1, Hash::Sha256), (2, Hash::Sha512)];

/// The code of a mechanism, and its new credential. There is none for a deletion.
type Change = (i8, Option<ScramCredentialUpsertion>);

fn no_credential() -> KafkaError {
    KafkaError::new(Code::ResourceNotFound, "the user has no such SCRAM credential")
}

/// Returns the new verifier of each mechanism that a user's changes name.
fn verifiers(name: &str, changes: &[Change]) -> Result<BTreeMap<Hash, Option<Verifier>>, KafkaError> {
    let unacceptable = |reason: String| KafkaError::new(Code::UnacceptableCredential, reason);
    magnetar_broker_metadata::access::users::check_name(name).map_err(unacceptable)?;
    let mut verifiers = BTreeMap::new();
    for (mechanism, upsertion) in changes {
        let Some(&(_, hash)) = MECHANISMS.iter().find(|(code, _)| code == mechanism) else {
            return Err(KafkaError::new(
                Code::UnsupportedSaslMechanism,
                "the mechanism must be SCRAM-SHA-256 or SCRAM-SHA-512",
            ));
        };
        let mut verifier = None;
        if let Some(ScramCredentialUpsertion { iterations, salt, salted_password, .. }) = upsertion {
            let iterations = u32::try_from(*iterations).unwrap_or(0);
            if !ITERATIONS.contains(&iterations) {
                return Err(unacceptable(format!(
                    "SCRAM needs {} to {} iterations",
                    ITERATIONS.start(),
                    ITERATIONS.end()
                )));
            }
            if salt.is_empty() || salted_password.len() != hash.output_bytes() {
                return Err(unacceptable(
                    "the salt is empty, or the salted password has the wrong length".into(),
                ));
            }
            verifier = Some(Verifier::of_salted(hash, salted_password, salt, iterations));
        }
        if verifiers.insert(hash, verifier).is_some() {
            return Err(KafkaError::new(
                Code::DuplicateResource,
                "a request may change a credential only once",
            ));
        }
    }
    Ok(verifiers)
}

impl Context {
    /// Users belong to a whole tenant, so a rule of one namespace gives no access to them.
    async fn check_administrator(&self) -> Result<(), KafkaError> {
        let checked = self
            .check(Permission::Administer(self.namespace.tenant().into()), Code::ClusterAuthorizationFailed)
            .await;
        checked.map_err(|error| error.with_retriable_code(Code::RequestTimedOut))
    }

    pub(crate) async fn describe_credentials(
        &self,
        request: DescribeUserScramCredentialsRequestData,
    ) -> DescribeUserScramCredentialsResponseData {
        let results = self.credentials(request).await;
        let (error_code, error_message) = error_fields(&results);
        DescribeUserScramCredentialsResponseData {
            error_code,
            error_message,
            results: results.unwrap_or_default(),
            ..Default::default()
        }
    }

    async fn credentials(
        &self,
        request: DescribeUserScramCredentialsRequestData,
    ) -> Result<Vec<DescribeUserScramCredentialsResult>, KafkaError> {
        self.check_administrator().await?;
        let mut users = self.service.access.users_for(self.session.caller()).await.map_err(of_store)?;
        users.retain(|known| {
            known.home.tenant() == self.namespace.tenant() && !known.user.credentials.scram.is_empty()
        });
        let mut mentions = BTreeMap::<String, usize>::new();
        for named in request.users.unwrap_or_default() {
            *mentions.entry(named.name.to_string()).or_default() += 1;
        }
        if mentions.is_empty() {
            mentions.extend(users.iter().map(|known| (known.user.name.clone(), 1)));
        }
        let info = |(hash, verifier): (&Hash, &Verifier)| CredentialInfo {
            mechanism: code_of(&MECHANISMS, *hash).unwrap_or_default(),
            iterations: verifier.iterations.cast_signed(),
            ..Default::default()
        };
        let mut results = Vec::new();
        for (name, count) in mentions {
            let infos = match users.binary_search_by(|known| known.user.name.cmp(&name)) {
                _ if count > 1 => {
                    Err(KafkaError::new(Code::DuplicateResource, "a request may name a user only once"))
                }
                Ok(at) => Ok(Vec::from_iter(users[at].user.credentials.scram.iter().map(info))),
                Err(_) => Err(no_credential()),
            };
            let (error_code, error_message) = error_fields(&infos);
            results.push(DescribeUserScramCredentialsResult {
                user: text(name),
                error_code,
                error_message,
                credential_infos: infos.unwrap_or_default(),
                ..Default::default()
            });
        }
        Ok(results)
    }

    pub(crate) async fn alter_credentials(
        &self,
        request: AlterUserScramCredentialsRequestData,
    ) -> AlterUserScramCredentialsResponseData {
        let mut by_user = BTreeMap::<String, Vec<Change>>::new();
        for deletion in request.deletions {
            by_user.entry(deletion.name.to_string()).or_default().push((deletion.mechanism, None));
        }
        for upsertion in request.upsertions {
            by_user
                .entry(upsertion.name.to_string())
                .or_default()
                .push((upsertion.mechanism, Some(upsertion)));
        }
        let mut results = Vec::new();
        for (name, changes) in by_user {
            let altered =
                self.audited("AlterUserScramCredentials", &name, self.alter_user(&name, &changes)).await;
            let (error_code, error_message) = error_fields(&altered);
            results.push(AlterUserScramCredentialsResult {
                user: text(name),
                error_code,
                error_message,
                ..Default::default()
            });
        }
        AlterUserScramCredentialsResponseData { results, ..Default::default() }
    }

    async fn alter_user(&self, name: &str, changes: &[Change]) -> Result<(), KafkaError> {
        self.check_administrator().await?;
        let caller = self.session.caller();
        let verifiers = verifiers(name, changes)?;
        let known = match self.service.access.user_for(caller, name).await {
            Err(StoreError::NotFound(_)) => None,
            known => Some(known.map_err(of_store)?),
        };
        if known.as_ref().is_some_and(|known| known.home.tenant() != self.namespace.tenant()) {
            return Err(KafkaError::new(
                Code::InvalidRequest,
                format!("the user {name:?} belongs to another tenant"),
            ));
        }
        let mut secrets = known.as_ref().map(|known| known.user.credentials.clone()).unwrap_or_default();
        if verifiers.iter().any(|(hash, verifier)| verifier.is_none() && !secrets.scram.contains_key(hash)) {
            return Err(no_credential());
        }
        let apply = |secrets: &mut Secrets| {
            for (hash, verifier) in &verifiers {
                secrets.scram.remove(hash);
                if let Some(verifier) = verifier {
                    secrets.scram.insert(*hash, verifier.clone());
                    secrets.imported = None;
                }
            }
        };
        apply(&mut secrets);
        // As in Kafka, a user ends with its last credential.
        if secrets == Secrets::default() && known.is_some_and(|known| known.user.tags.is_empty()) {
            return Ok(self.service.deletions.delete_user(caller, name).await?);
        }
        let edit = |user: &mut User, _| {
            apply(&mut user.credentials);
            Ok(())
        };
        Ok(self.service.change_user(caller, name, Some(&self.namespace), &edit).await.map(drop)?)
    }
}
