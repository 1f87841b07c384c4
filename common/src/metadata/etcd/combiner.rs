//! Sends concurrent requests to etcd as parts of one transaction.
//!
//! A request costs etcd far more than a further key in it, and a broker that takes over thousands of topics has many
//! small requests at the same time. Each part keeps its own conditions and its own outcome. While few requests are in
//! progress, each is sent alone and without delay. Equal reads that wait together are sent once.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use etcd_client::{GetOptions, KvClient, ResponseHeader, Txn, TxnOp, TxnOpResponse, TxnResponse};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

use super::super::ops::Op;
use super::super::{MetadataError, Result};
use super::failure::Retry;
use super::link::{Link, no_header, with_timeout};

/// Number of requests in progress from which further ones wait to be combined.
const REQUESTS_MAX: usize = 3;
/// Maximum time for which they wait, so that a slow request delays no other for long.
const WAIT_MAX: Duration = Duration::from_millis(10);
/// Maximum number of parts in a transaction, and of operations in a part. etcd limits their sum to 128 by default.
const PARTS_MAX: usize = 64;
const OPS_MAX: usize = 32;
/// Maximum size of the keys and values in a combined transaction.
const BYTES_MAX: usize = 128 << 10;
/// Maximum number of keys that one part lists. Most listings are shorter, and a longer one continues alone.
const LISTED_KEYS_MAX: usize = 8;

/// A request that may be combined with others.
pub(super) struct Part {
    op: TxnOp,
    /// The keys of a write's conditions, each with whether it is also changed.
    keys: Vec<(String, bool)>,
    bytes: usize,
    /// The parameters of a read, or `None` for a write.
    read: Option<Read>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Read {
    Key(String),
    Page(PageRequest),
}

/// The request for a page of the keys in `[from, end)`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PageRequest {
    pub(super) from: Vec<u8>,
    pub(super) end: Vec<u8>,
    pub(super) limit: usize,
    pub(super) has_values: bool,
}

impl PageRequest {
    pub(super) fn options(&self) -> GetOptions {
        let options = GetOptions::new().with_range(self.end.clone()).with_limit(self.limit as i64);
        if self.has_values { options } else { options.with_keys_only() }
    }
}

impl Part {
    pub(super) fn read(key: &str) -> Self {
        let read = Some(Read::Key(key.to_owned()));
        Part { op: TxnOp::get(key, None), keys: Vec::new(), bytes: key.len(), read }
    }

    /// Returns a part that reads the beginning of a page.
    pub(super) fn page(request: &PageRequest) -> Self {
        let request = PageRequest { limit: request.limit.min(LISTED_KEYS_MAX), ..request.clone() };
        Part {
            op: TxnOp::get(request.from.clone(), Some(request.options())),
            keys: Vec::new(),
            bytes: request.from.len() + request.end.len(),
            read: Some(Read::Page(request)),
        }
    }

    /// Returns `None` for a transaction that is large.
    pub(super) fn write(ops: &[Op], request: &Txn) -> Option<Self> {
        let mut keys = Vec::new();
        let mut bytes = 0;
        for op in ops {
            match op {
                Op::Put { value, .. } => bytes += value.len(),
                Op::Delete { .. } | Op::Check { .. } => {}
            }
            // A key appears in the condition and in both branches.
            bytes += 3 * op.key().len();
            keys.push((op.key().to_owned(), !matches!(op, Op::Check { .. })));
        }
        if ops.len() > OPS_MAX || bytes > BYTES_MAX / 4 {
            return None;
        }
        Some(Part { op: TxnOp::txn(request.clone()), keys, bytes, read: None })
    }
}

/// The way in which a request is sent.
pub(super) enum Sending {
    /// The caller must send the request itself, and keep this value meanwhile.
    Alone { _permit: Option<OwnedSemaphorePermit> },
    /// The request was a part of a transaction, which has left etcd at this revision.
    Combined { response: Box<TxnOpResponse>, revision: i64 },
}

struct Waiting {
    part: Part,
    /// The callers that wait for the response. Only a read has more than one.
    replies: Vec<oneshot::Sender<Result<Sending>>>,
}

