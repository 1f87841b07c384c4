//! Indexes this broker's copies of the users, and checks their passwords.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, OnceLock};

use magnetar_common::identity::{RecentFailures, Rejected};
use magnetar_common::random::SharedRandom;
use magnetar_common::shutdown::Signal;
use magnetar_common::topic_name::NamespaceName;
use parking_lot::RwLock;
use ring::hmac;

use super::hashing::{Hashing, Turn};
use super::record::{PASSWORD_BYTES_MAX, Password, Secrets, User, is_tenant_role, tenant_role};
use crate::access::scram::{DEFAULT_ITERATIONS, Hash, Verifier, new_salt};
use crate::namespace::PolicyChanges;
use crate::records::{RecordType, Update, key_of};

/// One version of a stored user.
pub struct KnownUser {
    pub user: Arc<User>,
    pub home: NamespaceName,
    /// Given when this version is replaced or deleted, which ends its sessions.
    pub changed: Signal,
    /// The secrets that this broker has last seen replaced. A client that still uses one is not guessing.
    pub former: Secrets,
    /// A fast HMAC of the password after its first check, because HTTP sends the password with every request.
    verified: OnceLock<hmac::Tag>,
}

impl KnownUser {
    fn new(user: Arc<User>, home: &NamespaceName, earlier: Option<&KnownUser>) -> Arc<KnownUser> {
        let mut former = Secrets::default();
        if let Some(earlier) = earlier {
            let before = &earlier.user.credentials;
            former = earlier.former.clone();
            if before.scram != user.credentials.scram {
                former.scram.clone_from(&before.scram);
            }
            if before.access_keys != user.credentials.access_keys {
                former.access_keys.clone_from(&before.access_keys);
            }
        }
        Arc::new(KnownUser {
            user,
            home: home.clone(),
            changed: Signal::new(),
            former,
            verified: OnceLock::new(),
        })
    }

    fn turn(&self) -> Turn<'_> {
        Turn { tenant: self.home.tenant(), user: &self.user.name }
    }

    /// Returns the identity of a login with this password, which changes with the user's verifiers.
    fn attempt<'a>(&'a self, password: &'a [u8]) -> impl std::hash::Hash {
        (&self.user.name, &self.user.credentials.scram, &self.user.credentials.imported, password)
    }

    fn cache_key(&self) -> hmac::Key {
        hmac::Key::new(hmac::HMAC_SHA256, self.user.name.as_bytes())
    }

    fn is_cached(&self, password: &[u8]) -> bool {
        self.verified.get().is_some_and(|tag| hmac::verify(&self.cache_key(), password, tag.as_ref()).is_ok())
    }

    pub fn key(&self) -> String {
        key_of::<User>(&self.home, &self.user.name)
    }
}

#[derive(Default)]
pub(in crate::access) struct Directory {
    index: RwLock<Index>,
    hashing: Hashing,
    /// The logins that have been hashed in vain.
    failures: Arc<RecentFailures>,
    decoy_key: OnceLock<Vec<u8>>,
}

#[derive(Default)]
struct Index {
    /// The users of each name, oldest first. There are several only after a race or a restore, and the first one counts.
    by_name: BTreeMap<String, Vec<Arc<KnownUser>>>,
    /// The names of the users that count and have an access key. The first one has it.
    by_access_key: HashMap<String, Vec<String>>,
    /// The names of the users that count and are administrators, by their roles.
    administrators: HashMap<String, Vec<String>>,
    /// Number of users that count, for each role that belongs to a tenant. No number is zero.
    tenant_roles: HashMap<String, usize>,
}

fn link(names_by_key: &mut HashMap<String, Vec<String>>, key: &str, name: &str, is_linked: bool) {
    let mut names = names_by_key.remove(key).unwrap_or_default();
    names.retain(|other| other != name);
    if is_linked {
        names.push(name.to_owned());
    }
    if !names.is_empty() {
        names_by_key.insert(key.to_owned(), names);
    }
}

