//! Proves that watches are current, by comparing their revisions with that of a linearizable read.
//!
//! A member whose disk hangs keeps its connections open and its watches silent, so silence alone proves nothing.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::super::{MetadataError, Result};
use super::link::{Link, with_timeout};
use super::members::Member;

/// Interval at which all watches of a store must prove that they are current.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The running watches of one store. Clones share the list.
#[derive(Clone, Debug)]
pub(super) struct Watches {
    all: Arc<Mutex<Vec<Entry>>>,
    /// The member that has served the latest check.
    member: watch::Sender<Member>,
}

#[derive(Debug)]
struct Entry {
    prefix: String,
    wanted: watch::Sender<i64>,
    delivered: watch::Receiver<i64>,
}

/// The side of one watch's task.
pub(super) struct Progress {
    /// The revision that a caller waits for.
    pub(super) wanted: watch::Receiver<i64>,
    wanted_sender: watch::Sender<i64>,
    /// The revision up to which the watcher has all its events.
    delivered: watch::Sender<i64>,
    pub(super) member: watch::Receiver<Member>,
}

impl Progress {
    pub(super) fn is_behind(&self) -> bool {
        *self.delivered.borrow() < *self.wanted.borrow()
    }

    /// Starts again after `revision`. A restored cluster may never reach the revision that was wanted before.
    pub(super) fn restart(&self, revision: i64) {
        self.wanted_sender.send_replace(0);
        self.delivered.send_replace(revision);
    }

    pub(super) fn advance(&self, revision: i64) {
        self.delivered.send_modify(|delivered| *delivered = revision.max(*delivered));
    }
}

impl Watches {
    pub(super) fn new(link: &Link) -> Self {
        Watches { all: Arc::default(), member: watch::Sender::new(link.context().member()) }
    }

    /// Adds a watch that starts after `revision`.
    pub(super) fn add(&self, prefix: &str, revision: i64) -> Progress {
        let (wanted_sender, wanted) = watch::channel(0);
        let (delivered, delivered_receiver) = watch::channel(revision);
        let mut all = self.all.lock();
        all.retain(|entry| !entry.wanted.is_closed());
        all.push(Entry {
            prefix: prefix.to_owned(),
            wanted: wanted_sender.clone(),
            delivered: delivered_receiver,
        });
        Progress { wanted, wanted_sender, delivered, member: self.member.subscribe() }
    }

    /// Returns once the watches of the selected prefixes have every change that was complete before the call.
    pub(super) async fn sync(&self, link: &Link, is_selected: impl Fn(&str) -> bool) -> Result<()> {
        let revision = link.learn_revision().await?;
        let member = link.context().member();
        self.member.send_if_modified(|known| std::mem::replace(known, member) != member);
        let mut behind = Vec::new();
        for entry in self.all.lock().iter() {
            if is_selected(&entry.prefix) && *entry.delivered.borrow() < revision {
                entry.wanted.send_modify(|wanted| *wanted = revision.max(*wanted));
                behind.push(entry.delivered.clone());
            }
        }
        // A watch that is dropped meanwhile has no reader to mislead.
        let catch_up = |mut delivered: watch::Receiver<i64>| async move {
            _ = delivered.wait_for(|delivered| *delivered >= revision).await;
        };
        let caught_up =
            with_timeout(&**link.clock(), link.limit(), join_all(behind.into_iter().map(catch_up))).await;
        let late =
            || MetadataError::Unavailable(format!("etcd: a watch has not reached revision {revision}"));
        caught_up.map(drop).ok_or_else(late)
    }

    /// Checks all watches periodically, which moves them away from a member that has stalled. Never returns.
    pub(super) async fn keep_checking(self, link: Link) {
        loop {
            link.clock().sleep(CHECK_INTERVAL).await;
            let has_watches = self.all.lock().iter().any(|entry| !entry.wanted.is_closed());
            if has_watches {
                // Each watch logs its own failure and retries.
                _ = self.sync(&link, |_| true).await;
            }
        }
    }
}
