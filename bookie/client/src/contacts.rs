//! Checks which bookies a client reaches, whether or not it has ledgers on them.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use futures::future::join_all;
use magnetar_common::bookie_check::{self, CheckReply};
use magnetar_common::net::Stream;
use magnetar_common::pools::PoolName;
use magnetar_proto_bookkeeper::BookieId;

use crate::client::Client;

/// The usual number of bookies that are contacted. A larger cluster is sampled.
const SAMPLE_SIZE: usize = 8;
/// Time after which a bookie counts as unreachable.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before a bookie that has no answer yet is asked again.
const PENDING_DELAY: Duration = Duration::from_millis(100);

/// Idle connections to a few writable bookies. A bookie that does not respond is replaced by another one in the next round.
pub struct Contacts {
    client: Client,
    /// The pool whose bookies are contacted, or `None` for all pools.
    pool: Option<PoolName>,
    size: usize,
    open: BTreeMap<BookieId, Stream>,
}

/// The result of one round.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reach {
    /// The number of bookies that are registered as writable.
    pub writable: usize,
    /// The number of those that were asked.
    pub asked: usize,
    /// The number of those that have responded.
    pub responded: usize,
}

impl Contacts {
    /// Creates contacts to enough bookies to find `needed` that respond.
    pub fn new(client: Client, needed: usize) -> Self {
        Contacts { client, pool: None, size: SAMPLE_SIZE.max(2 * needed), open: BTreeMap::new() }
    }

    /// Works like [`Self::new`] for the bookies of one pool.
    pub fn in_pool(client: Client, needed: usize, pool: PoolName) -> Self {
        Contacts { pool: Some(pool), ..Contacts::new(client, needed) }
    }

    /// Returns the number of bookies that a round asks.
    pub fn sample_size(&self) -> usize {
        self.size.min(self.count_writable())
    }

    /// Finds out which of the bookies respond.
    pub async fn check(&mut self) -> Reach {
        let writable = self.count_writable();
        let answers = self.ask(None).await;
        Reach { writable, asked: answers.len(), responded: answers.iter().flatten().count() }
    }

    /// Asks the bookies whether the metadata store lists another broker than this one, and returns the answers that arrive.
    pub async fn ask_about_brokers(&mut self, broker: &str) -> Vec<CheckReply> {
        self.ask(Some(broker)).await.into_iter().flatten().collect()
    }

    async fn ask(&mut self, broker: Option<&str>) -> Vec<Option<CheckReply>> {
        let sample = self.sample();
        let mut open = std::mem::take(&mut self.open);
        let client = &self.client;
        let ask = |bookie: BookieId| {
            let stream = open.remove(&bookie);
            async move {
                let answer = tokio::select! {
                    biased;
                    answer = ask_one(client, &bookie, stream, broker) => answer.ok(),
                    () = client.env().clock.sleep(TIMEOUT) => None,
                };
                answer.map(|(stream, check_reply)| (bookie, stream, check_reply))
            }
        };
        let mut answers = Vec::new();
        for answer in join_all(Vec::from_iter(sample.into_iter().map(ask))).await {
            answers.push(answer.as_ref().map(|(.., check_reply)| *check_reply));
            self.open.extend(answer.map(|(bookie, stream, _)| (bookie, stream)));
        }
        answers
    }

    fn includes(&self, pool: &PoolName) -> bool {
        self.pool.as_ref().is_none_or(|own| own == pool)
    }

    fn count_writable(&self) -> usize {
        let bookies = self.client.directory().now();
        bookies.writable().filter(|(_, info)| self.includes(&info.pool)).count()
    }

    /// Returns the writable bookies that responded last time, and random others.
    fn sample(&self) -> Vec<BookieId> {
        let bookies = self.client.directory().now();
        let (mut sample, mut others): (Vec<&BookieId>, Vec<&BookieId>) = bookies
            .writable()
            .filter(|(_, info)| self.includes(&info.pool))
            .map(|(bookie, _)| bookie)
            .partition(|bookie| self.open.contains_key(bookie));
        while sample.len() < self.size && !others.is_empty() {
            let index = self.client.env().random.next_u64() % others.len() as u64;
            sample.push(others.swap_remove(index as usize));
        }
        sample.into_iter().cloned().collect()
    }
}

/// Uses the kept connection if it still works, because a bookie may have restarted since the last round.
async fn ask_one(
    client: &Client,
    bookie: &BookieId,
    kept: Option<Stream>,
    broker: Option<&str>,
) -> io::Result<(Stream, CheckReply)> {
    if let Some(mut stream) = kept
        && let Ok(check_reply) = exchange(client, bookie, &mut stream, broker).await
    {
        return Ok((stream, check_reply));
    }
    let address = client.directory().resolve(bookie).ok_or(io::ErrorKind::NotFound)?;
    let (mut stream, _) = client.pool().context().dial(&address, None).await?;
    let check_reply = exchange(client, bookie, &mut stream, broker).await?;
    Ok((stream, check_reply))
}

async fn exchange(
    client: &Client,
    bookie: &BookieId,
    stream: &mut Stream,
    broker: Option<&str>,
) -> io::Result<CheckReply> {
    let Some(broker) = broker else {
        let is_expected = bookie_check::may_be(stream, bookie).await?;
        return if is_expected { Ok(CheckReply::NoOtherBroker) } else { Err(io::ErrorKind::NotFound.into()) };
    };
    loop {
        match bookie_check::ask_about_brokers(stream, broker).await? {
            CheckReply::Pending => client.env().clock.sleep(PENDING_DELAY).await,
            check_reply => return Ok(check_reply),
        }
    }
}