impl Index {
    fn get(&self, name: &str) -> Option<&Arc<KnownUser>> {
        self.by_name.get(name)?.first()
    }

    /// Adds the access keys, the tag and the role of the user that counts to their indexes, or removes them.
    fn link(&mut self, name: &str, is_linked: bool) {
        let Some(known) = self.get(name).cloned() else { return };
        for access_key in known.user.credentials.access_keys.keys() {
            link(&mut self.by_access_key, access_key, name, is_linked);
        }
        if known.user.is_administrator() {
            link(&mut self.administrators, &known.user.role, name, is_linked);
        }
        if is_tenant_role(&known.user.role) {
            let before = self.tenant_roles.remove(&known.user.role).unwrap_or(0);
            let count = if is_linked { before + 1 } else { before - 1 };
            if count > 0 {
                self.tenant_roles.insert(known.user.role.clone(), count);
            }
        }
    }

    fn replace(&mut self, home: &NamespaceName, name: &str, user: Option<Arc<User>>) {
        self.link(name, false);
        let mut users = self.by_name.remove(name).unwrap_or_default();
        let earlier = users.first().cloned();
        users.retain(|known| known.home != *home);
        if let Some(user) = user {
            users.push(KnownUser::new(
                user,
                home,
                earlier.as_deref().filter(|earlier| earlier.home == *home),
            ));
        }
        users.sort_by_key(|known| (known.user.created_ms, known.home.clone()));
        if let Some(earlier) = earlier
            && !users.first().is_some_and(|first| Arc::ptr_eq(first, &earlier))
        {
            earlier.changed.trigger();
            // A user that an older one hides may count again later, and then needs a signal that was not given.
            if let Some(hidden) = users.iter_mut().find(|known| Arc::ptr_eq(known, &earlier)) {
                *hidden = KnownUser::new(Arc::clone(&earlier.user), &earlier.home, None);
            }
        }
        if !users.is_empty() {
            self.by_name.insert(name.to_owned(), users);
        }
        self.link(name, true);
    }
}

