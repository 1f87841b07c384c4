//! Identifies the client of a request, and checks its permissions.
//!
//! Every request carries its credentials: an access key with a signature, or a token. The key is in the broker's file or
//! belongs to a stored user. Any other access key names the namespace, or a stored user whose password is the token.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Once};

use futures::future::select_all;
use magnetar_broker_core::session::{Ended, Renewal, Session};
use magnetar_broker_metadata::access::rules::Operation;
use magnetar_broker_metadata::access::users::KnownUser;
use magnetar_broker_metadata::access::{
    Attempt, Caller, Denied, Login, Object, Otherwise, Permission, Scope, Subscriptions, home_of,
};
use magnetar_broker_topic::ConnectionId;
use magnetar_common::identity::{Credentials, check_role, tokens};
use magnetar_common::net::Link;
use magnetar_common::shutdown::Signal;
use magnetar_common::topic_name::{NamespaceName, TopicName};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::failure::{Kind, Outcome};
use crate::{RocketMqBroker, names};

/// Maximum number of permissions that are remembered for one client.
const GRANTED_MAX: usize = 1_000;
/// Maximum number of identities that have requests, streams or memberships on one connection at a time.
const IDENTITIES_MAX: usize = 64;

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
    /// The secret that the key had before the file was last changed.
    former_secret: Option<String>,
    role: String,
    namespace: NamespaceName,
    /// Given when the key's line is removed or changed, which ends the key's sessions.
    removed: Signal,
}

