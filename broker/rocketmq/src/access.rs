//! Identifies the client of a request, and checks its permissions.
//!
//! Every request carries its credentials: an access key with a signature, or a token. An access key that is not in the
//! broker's file only names the namespace.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use magnetar_broker_core::access::{Caller, Denied, Login, Permission, Scope, Subscriptions};
use magnetar_broker_core::session::{Ended, Renewal, Session};
use magnetar_common::identity::{Credentials, check_role};
use magnetar_common::net::Link;
use magnetar_common::topic_name::{NamespaceName, TopicName};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::failure::{Kind, Outcome};
use crate::{Rocket, names};

/// Maximum number of permissions that are remembered for one client.
const GRANTED_MAX: usize = 10_000;

/// The file of access keys. Each line is `KEY SECRET ROLE [TENANT/NAMESPACE]`.
#[derive(Clone, Default)]
pub struct AccessKeys {
    path: Option<PathBuf>,
    keys: Arc<Mutex<BTreeMap<String, Arc<Key>>>>,
}

impl fmt::Debug for AccessKeys {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_tuple("AccessKeys").field(&self.path).finish()
    }
}

struct Key {
    secret: String,
    role: String,
    namespace: NamespaceName,
}

#[derive(Debug, thiserror::Error)]
#[error("cannot use the access keys in {}: {reason}", path.display())]
pub struct KeysError {
    path: PathBuf,
    reason: String,
}

impl AccessKeys {
    /// Reads the file. Blocks on file IO.
    pub fn load(path: &Path) -> Result<AccessKeys, KeysError> {
        let keys = AccessKeys { path: Some(path.to_owned()), keys: Arc::default() };
        keys.reload().map(|()| keys)
    }

    pub(crate) fn has_file(&self) -> bool {
        self.path.is_some()
    }

    /// Reads the file again. After an error the earlier keys stay in force.
    pub(crate) fn reload(&self) -> Result<(), KeysError> {
        let Some(path) = &self.path else { return Ok(()) };
        let read = || {
            let bytes = std::fs::read(path).map_err(|error| error.to_string())?;
            parse_keys(&magnetar_common::text::decode(&bytes).ok_or("the file is neither UTF-8 nor UTF-16")?)
        };
        *self.keys.lock() = read().map_err(|reason| KeysError { path: path.clone(), reason })?;
        Ok(())
    }
}

/// An error never quotes its line, which holds a secret.
fn parse_keys(text: &str) -> Result<BTreeMap<String, Arc<Key>>, String> {
    let mut keys = BTreeMap::new();
    for (line, number) in
        text.lines().map(str::trim).zip(1..).filter(|(line, _)| !line.is_empty() && !line.starts_with('#'))
    {
        let parsed = match Vec::from_iter(line.split_whitespace())[..] {
            [name, secret, role] => Some((name, secret, role, NamespaceName::default_namespace())),
            [name, secret, role, namespace] => {
                namespace.parse().ok().map(|namespace| (name, secret, role, namespace))
            }
            _ => None,
        };
        let (name, secret, role, namespace) = parsed
            .filter(|(_, _, role, _)| check_role(role).is_ok())
            .ok_or(format!("line {number} is not KEY SECRET ROLE [TENANT/NAMESPACE]"))?;
        if keys
            .insert(name.to_owned(), Arc::new(Key { secret: secret.into(), role: role.into(), namespace }))
            .is_some()
        {
            return Err(format!("line {number} repeats an earlier key"));
        }
    }
    Ok(keys)
}

/// The credentials in a request.
#[derive(Clone, Copy, Default)]
pub(crate) struct Claimed<'a> {
    pub(crate) access_key: &'a str,
    pub(crate) token: &'a str,
}

/// Authenticates the requests of one connection. It remembers the latest client, because a connection has only one.
pub(crate) struct Door {
    pub(crate) rocket: Rocket,
    pub(crate) link: Link,
    latest: watch::Sender<Option<Arc<Client>>>,
}