/// Combines requests that have the same retry policy. Its task ends when it is dropped.
#[derive(Debug)]
pub(super) struct Combiner {
    requests: Arc<Semaphore>,
    /// The channel's length is bounded by the number of callers, who each wait for their reply.
    waiting: mpsc::UnboundedSender<Waiting>,
}

impl Combiner {
    /// Must be called in a tokio runtime.
    pub(super) fn start(link: Link, retry: Retry) -> Self {
        let requests = Arc::new(Semaphore::new(REQUESTS_MAX));
        let (waiting, arrivals) = mpsc::unbounded_channel();
        tokio::spawn(combine(link, retry, Arc::clone(&requests), arrivals));
        Combiner { requests, waiting }
    }

    /// Sends a request together with others if many are in progress. Otherwise leaves it to the caller.
    pub(super) async fn send(&self, part: impl FnOnce() -> Option<Part>) -> Result<Sending> {
        if let Ok(permit) = Arc::clone(&self.requests).try_acquire_owned() {
            return Ok(Sending::Alone { _permit: Some(permit) });
        }
        let Some(part) = part() else { return Ok(Sending::Alone { _permit: None }) };
        let (reply, replied) = oneshot::channel();
        // Both calls fail only if the runtime is shutting down.
        let _ = self.waiting.send(Waiting { part, replies: vec![reply] });
        replied.await.map_err(|_| MetadataError::Unavailable("etcd: the client is shutting down".into()))?
    }
}

async fn combine(
    link: Link,
    retry: Retry,
    requests: Arc<Semaphore>,
    mut arrivals: mpsc::UnboundedReceiver<Waiting>,
) {
    while let Some(first) = arrivals.recv().await {
        let acquired = with_timeout(&**link.clock(), WAIT_MAX, Arc::clone(&requests).acquire_owned()).await;
        let mut permit = acquired.and_then(std::result::Result::ok);
        let mut waiting = vec![first];
        while let Ok(next) = arrivals.try_recv() {
            waiting.push(next);
        }
        // A caller that has given up may already be checking what became of its write.
        waiting.retain(|waiting| waiting.replies.iter().any(|reply| !reply.is_closed()));
        for group in grouped(merged(waiting)) {
            tokio::spawn(send_group(link.clone(), retry, group, permit.take()));
        }
    }
}

/// Merges equal reads. Each caller has asked before the request is sent, so the response is current for all of them.
fn merged(all: Vec<Waiting>) -> Vec<Waiting> {
    let mut distinct: Vec<Waiting> = Vec::new();
    let mut places = BTreeMap::new();
    for mut waiting in all {
        let mut place = distinct.len();
        if let Some(read) = waiting.part.read.take() {
            place = *places.entry(read).or_insert(place);
        }
        match distinct.get_mut(place) {
            Some(earlier) => earlier.replies.append(&mut waiting.replies),
            None => distinct.push(waiting),
        }
    }
    distinct
}

/// Divides the requests into transactions. etcd evaluates the conditions of all parts before it applies any, so no part
/// may change a key that another part of its transaction uses.
fn grouped(all: Vec<Waiting>) -> Vec<Vec<Waiting>> {
    let mut groups: Vec<Vec<Waiting>> = Vec::new();
    let mut keys: BTreeMap<String, bool> = BTreeMap::new();
    let mut bytes = 0;
    for waiting in all {
        let Part { keys: own_keys, bytes: own_bytes, .. } = &waiting.part;
        let overlaps =
            own_keys.iter().any(|(key, changes)| keys.get(key).is_some_and(|changed| *changed || *changes));
        if overlaps
            || bytes + own_bytes > BYTES_MAX
            || groups.last().is_none_or(|last| last.len() == PARTS_MAX)
        {
            groups.push(Vec::new());
            keys.clear();
            bytes = 0;
        }
        for (key, changes) in own_keys {
            *keys.entry(key.clone()).or_default() |= changes;
        }
        bytes += own_bytes;
        groups.last_mut().expect("a group was added").push(waiting);
    }
    groups
}

