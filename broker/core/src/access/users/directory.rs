//! Indexes this broker's copies of the users, and checks their passwords.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, OnceLock};

use magnetar_common::identity::Rejected;
use magnetar_common::random::SharedRandom;
use magnetar_common::shutdown::Signal;
use magnetar_common::topic_name::NamespaceName;
use parking_lot::RwLock;
use ring::hmac;
use tokio::sync::Semaphore;

use super::record::{PASSWORD_BYTES_MAX, Password, User, short_name};
use crate::access::scram::{DEFAULT_ITERATIONS, Hash, Verifier, new_salt};
use crate::namespace::PolicyChanges;
use crate::records::{RecordType, Update, key_of};

/// One version of a stored user.
pub struct KnownUser {
    pub user: Arc<User>,
    pub home: NamespaceName,
    /// Given when this version is replaced or deleted, which ends its sessions.
    pub changed: Signal,
    /// A fast HMAC of the password after its first check, because HTTP sends the password with every request.
    verified: OnceLock<hmac::Tag>,
}

impl KnownUser {
    fn cache_key(&self) -> hmac::Key {
        hmac::Key::new(hmac::HMAC_SHA256, self.user.name.as_bytes())
    }

    fn is_cached(&self, password: &[u8]) -> bool {
        self.verified.get().is_some_and(|tag| hmac::verify(&self.cache_key(), password, tag.as_ref()).is_ok())
    }

    pub(super) fn key(&self) -> String {
        key_of::<User>(&self.home, &self.user.name)
    }
}

pub(in crate::access) struct Directory {
    index: RwLock<Index>,
    /// The single permit for hashing passwords, so that guessing can use only one core.
    hashing: Arc<Semaphore>,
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

    /// Adds the access keys and the tag of the user that counts to their indexes, or removes them.
    fn link(&mut self, name: &str, is_linked: bool) {
        let Some(known) = self.get(name).cloned() else { return };
        for access_key in known.user.credentials.access_keys.keys() {
            link(&mut self.by_access_key, access_key, name, is_linked);
        }
        if known.user.is_administrator() {
            link(&mut self.administrators, &known.user.role, name, is_linked);
        }
    }

    fn replace(&mut self, home: &NamespaceName, name: &str, user: Option<Arc<User>>) {
        self.link(name, false);
        let mut users = self.by_name.remove(name).unwrap_or_default();
        let earlier = users.first().cloned();
        users.retain(|known| known.home != *home);
        if let Some(user) = user {
            users.push(Arc::new(KnownUser {
                user,
                home: home.clone(),
                changed: Signal::new(),
                verified: OnceLock::new(),
            }));
        }
        users.sort_by_key(|known| (known.user.created_ms, known.home.clone()));
        if let Some(earlier) = earlier
            && !users.first().is_some_and(|first| Arc::ptr_eq(first, &earlier))
        {
            earlier.changed.give();
            // A user that an older one hides may count again later, and then needs a signal that was not given.
            if let Some(hidden) = users.iter_mut().find(|known| Arc::ptr_eq(known, &earlier)) {
                let user = Arc::clone(&earlier.user);
                *hidden = Arc::new(KnownUser {
                    user,
                    home: earlier.home.clone(),
                    changed: Signal::new(),
                    verified: OnceLock::new(),
                });
            }
        }
        if !users.is_empty() {
            self.by_name.insert(name.to_owned(), users);
        }
        self.link(name, true);
    }
}

impl Default for Directory {
    fn default() -> Self {
        Directory {
            index: RwLock::default(),
            hashing: Arc::new(Semaphore::new(1)),
            decoy_key: OnceLock::new(),
        }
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

    /// Returns whether a user has this name, and the role that the tenant knows by it.
    pub(in crate::access) fn is_name_in_tenant(&self, tenant: &str, name: &str) -> bool {
        self.index.read().get(name).is_some_and(|known| short_name(&known.user.role, tenant) == Some(name))
    }

    /// Returns whether another namespace than `home` has a user of this name.
    pub(super) fn has_namesake(&self, name: &str, home: &NamespaceName) -> bool {
        self.index.read().by_name.get(name).is_some_and(|users| users.iter().any(|known| known.home != *home))
    }

    /// Returns whether the user has a verifier of this password for each hash.
    pub(super) async fn is_unchanged(&self, known: &KnownUser, password: &str) -> Result<bool, Rejected> {
        let user = Arc::clone(&known.user);
        let password = password.to_owned();
        let is_unchanged = move |hash| {
            let verifier = user.credentials.scram.get(&hash);
            verifier.is_some_and(|verifier| verifier.matches(hash, password.as_bytes()))
        };
        self.hash(move || Hash::ALL.into_iter().all(is_unchanged)).await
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
        if password.len() > PASSWORD_BYTES_MAX {
            return Ok(false);
        }
        if known.is_cached(password) {
            return Ok(true);
        }
        let known = Arc::clone(known);
        let password = password.to_vec();
        let check = move || {
            // A user often opens many connections at once, and another one may have filled the cache meanwhile.
            let is_right = known.is_cached(&password) || known.user.credentials.matches(&password);
            if is_right {
                known.verified.get_or_init(|| hmac::sign(&known.cache_key(), &password));
            }
            is_right
        };
        self.hash(check).await
    }

    /// Spends the time that the check of a wrong password takes.
    pub(in crate::access) async fn derive_verifiers_in_vain(&self, password: &[u8]) -> Result<(), Rejected> {
        self.derive(password, Hash::ALL.map(|_| Vec::new())).await.map(drop)
    }

    pub(super) async fn derive(&self, password: &[u8], salts: [Vec<u8>; 2]) -> Result<Password, Rejected> {
        let password = password.to_vec();
        let derive = move || {
            let verifier = |(hash, salt): (Hash, Vec<u8>)| {
                (hash, Verifier::derive(hash, &password, &salt, DEFAULT_ITERATIONS))
            };
            Password(Hash::ALL.into_iter().zip(salts).map(verifier).collect())
        };
        self.hash(derive).await
    }

    /// Runs `work` on a blocking thread. It keeps the permit until it ends, even if the caller is cancelled.
    async fn hash<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Rejected> {
        let permit = Arc::clone(&self.hashing).acquire_owned().await;
        let done = magnetar_common::runtime::spawn_blocking(move || {
            let _permit = permit;
            work()
        });
        done.await.map_err(|_| Rejected::Unavailable("the check was interrupted"))
    }
}