impl Directory {
    pub(in crate::access) fn record_type(self: &Arc<Self>, changes: &PolicyChanges) -> RecordType {
        let directory = Arc::clone(self);
        let changes = changes.clone();
        RecordType::observed(move |update: Update<'_, User>| {
            if let Some(user) = &update.after {
                user.check()?;
                update.check_key(&key_of::<User>(update.namespace, &user.name))?;
            }
            let Some(user) = update.after.as_ref().or(update.before.as_ref()) else { return Ok(()) };
            directory.index.write().replace(update.namespace, &user.name, update.after.clone());
            // Other clients may have the same role.
            if update.before.iter().any(|user| user.is_administrator()) {
                changes.note();
            }
            Ok(())
        })
    }

    pub(in crate::access) fn is_empty(&self) -> bool {
        self.index.read().by_name.is_empty()
    }

    pub(in crate::access) fn get(&self, name: &str) -> Option<Arc<KnownUser>> {
        self.index.read().get(name).cloned()
    }

    /// Returns the users that count, ordered by their names.
    pub(super) fn all(&self) -> Vec<Arc<KnownUser>> {
        self.index.read().by_name.values().filter_map(|users| users.first()).cloned().collect()
    }

    pub(in crate::access) fn owner_of_key(&self, access_key: &str) -> Option<Arc<KnownUser>> {
        let index = self.index.read();
        index.get(index.by_access_key.get(access_key)?.first()?).cloned()
    }

    /// Returns whether a user of the tenant has this role and is tagged as an administrator.
    pub(in crate::access) fn is_administrator(&self, tenant: &str, role: &str) -> bool {
        let index = self.index.read();
        let Some(names) = index.administrators.get(role) else { return false };
        names.iter().filter_map(|name| index.get(name)).any(|known| known.home.tenant() == tenant)
    }

    /// Returns whether a user has the role that the tenant knows by this name.
    pub(in crate::access) fn is_name_in_tenant(&self, tenant: &str, name: &str) -> bool {
        let index = self.index.read();
        !index.tenant_roles.is_empty() && index.tenant_roles.contains_key(&tenant_role(tenant, name))
    }

    /// Returns the time at which the oldest user with this role was created, in ms since 1970.
    pub(in crate::access) fn first_creation_with_role(&self, role: &str) -> Option<u64> {
        let index = self.index.read();
        let users = index.by_name.values().flatten().map(|known| &known.user);
        users.filter(|user| user.role == role).map(|user| user.created_ms).min()
    }

    /// Returns whether another namespace than `home` has a user of this name.
    pub(super) fn has_namesake(&self, name: &str, home: &NamespaceName) -> bool {
        self.index.read().by_name.get(name).is_some_and(|users| users.iter().any(|known| known.home != *home))
    }

    /// Returns the key from which the salts of unknown users are derived.
    pub(in crate::access) fn decoy_key(&self, random: &SharedRandom) -> &[u8] {
        self.decoy_key.get_or_init(|| new_salt(random))
    }

    pub(in crate::access) async fn has_password(
        &self,
        known: &Arc<KnownUser>,
        password: &[u8],
    ) -> Result<bool, Rejected> {
        let cached = || {
            if known.is_cached(password) {
                return Some(true);
            }
            self.failures.contains(known.attempt(password)).then_some(false)
        };
        if password.len() > PASSWORD_BYTES_MAX {
            return Ok(false);
        }
        if let Some(is_right) = cached() {
            return Ok(is_right);
        }
        let check = {
            let known = Arc::clone(known);
            let password = password.to_vec();
            let failures = Arc::clone(&self.failures);
            move || {
                let is_right = known.user.credentials.matches(&password);
                if is_right {
                    known.verified.get_or_init(|| hmac::sign(&known.cache_key(), &password));
                } else {
                    failures.insert(known.attempt(&password));
                }
                is_right
            }
        };
        self.hashing.run(known.turn(), cached, check).await
    }

    /// Spends the time that the check of a wrong password takes, which is none if it is repeated.
    pub(in crate::access) async fn derive_verifiers_in_vain(
        &self,
        name: &str,
        password: &[u8],
    ) -> Result<(), Rejected> {
        let attempt = (name, password);
        let owned = password.to_vec();
        let derive =
            move || drop(Hash::ALL.map(|hash| Verifier::derive(hash, &owned, &[], DEFAULT_ITERATIONS)));
        let cached = || self.failures.contains(attempt).then_some(());
        self.hashing.run(Turn { tenant: "", user: name }, cached, derive).await?;
        self.failures.insert(attempt);
        Ok(())
    }

    /// Derives the verifiers of a password. Those of an existing user keep their salts, so that a SCRAM login with the
    /// former password can be recognised, and the same password changes nothing.
    pub(super) async fn derive(
        &self,
        known: Option<&KnownUser>,
        password: &[u8],
        random: &SharedRandom,
    ) -> Result<Password, Rejected> {
        let parameters =
            Hash::ALL.map(|hash| match known.and_then(|known| known.user.credentials.scram.get(&hash)) {
                Some(verifier) => (hash, verifier.salt(), verifier.iterations),
                None => (hash, new_salt(random), DEFAULT_ITERATIONS),
            });
        let password = password.to_vec();
        let derive = move || {
            let verifiers = parameters
                .map(|(hash, salt, iterations)| (hash, Verifier::derive(hash, &password, &salt, iterations)));
            Password(verifiers.into())
        };
        // No tenant has this name, so the logins of unknown users do not delay the creation of users.
        let turn = known.map_or(Turn { tenant: "/", user: "/" }, KnownUser::turn);
        self.hashing.run(turn, || None, derive).await
    }
}