async fn send_group(link: Link, retry: Retry, group: Vec<Waiting>, _permit: Option<OwnedSemaphorePermit>) {
    let (ops, replies): (Vec<_>, Vec<_>) =
        group.into_iter().map(|waiting| (waiting.part.op, waiting.replies)).unzip();
    match send_ops(&link, retry, ops).await {
        Ok((responses, revision)) => {
            for (replies, response) in replies.into_iter().zip(responses) {
                let copies = std::iter::repeat_n(Box::new(response), replies.len());
                for (reply, response) in replies.into_iter().zip(copies) {
                    let _ = reply.send(Ok(Sending::Combined { response, revision }));
                }
            }
        }
        // Nothing was written, and the reason may lie with a single part, such as a key without permission or an
        // expired lease.
        Err(MetadataError::Refused(_) | MetadataError::LeaseLost) => {
            for reply in replies.into_iter().flatten() {
                let _ = reply.send(Ok(Sending::Alone { _permit: None }));
            }
        }
        Err(error) => {
            for reply in replies.into_iter().flatten() {
                let _ = reply.send(Err(error.clone()));
            }
        }
    }
}

async fn send_ops(link: &Link, retry: Retry, ops: Vec<TxnOp>) -> Result<(Vec<TxnOpResponse>, i64)> {
    let count = ops.len();
    let request = Txn::new().and_then(ops);
    let send = |mut kv: KvClient| {
        let request = request.clone();
        async move { kv.txn(request).await }
    };
    let response: TxnResponse = link.send(retry, send).await?;
    let revision = response.header().map(ResponseHeader::revision).ok_or_else(no_header)?;
    let responses = response.op_responses();
    if responses.len() != count {
        return Err(wrong_response());
    }
    Ok((responses, revision))
}

pub(super) fn wrong_response() -> MetadataError {
    MetadataError::Corrupt("etcd: the response to a transaction does not match its operations".into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::Expect;

    fn put(key: &str) -> Op {
        Op::Put { key: key.into(), value: "value".into(), expect: Expect::Any, lease: None }
    }

    fn check(key: &str) -> Op {
        Op::Check { key: key.into(), expect: Expect::Missing }
    }

    fn group_sizes(transactions: impl IntoIterator<Item = Vec<Op>>) -> Vec<usize> {
        let waiting =
            |ops: Vec<Op>| Waiting { part: Part::write(&ops, &Txn::new()).unwrap(), replies: Vec::new() };
        grouped(transactions.into_iter().map(waiting).collect()).iter().map(Vec::len).collect()
    }

    #[test]
    fn parts_share_a_key_only_if_none_of_them_changes_it() {
        assert_eq!(group_sizes([vec![check("/owner"), put("/a")], vec![check("/owner"), put("/b")]]), [2]);
        assert_eq!(group_sizes([vec![put("/a")], vec![put("/a")]]), [1, 1]);
        assert_eq!(group_sizes([vec![put("/a")], vec![put("/b")], vec![check("/a")]]), [2, 1]);
        assert_eq!(group_sizes([vec![check("/a")], vec![put("/a")], vec![put("/b")]]), [1, 2]);
    }

    #[test]
    fn only_equal_reads_are_merged() {
        let page = |limit, has_values| {
            Part::page(&PageRequest { from: "/a".into(), end: "/b".into(), limit, has_values })
        };
        let write = || Part::write(&[put("/a")], &Txn::new()).unwrap();
        let parts = [
            Part::read("/a"),
            write(),
            page(100, true),
            Part::read("/b"),
            write(),
            page(100, false),
            page(1, true),
            Part::read("/a"),
            page(100, true),
        ];
        let all = parts.map(|part| Waiting { part, replies: vec![oneshot::channel().0] });
        let callers = Vec::from_iter(merged(all.into()).iter().map(|waiting| waiting.replies.len()));
        assert_eq!(callers, [2, 1, 2, 1, 1, 1, 1]);
    }

    #[test]
    fn a_transaction_stays_within_the_limits_of_etcd() {
        assert_eq!(group_sizes((0..130).map(|n| vec![put(&format!("/{n}"))])), [64, 64, 2]);
        assert_eq!(group_sizes((0..5).map(|n| vec![put(&format!("/{n}{}", "k".repeat(10_000)))])), [4, 1]);
    }
}
