//! Moves a namespace in from another system, through the REST APIs of both sides.
//!
//! `magnetar migrate` calls this module. The servers do the copying, so no state is kept here, and every verb can be
//! interrupted and repeated. Every function blocks. Only [`queues`] works in another way.

mod kafka;
mod pulsar;
pub mod queues;
mod report;
pub mod schemas;

use std::time::Duration;

use anyhow::{Result, bail};
use magnetar_common::clock::{Clock, SystemClock};
use magnetar_common::text::{age, count, printable};
use magnetar_tools::output;
use tokio::runtime::Handle;

pub use self::kafka::KafkaSource;
pub use self::pulsar::PulsarSource;
pub use self::report::Report;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The time over which the progress of a copy is measured.
const RATE_INTERVAL: Duration = Duration::from_secs(2);

/// The system from which a namespace is moved.
pub trait Source {
    /// Lists what would be copied, and changes nothing.
    fn plan(&mut self) -> Result<Report>;

    /// Starts the copy, and returns its plan.
    fn start(&mut self) -> Result<Report>;

    fn status(&mut self) -> Result<Report>;

    /// Makes one attempt to end the migration.
    fn try_finish(&mut self) -> Result<Attempt>;

    fn fail_over(&mut self) -> Result<Report>;
}

pub enum Attempt {
    Finished(Report),
    /// The migration cannot end yet, for this reason.
    Waiting(String),
}

/// Returns the status, with the time left at the present rate.
pub fn status(source: &mut dyn Source) -> Result<Report> {
    let clock = SystemClock::default();
    let mut report = source.status()?;
    let began = clock.now();
    let before = report.lag();
    if before > 0 {
        Handle::current().block_on(clock.sleep(RATE_INTERVAL));
        report = source.status()?;
    }
    let lag = report.lag();
    let seconds = (clock.now() - began).as_secs_f64();
    report.seconds_left = (lag == 0 || lag < before)
        .then(|| (seconds * lag as f64 / (before - lag).max(1) as f64).ceil() as u64);
    let conclusion = match report.seconds_left {
        _ if report.first_problem().is_some() => {
            format!("the lag is {}, and the copy has a problem", count(lag))
        }
        Some(0) => "the copy has caught up; `magnetar migrate finish` ends the migration".to_owned(),
        Some(seconds) => {
            format!("the lag is {}, which takes about {} at the present rate", count(lag), age(seconds))
        }
        None => format!("the lag is {}, and is not shrinking", count(lag)),
    };
    Ok(report.concluded(&conclusion))
}

pub fn finish(source: &mut dyn Source, timeout: Duration) -> Result<Report> {
    let clock = SystemClock::default();
    let mut line = output::Status::default();
    let began = clock.now();
    loop {
        match source.try_finish()? {
            Attempt::Finished(report) => return Ok(report),
            Attempt::Waiting(reason) if clock.now() - began >= timeout => {
                bail!(
                    "the migration is not finished after {}: {reason}; run the command again to go on waiting",
                    age(timeout.as_secs())
                )
            }
            Attempt::Waiting(reason) => line.show(&format!("waiting: {}", printable(&reason))),
        }
        Handle::current().block_on(clock.sleep(POLL_INTERVAL));
    }
}
