//! Enforces the storage quotas of tenants and namespaces in this broker's topics.
//!
//! Each quota has an allowance on each broker: the bytes that its topics may still write. The broker reports the sizes of
//! its topics to the leader, which answers with new allowances. This module must never know how that is done.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use magnetar_common::layout::STORED_SCHEMES;
use magnetar_common::topic_name::{SYSTEM_TENANT, TopicName};
use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};

use crate::actor::Topic;
use crate::error::TopicError;
use crate::guards;
use crate::handle::Handle;
use crate::mailbox::Message;
use crate::operation::{Operation, Subject};
use crate::request::Name;

/// Before the leader has measured the usage under a new quota, a broker may write the quota divided by this number.
const FIRST_ALLOWANCE_DIVISOR: u64 = 16;
const UNLIMITED: u64 = u64::MAX;

/// The property of a producer that writes dead letters. It may exceed a quota by a reserve, because a message frees no space
/// until its dead letter is stored.
pub const DEAD_LETTERS_PROPERTY: &str = "magnetar.dead-letters";

/// The quotas of a cluster, in bytes on the bookies. An account is a tenant, or a namespace as `tenant/namespace`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StorageLimits {
    /// The cluster's quota for each tenant. A tenant has the lower of this one and its own.
    pub per_tenant: Option<u64>,
    pub by_account: BTreeMap<String, u64>,
    /// The default share of the disks, for each tenant that is close to it. A quota that an operator has set replaces it.
    pub disk_shares: BTreeMap<String, u64>,
}

impl StorageLimits {
    pub fn is_empty(&self) -> bool {
        self.per_tenant.is_none() && self.named_accounts().next().is_none()
    }

    /// Returns the accounts that have a quota or a share of their own.
    pub fn named_accounts(&self) -> impl Iterator<Item = &String> {
        self.by_account.keys().chain(self.disk_shares.keys())
    }

    /// Returns the quota of an account. The system's tenant has none, because consumers need its topics.
    pub fn of(&self, account: &str) -> Option<u64> {
        if account.split('/').next() == Some(SYSTEM_TENANT) {
            return None;
        }
        let of_cluster = self.per_tenant.filter(|_| !account.contains('/'));
        let chosen = self.by_account.get(account).copied().into_iter().chain(of_cluster).min();
        chosen.or_else(|| self.disk_shares.get(account).copied())
    }
}

/// The usage under one quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct StorageUsage {
    pub quota_bytes: u64,
    /// The bytes on the bookies, or `None` if they have not been measured lately.
    pub used_bytes: Option<u64>,
    /// The part of the used bytes that retention policies keep whether or not it is consumed.
    pub retained_bytes: u64,
}

impl StorageUsage {
    /// Returns whether the quota is reached, and retention policies keep most of the bytes.
    pub fn is_filled_by_retention(&self) -> bool {
        self.used_bytes.is_some_and(|used| used >= self.quota_bytes && self.retained_bytes > used / 2)
    }
}

/// The bytes that this broker's topics may write under one quota.
struct Allowance {
    account: String,
    /// The bytes that were written while the account had a quota. Writing stops when they reach `limit`.
    spent: AtomicU64,
    limit: AtomicU64,
    /// The bytes that dead letters may write beyond `limit`.
    reserve: AtomicU64,
    quota: AtomicU64,
    /// The value of `spent` at which the broker asks for more.
    refill_at: AtomicU64,
    usage: Mutex<Option<StorageUsage>>,
}

impl Allowance {
    fn is_limited(&self) -> bool {
        self.limit.load(Ordering::Relaxed) != UNLIMITED
    }

    fn is_spent(&self, has_reserve: bool) -> bool {
        let reserve = if has_reserve { self.reserve.load(Ordering::Relaxed) } else { 0 };
        self.spent.load(Ordering::Relaxed) >= self.limit.load(Ordering::Relaxed).saturating_add(reserve)
    }

    /// Allows `bytes` more than had been spent at some time.
    fn allow(&self, spent: u64, bytes: u64) {
        self.limit.store(spent.saturating_add(bytes).min(UNLIMITED - 1), Ordering::Relaxed);
        self.refill_at.store(spent.saturating_add(bytes.div_ceil(2)), Ordering::Relaxed);
    }

