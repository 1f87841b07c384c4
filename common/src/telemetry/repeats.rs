//! Limits repeated log lines: of one place in the code, some lines are written and the others counted. The
//! count is logged once a minute. So a thousand topics without bookies do not fill a disk.
//!
//! Errors, audit, debug and trace lines are never held back.

use std::collections::HashMap;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tracing::callsite::Identifier;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

use crate::clock::SharedClock;

/// Lines of one place within [`SPAN`] that are written.
const LINES_MAX: u32 = 60;

/// Counts are told after this time, and counting begins anew.
const SPAN: Duration = Duration::from_secs(60);

/// The places that have logged within the last [`SPAN`].
pub(super) struct Repeats {
    clock: SharedClock,
    places: Mutex<HashMap<Identifier, Place>>,
}

struct Place {
    since: Duration,
    lines: u32,
    held_back: u64,
    level: Level,
    module: &'static str,
    /// The first line that was held back, without its fields.
    message: String,
}

impl Repeats {
    pub(super) fn new(clock: SharedClock) -> Self {
        Self { clock, places: Mutex::default() }
    }

    /// Keeps events from being written.
    pub(super) fn layer(self: &Arc<Self>) -> HoldBack {
        HoldBack(Arc::clone(self))
    }

    fn admit(&self, event: &Event<'_>) -> bool {
        let metadata = event.metadata();
        let (level, module) = (*metadata.level(), metadata.target());
        // The counts themselves come from one place too.
        if !matches!(level, Level::INFO | Level::WARN) || [module_path!(), super::AUDIT].contains(&module) {
            return true;
        }
        let now = self.clock.now();
        let mut places = self.places();
        let place = places.entry(metadata.callsite()).or_insert_with(|| Place {
            since: now,
            lines: 0,
            held_back: 0,
            level,
            module,
            message: String::new(),
        });
        if place.lines < LINES_MAX {
            place.lines += 1;
            return true;
        }
        if place.held_back == 0 {
            event.record(&mut Message(&mut place.message));
        }
        place.held_back += 1;
        false
    }

    /// Tells the counts of those places whose time is over. Gives the time until the next one's is.
    pub(super) fn tell(&self) -> Option<Duration> {
        let now = self.clock.now();
        let is_over = |place: &mut Place| now >= place.since + SPAN;
        let over: Vec<_> = self.places().extract_if(|_, place| is_over(place)).collect();
        over.iter().for_each(|(_, place)| place.tell());
        self.places().values().map(|place| (place.since + SPAN).saturating_sub(now)).min()
    }

    /// Tells all counts, because the process ends.
    pub(super) fn tell_all(&self) {
        let places = std::mem::take(&mut *self.places());
        places.values().for_each(Place::tell);
    }

    fn places(&self) -> MutexGuard<'_, HashMap<Identifier, Place>> {
        self.places.lock()
    }
}

impl Place {
    fn tell(&self) {
        let Self { held_back, module, message, .. } = self;
        match (held_back, self.level) {
            (0, _) => {}
            (_, Level::WARN) => tracing::warn!("{held_back} more lines like this one of {module}: {message}"),
            _ => tracing::info!("{held_back} more lines like this one of {module}: {message}"),
        }
    }
}

pub(super) struct HoldBack(Arc<Repeats>);

impl<S: Subscriber> Layer<S> for HoldBack {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        self.0.admit(event)
    }
}

/// Copies an event's text.
struct Message<'a>(&'a mut String);

impl Visit for Message<'_> {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        if field.name() == "message" {
            *self.0 = format!("{value:?}");
        }
    }
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::layer::SubscriberExt;

    use super::*;
    use crate::clock::ManualClock;

    #[derive(Clone, Default)]
    struct Seen(Arc<Mutex<Vec<String>>>);

    impl<S: Subscriber> Layer<S> for Seen {
        fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
            let mut text = String::new();
            event.record(&mut Message(&mut text));
            self.0.lock().push(text);
        }
    }

    impl Seen {
        fn count(&self, text: &str) -> usize {
            self.0.lock().iter().filter(|seen| seen.contains(text)).count()
        }
    }

    #[test]
    fn a_place_that_repeats_itself_is_counted_and_others_are_not_held_back() {
        let (clock, seen) = (ManualClock::new(), Seen::default());
        let repeats = Arc::new(Repeats::new(clock.clone()));
        let logging = tracing_subscriber::registry().with(repeats.layer()).with(seen.clone());
        let _logging = tracing::subscriber::set_default(logging);
        let (more, most) = (1000, LINES_MAX as usize);
        for topic in 0..most + more {
            tracing::warn!(target: "broker", topic, "no bookies");
            tracing::error!(target: "broker", topic, "damaged");
            tracing::debug!(target: "broker", topic, "detail");
        }
        tracing::warn!(target: "broker", "something else");
        assert_eq!([seen.count("no bookies"), seen.count("damaged")], [most, most + more]);
        assert_eq!([seen.count("detail"), seen.count("something else")], [most + more, 1]);

        assert_eq!(repeats.tell(), Some(SPAN));
        clock.advance(SPAN);
        assert_eq!(repeats.tell(), None);
        assert_eq!(seen.count("1000 more lines like this one of broker: no bookies"), 1);
        tracing::warn!(target: "broker", "no bookies");
        assert_eq!(seen.count("no bookies"), most + 2);
    }
}