impl Key {
    fn is_same(&self, other: &Key) -> bool {
        self.secret == other.secret && self.role == other.role && self.namespace == other.namespace
    }
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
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
        let mut current = read().map_err(|reason| KeysError { path: path.clone(), reason })?;
        let mut keys = self.keys.lock();
        for (name, earlier) in keys.iter() {
            match current.get_mut(name) {
                Some(key) if key.is_same(earlier) => *key = Arc::clone(earlier),
                changed => {
                    earlier.removed.trigger();
                    if let Some(key) = changed.and_then(Arc::get_mut) {
                        key.former_secret = Some(earlier.secret.clone());
                    }
                }
            }
        }
        *keys = current;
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
        let key = Key {
            secret: secret.into(),
            former_secret: None,
            role: role.into(),
            namespace,
            removed: Signal::new(),
        };
        if keys.insert(name.to_owned(), Arc::new(key)).is_some() {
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

/// Authenticates the requests of one connection, and lets only those pass that may enter their namespace.
pub(crate) struct Door {
    pub(crate) rocketmq: RocketMqBroker,
    pub(crate) link: Link,
    connection: ConnectionId,
    named: Once,
    /// The identities that are in use, with that of the latest request at the end. Official clients have only one.
    clients: watch::Sender<Vec<Arc<Client>>>,
}

/// An authenticated client.
pub(crate) struct Client {
    pub(crate) rocketmq: RocketMqBroker,
    pub(crate) caller: Caller,
    pub(crate) namespace: NamespaceName,
    pub(crate) peer: String,
    access_key: String,
    proof: Proof,
    pub(crate) session: Session,
    /// The permissions that were granted, each with the count of policy changes at that time.
    granted: Mutex<HashMap<Usage, u64>>,
    /// The answers of [`Self::may_read_all`], each after the count of policy changes at that time.
    reads_all: Mutex<HashMap<TopicName, (u64, bool)>>,
}

enum Proof {
    Signature(Arc<Key>),
    /// The signature of an access key of this stored user, with the key's secret.
    UserSignature(Arc<KnownUser>, String),
    /// A login with this token, or with the link alone if the token is empty.
    Login(String),
}

/// A permission that is checked for many requests.
#[derive(PartialEq, Eq, Hash)]
enum Usage {
    Enter,
    Produce(TopicName),
    Consume { topic: TopicName, group: String },
    Retry { topic: TopicName, group: String },
}

impl Door {
    pub(crate) fn new(rocketmq: RocketMqBroker, link: Link, connection: ConnectionId) -> Door {
        Door { rocketmq, link, connection, named: Once::new(), clients: watch::Sender::default() }
    }

    /// Describes the client's library in the list of connections, if this is its first request.
    pub(crate) fn name_client(&self, describe: impl FnOnce() -> String) {
        self.named.call_once(|| self.rocketmq.service.clients.set_client(self.connection, &describe()));
    }

    pub(crate) fn latest(&self) -> Option<Arc<Client>> {
        self.clients.borrow().last().cloned()
    }

    /// Returns the client of a request. `is_signed` checks the request's signature against a secret.
    pub(crate) async fn admit(
        &self,
        claimed: Claimed<'_>,
        is_signed: impl Fn(&[u8]) -> bool,
    ) -> Outcome<Arc<Client>> {
        let client = self.identify(claimed).await?;
        let is_latest = self.clients.borrow().last().is_some_and(|latest| Arc::ptr_eq(latest, &client));
        if let Some(secret) = client.secret() {
            let has_failed = !is_signed(secret.as_bytes());
            if has_failed || !is_latest {
                let attempt = if !has_failed {
                    Attempt::Right
                } else if client.former_secret().is_some_and(|former| is_signed(former.as_bytes())) {
                    Attempt::Stale
                } else {
                    Attempt::Guess
                };
                let access = &self.rocketmq.service.access;
                Box::pin(access.throttle_login(claimed.access_key, &self.link, attempt)).await?;
            }
            if has_failed {
                return Err(Kind::Unauthenticated
                    .because("authentication failed: the signature does not match the access key"));
            }
        }
        if !self.link.admitted.is_triggered() {
            self.link.admitted.trigger();
        }
        if !is_latest {
            self.switch_to(&client)?;
            self.rocketmq.service.clients.set_session(
                self.connection,
                &client.session,
                Some(&client.namespace),
            );
        }
        client.check_entry().await?;
        Ok(client)
    }

    /// Makes a client the latest. An earlier one stays watched while anything refers to it, so that a connection cannot
    /// keep what it has opened with removed credentials by sending other ones.
    fn switch_to(&self, client: &Arc<Client>) -> Outcome {
        let has_switched = self.clients.send_if_modified(|clients| {
            clients.retain(|earlier| Arc::strong_count(earlier) > 1 && !earlier.has_identity_of(client));
            let has_room = clients.len() < IDENTITIES_MAX;
            if has_room {
                clients.push(Arc::clone(client));
            }
            has_room
        });
        if !has_switched {
            let reason =
                format!("a connection may use at most {IDENTITIES_MAX} access keys or roles at a time");
            return Err(Kind::Full.because(reason));
        }
        Ok(())
    }

    /// Returns the client that a request claims to be from, without a check of its signature.
    pub(crate) async fn identify(&self, Claimed { access_key, token }: Claimed<'_>) -> Outcome<Arc<Client>> {
        let key = self.rocketmq.state.settings.keys.keys.lock().get(access_key).cloned();
        let is_same = |client: &Arc<Client>| {
            client.access_key == access_key
                && match (&client.proof, &key) {
                    (Proof::Signature(known), Some(key)) => Arc::ptr_eq(known, key),
                    (Proof::UserSignature(known, _), None) => !known.changed.is_triggered(),
                    (Proof::Login(known), None) => {
                        known == token && client.session.time_left().is_none_or(|left| !left.is_zero())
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
        let service = &self.rocketmq.service;
        let latest = self.latest();
        let earlier = latest.as_ref().map(|client| &client.session);
        let mut owner = None;
        if key.is_none() && token.is_empty() && service.access.is_on() {
            owner = service.access.owner_of_key(access_key).await?;
        }
        let (session, namespace, proof) = match (key, owner) {
            (Some(key), _) => (
                Session::with_secret(earlier, &service.sessions, &key.role, &self.link, key.removed.clone())?,
                key.namespace.clone(),
                Proof::Signature(key),
            ),
            (None, Some(user)) => {
                let secret = user.user.credentials.access_keys[access_key]
                    .open(&service.config.secret_keys, access_key);
                let secret = secret.map_err(|error| {
                    tracing::error!(user = user.user.name, access_key, %error, "could not check a client's signature");
                    Kind::Unavailable.because("the broker cannot decrypt the secret of the access key")
                })?;
                let session = Session::of_user(earlier, &service.sessions, &user, &self.link)?;
                (session, user.home.clone(), Proof::UserSignature(user, secret))
            }
            (None, None) => {
                let mut named = None;
                if access_key.contains('/') {
                    named = Some(access_key.parse().map_err(|error| Kind::Invalid.because(error))?);
                }
                let credentials = if token.is_empty() {
                    Credentials::None
                } else if tokens::inspect(token).is_none()
                    && service.access.stored_user(access_key).await?.is_some()
                {
                    Credentials::Basic(format!("{access_key}:{token}").into())
                } else {
                    Credentials::of_method("token", token.as_bytes())
                };
                let login = Login { credentials, original: None };
                let session =
                    Session::login_after(earlier, &service.sessions, login, None, &self.link).await?;
                let namespace = named.or_else(|| home_of(session.caller()).cloned());
                (
                    session,
                    namespace.unwrap_or_else(NamespaceName::default_namespace),
                    Proof::Login(token.to_owned()),
                )
            }
        };
        Ok(Client {
            rocketmq: self.rocketmq.clone(),
            caller: session.caller().clone(),
            session,
            namespace,
            peer: self.link.peer.clone(),
            access_key: access_key.to_owned(),
            proof,
            granted: Mutex::default(),
            reads_all: Mutex::default(),
        })
    }

    /// Resolves when the credentials of an identity in use are no longer valid, and the client has not replaced them.
    pub(crate) async fn ended(&self) -> Ended {
        let mut clients = self.clients.subscribe();
        loop {
            let sessions =
                Vec::from_iter(clients.borrow_and_update().iter().map(|client| client.session.clone()));
            let endings = sessions.iter().map(|session| Box::pin(session.ended(Renewal::ByClient)));
            tokio::select! {
                biased;
                _ = clients.changed() => {}
                (ended, ..) = async { select_all(endings).await }, if !sessions.is_empty() => return ended,
            }
        }
    }
}

impl Client {
    /// Returns the secret with which the client must sign each request, if it has one.
    fn secret(&self) -> Option<&str> {
        match &self.proof {
            Proof::Signature(key) => Some(&key.secret),
            Proof::UserSignature(_, secret) => Some(secret),
            Proof::Login(_) => None,
        }
    }

    fn former_secret(&self) -> Option<String> {
        match &self.proof {
            Proof::Signature(key) => key.former_secret.clone(),
            Proof::UserSignature(known, _) => {
                let former = known.former.access_keys.get(&self.access_key)?;
                former.open(&self.rocketmq.service.config.secret_keys, &self.access_key).ok()
            }
            Proof::Login(_) => None,
        }
    }

    /// Returns whether the other client differs at most in its token or secret.
    fn has_identity_of(&self, other: &Client) -> bool {
        self.access_key == other.access_key
            && self.caller == other.caller
            && self.namespace == other.namespace
    }

    pub(crate) fn topic(&self, name: &str) -> Outcome<TopicName> {
        names::topic(&self.namespace, name)
    }

    pub(crate) async fn check(&self, permission: Permission) -> Outcome {
        Ok(self.session.check(&permission).await?)
    }

    pub(crate) async fn check_lookup(&self, topic: &TopicName) -> Outcome {
        let on_topic = Permission::Lookup(Scope::Topic(topic.clone()));
        let Some(group) = names::group_of_retries(topic) else { return self.check(on_topic).await };
        let group = Object::Group(self.namespace.clone(), group.into());
        self.check(group.needs(Operation::Describe, Otherwise::like(on_topic))).await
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

    /// A group's consumers send to its retry topic. Each message then needs [`Self::check_sent`].
    pub(crate) async fn check_producer(&self, topic: &TopicName) -> Outcome {
        match names::group_of_retries(topic) {
            Some(group) => {
                self.check_often(Usage::Retry { topic: topic.clone(), group: group.to_owned() }).await
            }
            None => self.check_often(Usage::Produce(topic.clone())).await,
        }
    }

    pub(crate) async fn check_consumer(&self, topic: &TopicName, group: &str) -> Outcome {
        let group = names::check_group(group)?.to_owned();
        self.check_often(Usage::Consume { topic: topic.clone(), group }).await
    }

    /// Works like [`Self::check_consumer`], but the permission for a group also covers that group's retry topic. The caller
    /// must check each message that the client gets or skips there.
    pub(crate) async fn check_puller(&self, topic: &TopicName, group: &str) -> Outcome {
        if names::group_of_retries(topic) != Some(group) {
            return self.check_consumer(topic, group).await;
        }
        let group = names::check_group(group)?.to_owned();
        self.check_often(Usage::Retry { topic: topic.clone(), group }).await
    }

    /// Checks that the client still has some permission in its namespace.
    pub(crate) async fn check_entry(&self) -> Outcome {
        self.check_often(Usage::Enter).await
    }

    /// Checks that the client may join a group, which needs the permission for the group's retry topic.
    pub(crate) async fn check_member(&self, group: &str) -> Outcome {
        self.check_puller(&names::retries_of(&self.namespace, group)?, group).await
    }

    /// Returns whether the client may read all of a topic. The last answer stands while the grants cannot be read.
    pub(crate) async fn may_read_all(&self, topic: &TopicName) -> bool {
        let service = &self.rocketmq.service;
        let changes = service.policies.changes().count();
        let known = self.reads_all.lock().get(topic).copied();
        if let Some((at, is_allowed)) = known
            && at == changes
        {
            return is_allowed;
        }
        let permission = Permission::Consume(Scope::Topic(topic.clone()), Subscriptions::None);
        let asked =
            Box::pin(service.reads.unless_silent(service.access.allows(&self.caller, &permission))).await;
        let Ok(Ok(is_allowed)) = asked else { return known.is_some_and(|(_, is_allowed)| is_allowed) };
        let mut answers = self.reads_all.lock();
        if answers.len() >= GRANTED_MAX {
            answers.clear();
        }
        answers.insert(topic.clone(), (changes, is_allowed));
        is_allowed
    }

    /// Checks a permission once for each change of policies. It stays granted while the grants cannot be read.
    async fn check_often(&self, usage: Usage) -> Outcome {
        let service = &self.rocketmq.service;
        // The first check also counts the connection for its tenant.
        if !service.access.is_on() && usage != Usage::Enter {
            return Ok(());
        }
        let changes = service.policies.changes().count();
        let known = self.granted.lock().get(&usage).copied();
        if known == Some(changes) {
            return Ok(());
        }
        let permission = match &usage {
            Usage::Enter => Permission::Enter(self.namespace.clone()),
            Usage::Produce(topic) => Permission::Produce(Scope::Topic(topic.clone())),
            Usage::Consume { topic, group } => {
                Permission::Consume(Scope::Topic(topic.clone()), Subscriptions::Named(group.clone()))
            }
            Usage::Retry { topic, group } => Permission::Retry { topic: topic.clone(), group: group.clone() },
        };
        let mut checked = Box::pin(self.session.check(&permission)).await;
        if matches!(checked, Err(Denied::Unknown(_)))
            && let Some(forbidden) = self.session.last_known_refusal(&permission).await
        {
            checked = Err(forbidden);
        }
        let mut granted = self.granted.lock();
        match checked {
            Ok(()) if granted.len() >= GRANTED_MAX => granted.clear(),
            Ok(()) => _ = granted.insert(usage, changes),
            Err(Denied::Unknown(_)) if known.is_some() => {}
            Err(denied) => {
                granted.remove(&usage);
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