    fn set_quota(&self, quota: Option<u64>, is_starting: bool) {
        let mut usage = self.usage.lock();
        self.quota.store(quota.unwrap_or(UNLIMITED), Ordering::Relaxed);
        match (quota, &mut *usage) {
            (None, _) => {
                *usage = None;
                self.limit.store(UNLIMITED, Ordering::Relaxed);
            }
            (Some(quota_bytes), Some(known)) => known.quota_bytes = quota_bytes,
            (Some(quota_bytes), None) => {
                *usage = Some(StorageUsage { quota_bytes, used_bytes: None, retained_bytes: 0 });
                let bytes = if is_starting { 0 } else { quota_bytes / FIRST_ALLOWANCE_DIVISOR };
                self.allow(self.spent.load(Ordering::Relaxed), bytes);
            }
        }
    }

    fn error(&self) -> TopicError {
        let kind = if self.account.contains('/') { "namespace" } else { "tenant" };
        let account = &self.account;
        let message = match *self.usage.lock() {
            Some(usage @ StorageUsage { quota_bytes, used_bytes: Some(used), retained_bytes })
                if usage.is_filled_by_retention() =>
            {
                format!(
                    "{kind} {account} has reached its storage quota: it stores {used} of {quota_bytes} bytes, and its own \
                 retention keeps {retained_bytes} of them even after they are read; lower the retention of its namespaces \
                 or topics, delete messages, or raise the quota"
                )
            }
            Some(StorageUsage { quota_bytes, used_bytes: Some(used), .. }) if used >= quota_bytes => format!(
                "{kind} {account} has reached its storage quota: it stores {used} of {quota_bytes} bytes; consume or \
                 delete messages, or raise the quota"
            ),
            _ => format!(
                "{kind} {account} has used this broker's share of its storage quota; retry when the leader has granted more"
            ),
        };
        TopicError::BacklogFull { message, hold: true }
    }
}

/// The bytes that one topic has on the bookies.
struct Size {
    topic: Name,
    bytes: AtomicU64,
    /// Whether the size is in [`State::changed`].
    is_changed: AtomicBool,
    /// Whether the topic has written since it was last asked to end its ledger.
    has_written: AtomicBool,
    allowances: [Arc<Allowance>; 2],
}

impl Size {
    fn is_limited(&self) -> bool {
        self.allowances.iter().any(|allowance| allowance.is_limited())
    }
}

#[derive(Default)]
struct State {
    allowances: BTreeMap<String, Arc<Allowance>>,
    loaded: BTreeMap<Name, Arc<Size>>,
    /// The sizes under a quota that have changed since the last report.
    changed: Vec<Arc<Size>>,
    /// The number of allowances at which the unused ones are dropped.
    tidy_at: usize,
}

/// The state of an allowance when a report is made.
#[derive(Clone, Copy, Debug)]
pub struct Balance {
    spent: u64,
    pub unused: u64,
}

/// The leader's answer to a broker about one account.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    pub used_bytes: u64,
    /// The part of the used bytes that retention policies keep. A leader of an earlier release does not send it.
    #[serde(default)]
    pub retained_bytes: u64,
    /// The bytes that the broker may write after its report, and the bytes that dead letters may add.
    pub allowed_bytes: u64,
    pub reserve_bytes: u64,
}

/// The storage quotas of one broker.
#[derive(Default)]
pub struct StorageQuotas {
    limits: watch::Sender<StorageLimits>,
    state: Mutex<State>,
    /// Notified when the broker should report without waiting for its interval.
    pub is_report_due: Notify,
}

impl StorageQuotas {
    pub fn limits(&self) -> watch::Receiver<StorageLimits> {
        self.limits.subscribe()
    }

    /// Changes the quotas. A broker that `is_starting` writes nothing under them until the leader has answered.
    pub fn change_limits(&self, is_starting: bool, change: impl FnOnce(&mut StorageLimits)) {
        let mut state = self.state.lock();
        let mut limits = self.limits.borrow().clone();
        change(&mut limits);
        if limits == *self.limits.borrow() {
            return;
        }
        for account in limits.named_accounts() {
            state.allowances.entry(account.clone()).or_insert_with(|| new_allowance(account));
        }
        for allowance in state.allowances.values() {
            allowance.set_quota(limits.of(&allowance.account), is_starting);
        }
        self.limits.send_replace(limits);
        drop(state);
        self.report_all();
    }

    /// Makes the next report include every loaded topic under a quota.
    pub fn report_all(&self) {
        let State { loaded, changed, .. } = &mut *self.state.lock();
        for size in loaded.values().filter(|size| size.is_limited()) {
            if !size.is_changed.swap(true, Ordering::SeqCst) {
                changed.push(Arc::clone(size));
            }
        }
        self.is_report_due.notify_one();
    }

