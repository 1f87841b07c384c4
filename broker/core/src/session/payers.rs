//! Decides which account pays for a session, and counts the session against the connection limits.
//!
//! A session counts for its role until a permission in a tenant has been granted, and then for each such tenant.

use std::collections::BTreeMap;

use magnetar_broker_topic::accounts::{Account, Accounts, Count, Limit, Refused};
use parking_lot::Mutex;

/// Maximum number of tenants for which one session is counted. Without authentication, a client can name any tenant.
const TENANTS_MAX: usize = 256;

pub(super) struct Payers {
    pub(super) accounts: Accounts,
    role: Account,
    /// Whether the limits on connections apply. A superuser must be able to connect in order to raise them.
    is_limited: bool,
    counted: Mutex<Counted>,
}

#[derive(Default)]
struct Counted {
    for_role: Option<Count>,
    for_tenants: BTreeMap<String, (Account, Count)>,
}

impl Payers {
    pub(super) fn new(accounts: &Accounts, role: Option<&str>, is_superuser: bool) -> Result<Self, Refused> {
        let account = accounts.of_role(role);
        let mut counted = Counted::default();
        if role.is_some() && !is_superuser {
            counted.for_role = Some(account.try_count(Limit::Connections, 1)?);
        }
        Ok(Payers {
            accounts: accounts.clone(),
            role: account,
            is_limited: !is_superuser,
            counted: Mutex::new(counted),
        })
    }

    /// Counts the session for a tenant in which it has a permission, and returns that tenant's account.
    pub(super) fn enter(&self, tenant: &str) -> Result<Account, Refused> {
        let mut counted = self.counted.lock();
        if let Some((account, _)) = counted.for_tenants.get(tenant) {
            return Ok(account.clone());
        }
        let account = self.accounts.of_tenant(tenant);
        if counted.for_tenants.len() < TENANTS_MAX {
            let count = if self.is_limited {
                account.try_count(Limit::Connections, 1)?
            } else {
                account.count(Limit::Connections, 0)
            };
            counted.for_tenants.insert(tenant.to_owned(), (account.clone(), count));
            counted.for_role = None;
        }
        Ok(account)
    }

    pub(super) fn tenants(&self) -> Vec<String> {
        self.counted.lock().for_tenants.keys().cloned().collect()
    }

    /// Returns the account of the session's only tenant. The role pays if there is none or there are several, so that no
    /// tenant pays for another.
    pub(super) fn current(&self) -> Account {
        let counted = self.counted.lock();
        match counted.for_tenants.first_key_value() {
            Some((_, (account, _))) if counted.for_tenants.len() == 1 => account.clone(),
            _ => self.role.clone(),
        }
    }
}