/// An authenticated client.
pub(crate) struct Client {
    pub(crate) rocket: Rocket,
    pub(crate) caller: Caller,
    pub(crate) namespace: NamespaceName,
    pub(crate) peer: String,
    access_key: String,
    proof: Proof,
    /// The permissions that were granted, each with the count of policy changes at that time.
    granted: Mutex<HashMap<(TopicName, Option<String>), u64>>,
}

enum Proof {
    Signature(Arc<Key>),
    /// A login with this token, or with the link alone if the token is empty.
    Login(String, Session),
}

impl Door {
    pub(crate) fn new(rocket: Rocket, link: Link) -> Door {
        Door { rocket, link, latest: watch::Sender::default() }
    }

    pub(crate) fn latest(&self) -> Option<Arc<Client>> {
        self.latest.borrow().clone()
    }

    /// Returns the client of a request. `is_signed` checks the request's signature against a secret.
    pub(crate) async fn admit(
        &self,
        claimed: Claimed<'_>,
        is_signed: impl FnOnce(&[u8]) -> bool,
    ) -> Outcome<Arc<Client>> {
        let client = self.identify(claimed).await?;
        if matches!(&client.proof, Proof::Signature(key) if !is_signed(key.secret.as_bytes())) {
            return Err(Kind::Unauthenticated
                .because("authentication failed: the signature does not match the access key"));
        }
        if !self.link.admitted.is_given() {
            self.link.admitted.give();
        }
        self.latest.send_if_modified(|latest| {
            latest.replace(Arc::clone(&client)).is_none_or(|before| !Arc::ptr_eq(&before, &client))
        });
        Ok(client)
    }

    /// Returns the client that a request claims to be from, without a check of its signature.
    pub(crate) async fn identify(&self, Claimed { access_key, token }: Claimed<'_>) -> Outcome<Arc<Client>> {
        let key = self.rocket.state.settings.keys.keys.lock().get(access_key).cloned();
        let is_same = |client: &Arc<Client>| {
            client.access_key == access_key
                && match (&client.proof, &key) {
                    (Proof::Signature(known), Some(key)) => Arc::ptr_eq(known, key),
                    (Proof::Login(known, session), None) => {
                        known == token && session.time_left().is_none_or(|left| !left.is_zero())
                    }
                    _ => false,
                }
        };
        match self.latest().filter(is_same) {
            Some(client) => Ok(client),
            None => Box::pin(self.log_in(Claimed { access_key, token }, key)).await.map(Arc::new),
        }
    }

    async fn log_in(
        &self,
        Claimed { access_key, token }: Claimed<'_>,
        key: Option<Arc<Key>>,
    ) -> Outcome<Client> {
        let service = &self.rocket.service;
        let (caller, namespace, proof) = match key {
            Some(key) => (
                service.access.caller_with_role(&key.role, &self.link)?,
                key.namespace.clone(),
                Proof::Signature(key),
            ),
            None => {
                let namespace = if access_key.contains('/') {
                    access_key.parse().map_err(|error| Kind::Invalid.because(error))?
                } else {
                    NamespaceName::default_namespace()
                };
                let credentials = if token.is_empty() {
                    Credentials::None
                } else {
                    Credentials::of_method("token", token.as_bytes())
                };
                let session =
                    Session::login(service, Login { credentials, original: None }, &self.link).await?;
                (session.caller().clone(), namespace, Proof::Login(token.to_owned(), session))
            }
        };
        Ok(Client {
            rocket: self.rocket.clone(),
            caller,
            namespace,
            peer: self.link.peer.clone(),
            access_key: access_key.to_owned(),
            proof,
            granted: Mutex::default(),
        })
    }