    /// Returns the balance of each quota, and adds the topics whose sizes have changed to `sizes`.
    pub fn take_report(&self, sizes: &mut BTreeMap<String, u64>) -> BTreeMap<String, Balance> {
        let mut state = self.state.lock();
        // The balances are read first, so that no byte is missing from both them and the sizes.
        let mut balances = BTreeMap::new();
        for (account, allowance) in state.allowances.iter().filter(|(_, allowance)| allowance.is_limited()) {
            let spent = allowance.spent.load(Ordering::SeqCst);
            let unused = allowance.limit.load(Ordering::Relaxed).saturating_sub(spent);
            balances.insert(account.clone(), Balance { spent, unused });
        }
        for size in std::mem::take(&mut state.changed) {
            size.is_changed.store(false, Ordering::SeqCst);
            sizes.insert(size.topic.to_string(), size.bytes.load(Ordering::SeqCst));
        }
        balances
    }

    /// Applies the leader's answer to a report that had this balance.
    pub fn grant(&self, account: &str, balance: Option<Balance>, grant: Grant) {
        let Grant { used_bytes, retained_bytes, allowed_bytes, reserve_bytes } = grant;
        let allowance = self.allowance(&mut self.state.lock(), account);
        if let Some(usage) = &mut *allowance.usage.lock() {
            usage.used_bytes = Some(used_bytes);
            usage.retained_bytes = retained_bytes;
            let spent = allowance.spent.load(Ordering::Relaxed);
            let reported = balance.map_or(spent, |balance| balance.spent);
            allowance.allow(reported, allowed_bytes);
            allowance.reserve.store(reserve_bytes, Ordering::Relaxed);
            if allowed_bytes > 0 && spent - reported >= allowed_bytes.div_ceil(2) {
                self.is_report_due.notify_one();
            }
        }
    }

    /// Returns the topics of a full account that have written since the last call. Their current ledgers must end, because
    /// only then can consumers and the retention free that space.
    pub fn take_writers(&self, account: &str) -> Vec<Name> {
        let state = self.state.lock();
        let mut writers = Vec::new();
        for scheme in STORED_SCHEMES {
            // '0' is the character after '/'.
            let names =
                Name::from(format!("{scheme}://{account}/"))..Name::from(format!("{scheme}://{account}0"));
            for (topic, size) in state.loaded.range(names) {
                if size.has_written.swap(false, Ordering::Relaxed) {
                    writers.push(topic.clone());
                }
            }
        }
        writers
    }

    /// Forgets the tenants that the leader does not know and that have no loaded topic, which are the deleted ones.
    pub fn forget_unknown(&self, is_known: impl Fn(&str) -> bool) {
        let mut state = self.state.lock();
        let limits = self.limits.borrow();
        state.allowances.retain(|account, allowance| {
            is_known(account)
                || limits.named_accounts().any(|named| named == account)
                || Arc::strong_count(allowance) > 1
        });
    }

    /// Marks every usage as unknown. The allowances stay.
    pub fn forget_usage(&self) {
        for allowance in self.state.lock().allowances.values() {
            if let Some(usage) = &mut *allowance.usage.lock() {
                usage.used_bytes = None;
            }
        }
    }

    /// Returns the usage of each account that has a quota.
    pub fn usage(&self) -> BTreeMap<String, StorageUsage> {
        let state = self.state.lock();
        let usage =
            |allowance: &Arc<Allowance>| Some((allowance.account.clone(), (*allowance.usage.lock())?));
        state.allowances.values().filter_map(usage).collect()
    }

    /// Returns each loaded topic with its bytes on the bookies, whether or not it has a quota.
    pub fn loaded_sizes(&self) -> Vec<(String, u64)> {
        let state = self.state.lock();
        state
            .loaded
            .iter()
            .map(|(topic, size)| (topic.to_string(), size.bytes.load(Ordering::SeqCst)))
            .collect()
    }

    /// Reports the size 0 for a topic that was deleted without being loaded.
    pub fn note_deleted(self: &Arc<Self>, topic: &TopicName) {
        self.meter(topic).note_change();
    }

    /// Returns the meter of a stored topic, whose size is 0 until it is set.
    pub(crate) fn meter(self: &Arc<Self>, topic: &TopicName) -> StorageMeter {
        let namespace = topic.namespace();
        let mut state = self.state.lock();
        let accounts = [namespace.tenant(), namespace.as_str()];
        let size = Arc::new(Size {
            topic: topic.as_str().into(),
            bytes: AtomicU64::new(0),
            is_changed: AtomicBool::new(false),
            has_written: AtomicBool::new(false),
            allowances: accounts.map(|account| self.allowance(&mut state, account)),
        });
        state.loaded.insert(size.topic.clone(), Arc::clone(&size));
        StorageMeter { quotas: Arc::clone(self), size }
    }

