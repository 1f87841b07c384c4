//! Moves one backlog in batches, until its source shows that it is empty. This module knows no protocol.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use futures::FutureExt;
use magnetar_common::clock::{Clock, SystemClock};
use magnetar_common::text::count;
use magnetar_tools::output;
use magnetar_tools::signals::StopSignals;

use super::contract::{BATCH_MAX, Source, Target};
use super::endpoint::Endpoint;
use super::outcome::Row;

/// The size from which a message is stored by itself, because a refusal for its size ends the connection.
const LARGE_BYTES: usize = 64 << 10;
/// Number of refusals after which the rest of their backlog is left too.
const REFUSED_MAX: usize = 100;
/// The silence after which the source is asked whether a backlog is empty. It grows while the source keeps messages back.
const IDLE_TIME: Duration = Duration::from_millis(250);
const IDLE_TIME_MAX: Duration = Duration::from_secs(10);

pub(super) struct Mover<'a> {
    from: &'a Endpoint,
    to: &'a Endpoint,
    /// The listeners for signals, until one has arrived.
    signals: Option<StopSignals>,
    status: output::Status,
    /// The current backlog as the status line names it.
    pub(super) place: String,
}

impl<'a> Mover<'a> {
    pub(super) fn new(from: &'a Endpoint, to: &'a Endpoint) -> Result<Self> {
        let signals = Some(StopSignals::install()?);
        Ok(Mover { from, to, signals, status: output::Status::default(), place: String::new() })
    }

    pub(super) fn is_interrupted(&self) -> bool {
        self.signals.is_none()
    }

    fn check_signals(&mut self) -> Result<()> {
        if let Some(signals) = self.signals.take_if(|signals| signals.received().now_or_never().is_some()) {
            signals.exit_on_second_signal();
        }
        ensure!(!self.is_interrupted(), "the move was interrupted");
        Ok(())
    }

    /// Moves a backlog, records the result in its row, and returns whether it had messages. With an `obstacle`, nothing is
    /// moved, and that text is the problem of a backlog that is not empty.
    pub(super) async fn empty<S: Source>(
        &mut self,
        place: &S::Place,
        row: &mut Row,
        obstacle: Option<&str>,
    ) -> bool {
        let moved_before = row.moved;
        match self.run_rounds::<S>(place, row, obstacle).await {
            Ok(had_messages) => {
                row.left = Some(0);
                had_messages
            }
            Err(error) => {
                row.problem = Some(format!("{error:#}"));
                row.left = None;
                if !self.is_interrupted() {
                    row.left = count_left::<S>(self.from, place).await.ok().filter(|left| *left > 0);
                }
                row.moved > moved_before
            }
        }
    }

    /// Each round has a new connection, so the backlog is judged while this command holds none of its messages.
    async fn run_rounds<S: Source>(
        &mut self,
        place: &S::Place,
        row: &mut Row,
        obstacle: Option<&str>,
    ) -> Result<bool> {
        let clock = SystemClock::default();
        let mut idle_time = IDLE_TIME;
        let mut had_messages = false;
        loop {
            self.check_signals()?;
            let mut source = S::open(self.from, place).await?;
            let Some(remainder) = source.remainder().await? else {
                source.close().await?;
                if row.left.is_none() && !had_messages {
                    <S::Target as Target>::create(self.to, place).await?;
                }
                return Ok(had_messages);
            };
            had_messages = true;
            if obstacle.is_some() || idle_time > IDLE_TIME_MAX {
                source.close().await?;
                bail!("{}", obstacle.unwrap_or(&remainder));
            }
            let began = clock.now();
            let moved_before = row.moved;
            let transferred = self.transfer(&mut source, place, row, idle_time).await;
            let closed = source.close().await;
            transferred.and(closed)?;
            if row.moved == moved_before {
                clock.sleep(idle_time.saturating_sub(clock.now() - began)).await;
                idle_time *= 4;
            } else {
                idle_time = IDLE_TIME;
            }
        }
    }

    /// Moves messages until the source gives none. The first batches are small, because a message that goes back to the source
    /// can count against a delivery limit there.
    async fn transfer<S: Source>(
        &mut self,
        source: &mut S,
        place: &S::Place,
        row: &mut Row,
        idle_time: Duration,
    ) -> Result<()> {
        let mut target = <S::Target as Target>::open(self.to, place).await?;
        let mut refusals = Vec::new();
        let mut batch_max = 1;
        loop {
            self.status.show(&format!("{}: {} messages moved", self.place, count(row.moved)));
            self.check_signals()?;
            let batch = source.take(batch_max, idle_time).await?;
            if batch.is_empty() {
                target.close().await?;
                return refusals.into_iter().next().map_or(Ok(()), Err);
            }
            for part in batch.chunk_by(|(_, one), (_, next)| *one.max(next) < LARGE_BYTES) {
                let messages = Vec::from_iter(part.iter().map(|(message, _)| message));
                let mut stored = Vec::new();
                let outcome = target.store(&messages, &mut stored).await;
                for index in stored {
                    source.acknowledge(messages[index])?;
                    row.moved += 1;
                }
                source.flush().await?;
                let Err(error) = outcome else { continue };
                let error = error.context(S::RETURNED);
                let is_skipped = S::SKIPS_REFUSED || part[0].1 >= LARGE_BYTES;
                if !is_skipped || refusals.len() == REFUSED_MAX {
                    return Err(error);
                }
                refusals.push(error);
                target = <S::Target as Target>::open(self.to, place).await?;
            }
            batch_max = BATCH_MAX.min(2 * batch_max);
        }
    }
}

async fn count_left<S: Source>(from: &Endpoint, place: &S::Place) -> Result<u64> {
    let mut source = S::open(from, place).await?;
    let left = source.count().await?;
    source.close().await?;
    Ok(left)
}