    /// Resolves when the credentials of the latest login are no longer valid, and the client has not replaced them.
    pub(crate) async fn ended(&self) -> Ended {
        let mut latest = self.latest.subscribe();
        loop {
            let client = latest.borrow_and_update().clone();
            let session = client.as_ref().and_then(|client| {
                if let Proof::Login(_, session) = &client.proof { Some(session) } else { None }
            });
            tokio::select! {
                biased;
                _ = latest.changed() => {}
                Some(ended) = futures::future::OptionFuture::from(session.map(|session| session.ended(Renewal::ByClient))) => return ended,
            }
        }
    }
}

impl Client {
    pub(crate) fn topic(&self, name: &str) -> Outcome<TopicName> {
        names::topic(&self.namespace, name)
    }

    pub(crate) async fn check(&self, permission: Permission) -> Outcome {
        Ok(self.rocket.service.access.check(&self.caller, &permission).await?)
    }

    pub(crate) async fn check_lookup(&self, topic: &TopicName) -> Outcome {
        self.check(Permission::Lookup(Scope::Topic(topic.clone()))).await
    }

    pub(crate) async fn check_reader(&self, topic: &TopicName) -> Outcome {
        self.check(Permission::Consume(Scope::Topic(topic.clone()), Subscriptions::None)).await
    }

    /// Checks that the client may produce or consume in the whole namespace.
    pub(crate) async fn check_namespace(&self) -> Outcome {
        self.check(Permission::Lookup(Scope::Namespace(self.namespace.clone()))).await
    }

    pub(crate) async fn check_administrator(&self) -> Outcome {
        self.check(Permission::Administer(self.namespace.tenant().to_owned())).await
    }

    /// A group's consumers send to its retry topic, and need no other permission for that.
    pub(crate) async fn check_producer(&self, topic: &TopicName) -> Outcome {
        self.check_often(topic, names::group_of_retries(topic)).await
    }

    pub(crate) async fn check_consumer(&self, topic: &TopicName, group: &str) -> Outcome {
        self.check_often(topic, Some(names::check_group(group)?)).await
    }

    /// Checks that the client may join a group, which needs the permission for the group's retry topic.
    pub(crate) async fn check_member(&self, group: &str) -> Outcome {
        self.check_consumer(&names::retries_of(&self.namespace, group)?, group).await
    }

    /// Checks the permission to consume in a group, or else to produce. It stays granted while the grants cannot be read.
    async fn check_often(&self, topic: &TopicName, group: Option<&str>) -> Outcome {
        let service = &self.rocket.service;
        if !service.access.is_on() {
            return Ok(());
        }
        let (key, changes) = ((topic.clone(), group.map(str::to_owned)), service.policies.changes().count());
        let known = self.granted.lock().get(&key).copied();
        if known == Some(changes) {
            return Ok(());
        }
        let scope = Scope::Topic(topic.clone());
        let permission = match group {
            Some(group) => Permission::Consume(scope, Subscriptions::Named(group.to_owned())),
            None => Permission::Produce(scope),
        };
        let checked = Box::pin(service.access.check(&self.caller, &permission)).await;
        let mut granted = self.granted.lock();
        match checked {
            Ok(()) if granted.len() >= GRANTED_MAX => granted.clear(),
            Ok(()) => _ = granted.insert(key, changes),
            Err(Denied::Unknown(_)) if known.is_some() => {}
            Err(denied) => {
                granted.remove(&key);
                return Err(denied.into());
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrong_line_of_the_key_file_is_named_but_not_quoted() {
        let keys = parse_keys("# keys\r\n\r\nada  secret12\twriter shop/eu\r\nbob s2 reader").unwrap();
        assert_eq!(
            (&*keys["ada"].secret, keys["ada"].namespace.as_str(), keys["bob"].namespace.as_str()),
            ("secret12", "shop/eu", "public/default")
        );
        for text in ["\nada secret12", "\nada secret12 role shop", "ada a b\nada secret12 c"] {
            let reason = parse_keys(text).err().unwrap();
            assert!(reason.starts_with("line 2 ") && !reason.contains("secret12"), "{reason}");
        }
    }
}