    fn allowance(&self, state: &mut State, account: &str) -> Arc<Allowance> {
        if let Some(allowance) = state.allowances.get(account) {
            return Arc::clone(allowance);
        }
        if state.allowances.len() >= state.tidy_at {
            state
                .allowances
                .retain(|_, allowance| allowance.is_limited() || Arc::strong_count(allowance) > 1);
            state.tidy_at = 2 * state.allowances.len();
        }
        let allowance = new_allowance(account);
        allowance.set_quota(self.limits.borrow().of(account), true);
        if allowance.is_limited() {
            self.is_report_due.notify_one();
        }
        state.allowances.insert(account.to_owned(), Arc::clone(&allowance));
        allowance
    }
}

fn new_allowance(account: &str) -> Arc<Allowance> {
    Arc::new(Allowance {
        account: account.to_owned(),
        spent: AtomicU64::new(0),
        limit: AtomicU64::new(UNLIMITED),
        reserve: AtomicU64::new(0),
        quota: AtomicU64::new(UNLIMITED),
        refill_at: AtomicU64::new(UNLIMITED),
        usage: Mutex::new(None),
    })
}

/// One topic's link to the quotas of its tenant and its namespace.
pub(crate) struct StorageMeter {
    quotas: Arc<StorageQuotas>,
    size: Arc<Size>,
}

impl StorageMeter {
    pub(crate) fn lowest_quota(&self) -> Option<u64> {
        let quotas = self.size.allowances.iter().map(|allowance| allowance.quota.load(Ordering::Relaxed));
        quotas.min().filter(|bytes| *bytes != UNLIMITED)
    }

    /// Returns the error that producers get while an allowance is spent.
    pub(crate) fn breach(&self, has_reserve: bool) -> Option<TopicError> {
        self.size
            .allowances
            .iter()
            .find(|allowance| allowance.is_spent(has_reserve))
            .map(|allowance| allowance.error())
    }

    /// Counts the bytes of a new entry.
    pub(crate) fn spend(&self, bytes: u64) {
        self.size.bytes.fetch_add(bytes, Ordering::SeqCst);
        self.size.has_written.store(true, Ordering::Relaxed);
        if !self.size.is_limited() {
            return;
        }
        self.note_change();
        for allowance in self.size.allowances.iter().filter(|allowance| allowance.is_limited()) {
            let before = allowance.spent.fetch_add(bytes, Ordering::SeqCst);
            let refill_at = allowance.refill_at.load(Ordering::Relaxed);
            if before < refill_at && refill_at <= before + bytes {
                self.quotas.is_report_due.notify_one();
            }
        }
    }

    /// Replaces the count with the topic's real size.
    pub(crate) fn set(&self, bytes: u64) {
        if self.size.bytes.swap(bytes, Ordering::SeqCst) != bytes {
            self.note_change();
        }
    }

    /// Reports the size, even if it is the same. The leader may have another one from an earlier owner.
    pub(crate) fn note_change(&self) {
        if self.size.is_limited() && !self.size.is_changed.swap(true, Ordering::SeqCst) {
            self.quotas.state.lock().changed.push(Arc::clone(&self.size));
        }
    }
}

impl Handle {
    /// Makes the space of the topic's messages ready to be freed: ends the current ledger, and starts a compaction if the
    /// policies have one.
    pub fn prepare_to_free_space(&self) {
        self.send(Message::Request(Box::new(|topic| {
            if let Ok(ml) = topic.state.log.stored_mut() {
                ml.roll_over();
            }
            if topic.state.policies.compacts()
                && topic.state.has_current_policies(guards::CLEANING_NEEDS_CURRENT_POLICIES)
                && !topic.has_compaction_work()
            {
                let work = async |operation: Operation| operation.compact().await;
                topic.state.start_operation(Subject::Compaction, work, Topic::on_compaction_attempted);
            }
        })));
    }
}

impl Drop for StorageMeter {
    fn drop(&mut self) {
        let loaded = &mut self.quotas.state.lock().loaded;
        if loaded.get(&self.size.topic).is_some_and(|size| Arc::ptr_eq(size, &self.size)) {
            loaded.remove(&self.size.topic);
        }
    }
}
