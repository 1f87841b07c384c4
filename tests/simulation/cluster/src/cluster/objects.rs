//! An object store in memory whose requests take simulated time.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use magnetar_broker_log::offload::{
    Attributes, MemoryObjects, ObjectError, ObjectStore, Store, StoreInfo, Tier, TierSettings, Upload,
};
use magnetar_common::Environment;
use parking_lot::Mutex;

use crate::dice::Dice;
use crate::plan::StorePlan;
use crate::world::{sleep, sleep_until};

/// The time for which the objects of deleted ledgers are kept. It outlasts a paused broker's late upload.
const DELETION_GRACE: Duration = Duration::from_secs(90);

/// The longest delay of a request or a response. A reader that waits for several of them must not look drained.
const LATENCY_MAX: Duration = Duration::from_secs(1);

type Request<'a, T> = BoxFuture<'a, Result<T, ObjectError>>;

/// The state that all brokers' clients of the store share.
#[derive(Clone, Default)]
pub(super) struct ObjectServer {
    pub(super) store: MemoryObjects,
    /// The time before which no request is served.
    pub(super) silent_until: Arc<Mutex<Duration>>,
}

struct SlowObjects {
    objects: MemoryObjects,
    silent_until: Arc<Mutex<Duration>>,
    dice: Dice,
    latency: Duration,
}

/// Returns the object storage tier of a broker that is starting.
pub(super) fn tier(server: ObjectServer, plan: StorePlan, environment: &Environment) -> Arc<Tier> {
    let dice = Dice::new(environment.random.next_u64());
    let objects =
        SlowObjects { objects: server.store, silent_until: server.silent_until, dice, latency: plan.latency };
    let info = StoreInfo {
        name: "store".into(),
        bucket: "store".into(),
        accepts_offloading: plan.accepts_offloading,
        ..StoreInfo::default()
    };
    let settings = TierSettings {
        cache_bytes: plan.cache_bytes,
        upload_bytes_per_second: plan.upload_bytes_per_second,
        deletion_grace: DELETION_GRACE,
    };
    Tier::new(vec![Store::new(info, Arc::new(objects))], settings, environment.clock.clone())
}

impl SlowObjects {
    /// Delays a request and its response, so that a fault can come before or after the request's effect.
    fn delayed<'a, T: Send + 'a>(
        &'a self,
        send: impl FnOnce() -> Request<'a, T> + Send + 'a,
    ) -> Request<'a, T> {
        let request = async move {
            sleep(self.dice.latency(self.latency).min(LATENCY_MAX)).await;
            let silent_until = *self.silent_until.lock();
            sleep_until(silent_until).await;
            let outcome = send().await;
            sleep(self.dice.latency(self.latency).min(LATENCY_MAX)).await;
            outcome
        };
        request.boxed()
    }
}

impl ObjectStore for SlowObjects {
    fn put<'a>(&'a self, name: &'a str, content: Vec<Bytes>, attributes: Attributes) -> Request<'a, ()> {
        self.delayed(|| self.objects.put(name, content, attributes))
    }

    fn begin<'a>(&'a self, name: &'a str, attributes: Attributes) -> Request<'a, Box<dyn Upload>> {
        self.delayed(|| self.objects.begin(name, attributes))
    }

    fn get<'a>(&'a self, name: &'a str, range: Range<u64>) -> Request<'a, Bytes> {
        self.delayed(|| self.objects.get(name, range))
    }

    fn delete<'a>(&'a self, name: &'a str) -> Request<'a, ()> {
        self.delayed(|| self.objects.delete(name))
    }

    fn list<'a>(&'a self, prefix: &'a str) -> Request<'a, Vec<(String, u64)>> {
        self.delayed(|| self.objects.list(prefix))
    }
}
