//! Runs one watch as a task that reads etcd's watch stream. If the stream ends or cannot prove that it is
//! current, the task resumes after the last change that it delivered.

use super::super::watch::{DELETIONS_MAX, EVENTS_MAX, Watch, WatchEvent, Watcher, common_prefix};
use super::failure::describe;
use super::history::ClusterView;
use super::link::{Link, RESPONSE_BYTES_MAX, RequestContext, with_timeout};
use super::progress::{Progress, Watches};
use super::range::key_of;
use super::transaction::version_of;
use crate::backoff::Backoff;
use crate::shutdown::Signal;
use etcd_client::{
    Error, EventType, ResponseHeader, WatchFilterType, WatchOptions, WatchResponse, WatchStream,
};
use futures::FutureExt;
use std::ops::Range;
use std::time::Duration;
use tonic::Code;

/// Initial and maximum backoff before a watch is reopened. Each attempt replays the missed changes.
const BACKOFF_MIN: Duration = Duration::from_millis(300);
const BACKOFF_MAX: Duration = Duration::from_secs(4);

/// Time for which a stream that is behind may send no event, before the watch moves to another member.
const STALL_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval at which a stream that is still behind is asked for its revision again.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// Time for which a new stream is not asked for its revision. Before 3.4.31 and 3.5.13, etcd reports its newest revision even
/// while it is still looking for the stream's missed changes, which it does every 100 ms.
const REPLAY_TIME: Duration = Duration::from_millis(300);

/// The state of the task that serves one watch.
struct Task {
    link: Link,
    watcher: Watcher,
    scope: Scope,
    progress: Progress,
    /// The first revision that has not been delivered yet.
    next: i64,
    /// The view of the cluster that `next` belongs to, used to detect a restore.
    known: ClusterView,
    /// Delay before the next attempt to reopen the stream. It stays at the minimum while the watch is
    /// healthy.
    backoff: Backoff,
}

/// The changes that etcd sends to a watch.
pub(super) enum Scope {
    /// All changes of the keys with this prefix.
    Prefix(String),
    /// The deletions of the keys in this range.
    Deletions(Range<String>),
}

/// The reason why a watch stream ended.
enum StreamEnd {
    /// The connection or the member failed, or etcd rejected the watch. A new stream may succeed.
    Broken(String),
    /// The requested revision was compacted, so some changes are lost. `first` is the oldest revision that is
    /// still available.
    Compacted { first: i64 },
    /// The store's requests have moved to another member.
    Moved,
    /// The cluster was restored from a backup.
    Restored,
    /// The missed changes exceed the maximum response size.
    ResponseTooLarge,
}

/// Starts a watch after the newest known revision, which runs until the watch is dropped or the store is
/// closed. A response's revision is recorded before its caller gets it, so the watch sees every change made
/// after this call.
pub(super) fn start(
    link: Link,
    watches: &Watches,
    scope: Scope,
    closed: Signal,
    runtime: &tokio::runtime::Handle,
) -> Watch {
    let (watcher, watch) = match &scope {
        Scope::Prefix(prefix) => Watcher::new(prefix, EVENTS_MAX),
        Scope::Deletions(keys) => {
            Watcher::new(common_prefix(&(&keys.start[..]..&keys.end[..])), DELETIONS_MAX)
        }
    };
    let known = link.history().known();
    let backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
    let progress = watches.add(watcher.prefix(), known.newest);
    let task = Task { link, watcher, scope, progress, next: known.newest + 1, known, backoff };
    runtime.spawn(task.run(closed));
    watch
}

impl Task {
    async fn run(mut self, closed: Signal) {
        let dropped = self.watcher.dropped();
        tokio::select! {
            () = self.follow() => {}
            () = dropped => {}
            () = closed.triggered() => {}
        }
    }

    /// Delivers changes and reopens the stream whenever it ends. Never returns.
    async fn follow(&mut self) {
        let history = self.link.history().clone();
        loop {
            let known = self.known;
            let ended = tokio::select! {
                biased;
                () = history.restored_since(known) => StreamEnd::Restored,
                ended = self.watch_once() => ended,
            };
            match ended {
                StreamEnd::Moved => {}
                StreamEnd::Compacted { first } => self.resync(first),
                StreamEnd::Restored | StreamEnd::ResponseTooLarge => {
                    self.known = history.known();
                    self.resync(self.known.newest + 1);
                    self.progress.restart(self.known.newest);
                }
                StreamEnd::Broken(reason) => {
                    // The warning is logged only once per outage.
                    if !self.backoff.has_failed() {
                        let prefix = self.watcher.prefix();
                        tracing::warn!(
                            prefix,
                            reason,
                            "an etcd watch was interrupted; retrying from the last delivered change"
                        );
                    }
                    let delay = self.link.clock().sleep(self.backoff.after_failure());
                    self.link.clock().sleep(BACKOFF_MIN).await;
                    // A new check has just read from etcd, so the outage is over.
                    self.progress.wanted.mark_unchanged();
                    tokio::select! {
                        () = delay => {}
                        Ok(()) = self.progress.wanted.changed() => {}
                    }
                }
            }
        }
    }

