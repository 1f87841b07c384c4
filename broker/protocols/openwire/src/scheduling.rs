//! Reads the properties with which a client uses ActiveMQ's scheduler. No IO.

use magnetar_broker_queue::schedules::Timing;
use magnetar_proto_openwire::{Map, Value};

use crate::exception::{Code, Exception};

/// The property with the id by which a scheduled message is cancelled. It is the id that its producer has given it.
pub(crate) const JOB_ID: &str = "scheduledJobId";
const DELAY: &str = "AMQ_SCHEDULED_DELAY";
const PERIOD: &str = "AMQ_SCHEDULED_PERIOD";
const REPEAT: &str = "AMQ_SCHEDULED_REPEAT";
const CRON: &str = "AMQ_SCHEDULED_CRON";
/// The properties that a message loses when it is due, so that it is not scheduled again if it is forwarded.
pub(crate) const OF_TIMING: [&str; 4] = [DELAY, PERIOD, REPEAT, CRON];
/// Maximum delay or period, which is ten years.
const DELAY_MS_MAX: i64 = 315_360_000_000;

/// Returns a property that is a whole number from `min` to `max`, or such a number's text.
pub(crate) fn number(properties: &Map, name: &str, min: i64, max: i64) -> Result<Option<i64>, Exception> {
    let number = match properties.get(name) {
        None | Some(Value::Null) => return Ok(None),
        Some(Value::Text(text)) => text.parse().ok(),
        Some(value) => value.as_integer(),
    };
    let refusal =
        || Code::MessageFormat.because(format_args!("{name} must be a whole number from {min} to {max}"));
    number.filter(|number| (min..=max).contains(number)).map(Some).ok_or_else(refusal)
}

pub(crate) fn text<'a>(properties: &'a Map, name: &str) -> Result<Option<&'a str>, Exception> {
    match properties.get(name) {
        None | Some(Value::Null) => Ok(None),
        Some(Value::Text(text)) => Ok(Some(text.as_str()).filter(|text| !text.is_empty())),
        Some(_) => Err(Code::MessageFormat.because(format_args!("{name} must be a string"))),
    }
}

/// Returns a message's timing, unless it is to be sent at once. As in ActiveMQ, repeats alone do not schedule a message.
pub(crate) fn timing_of(properties: &Map) -> Result<Option<Timing>, Exception> {
    let delay_ms = number(properties, DELAY, 0, DELAY_MS_MAX)?;
    let period_ms = number(properties, PERIOD, 0, DELAY_MS_MAX)?;
    let cron = text(properties, CRON)?;
    if delay_ms.is_none() && period_ms.is_none() && cron.is_none() {
        return Ok(None);
    }
    let repeats = number(properties, REPEAT, -1, i32::MAX.into())?.unwrap_or(0);
    Ok(Some(Timing {
        delay_ms: delay_ms.unwrap_or(0).cast_unsigned(),
        period_ms: period_ms.unwrap_or(0).cast_unsigned(),
        repeats: u32::try_from(repeats).ok(),
        cron: cron.map(str::to_owned),
    }))
}