    async fn watch_once(&mut self) -> StreamEnd {
        // This read detects a restore from a backup, after which a watch from `next` would miss changes until
        // that revision is reached again. It also renews an expired auth token, which opening a stream does
        // not.
        match self.link.learn_revision().await {
            Ok(_) => self.stream().await,
            Err(error) => StreamEnd::Broken(error.to_string()),
        }
    }

    /// Sends a `Resync`, so that the watcher lists its prefix again, and resumes watching at revision
    /// `first`.
    fn resync(&mut self, first: i64) {
        self.watcher.send(&WatchEvent::Resync);
        self.next = first;
        self.progress.advance(first - 1);
    }

    async fn stream(&mut self) -> StreamEnd {
        let options = WatchOptions::new().with_start_revision(self.next);
        let (key, options) = match &self.scope {
            Scope::Prefix(prefix) => (prefix, options.with_prefix()),
            Scope::Deletions(keys) => {
                (&keys.start, options.with_range(keys.end.as_str()).with_filters([WatchFilterType::NoPut]))
            }
        };
        let mut client = self.link.client().watch_client().max_decoding_message_size(RESPONSE_BYTES_MAX);
        let context = self.link.context();
        let opened = self.link.clock().now();
        let open = client.watch(key.as_str(), Some(options));
        let mut stream: WatchStream = match with_timeout(&**self.link.clock(), self.link.limit(), open).await
        {
            Some(Ok(stream)) => stream,
            Some(Err(error)) => return self.broken(context, error).await,
            None => {
                self.link.fail_over(context);
                return StreamEnd::Broken("opening the watch timed out".into());
            }
        };
        let clock = self.link.clock().clone();
        let mut ask_at = clock.now() + REPLAY_TIME;
        let mut stalled_at = None;
        loop {
            let now = clock.now();
            stalled_at = self.progress.is_behind().then(|| stalled_at.unwrap_or(now + STALL_TIMEOUT));
            if stalled_at.is_some_and(|at| at <= now) {
                self.link.fail_over(context);
                return StreamEnd::Broken("the etcd member is behind the cluster".into());
            }
            if stalled_at.is_some() && ask_at <= now {
                ask_at = now + PROGRESS_INTERVAL;
                // A closed stream reports its error below, and a full one is found to be stalled.
                _ = stream.request_progress().now_or_never();
            }
            let message = tokio::select! {
                biased;
                message = stream.message() => message,
                Ok(()) = self.progress.wanted.changed() => continue,
                Ok(()) = self.progress.member.changed() => {
                    if *self.progress.member.borrow() == context.member() {
                        continue;
                    }
                    return StreamEnd::Moved;
                }
                () = async { clock.sleep(ask_at.saturating_sub(now)).await }, if stalled_at.is_some() => continue,
            };
            // The backoff is reset only after the stream has lasted a while, because etcd confirms a watch
            // before it has read the missed changes.
            if self.link.clock().now() > opened + BACKOFF_MAX {
                self.backoff.reset();
            }
            match message {
                Ok(Some(response)) => {
                    if let Some(ended) = self.forward(&response) {
                        return ended;
                    }
                    if !response.events().is_empty() {
                        stalled_at = None;
                    }
                    // The next check need not wait, if this stream has answered the last one.
                    if !self.progress.is_behind() && !response.created() {
                        ask_at = Duration::ZERO;
                    }
                }
                Ok(None) => return StreamEnd::Broken("the etcd member closed the watch stream".into()),
                Err(error) => return self.broken(context, error).await,
            }
        }
    }

    async fn broken(&self, context: RequestContext, error: Error) -> StreamEnd {
        if matches!(&error, Error::GRpcStatus(status) if status.code() == Code::OutOfRange) {
            return StreamEnd::ResponseTooLarge;
        }
        let (Ok(error) | Err(error)) = self.link.prepare_retry(context, error).await;
        StreamEnd::Broken(describe(error).to_string())
    }

    /// Forwards the changes in a response to the watcher. Returns the reason if etcd cancelled the watch.
    fn forward(&mut self, response: &WatchResponse) -> Option<StreamEnd> {
        if response.canceled() {
            return Some(if response.compact_revision() > 0 {
                StreamEnd::Compacted { first: response.compact_revision() }
            } else {
                StreamEnd::Broken(response.cancel_reason().to_owned())
            });
        }
        if !response.events().is_empty() {
            self.backoff.reset();
        } else if !response.created() {
            // `next` stays, because some versions of etcd let this response overtake events.
            self.progress.advance(response.header().map_or(0, ResponseHeader::revision));
        }
        for event in response.events() {
            let Some(found) = event.kv() else { continue };
            // A response holds all of a revision's changes below the prefix, so the watch can resume at the
            // next revision. This relies on not requesting fragmented responses.
            self.next = self.next.max(found.mod_revision() + 1);
            let Ok(key) = key_of(found) else {
                tracing::warn!(key = ?found.key(), "ignoring a change to an etcd key that is not valid UTF-8");
                continue;
            };
            let version = version_of(found);
            let created = found.create_revision() == found.mod_revision();
            self.watcher.send(&match event.event_type() {
                EventType::Put => WatchEvent::Changed { key, version, created },
                EventType::Delete => WatchEvent::Deleted { key },
            });
        }
        self.progress.advance(self.next - 1);
        // Recording this revision allows detecting a restore to a state between the last response and this
        // change.
        self.link.history().raise(self.known, self.next - 1);
        None
    }
}
