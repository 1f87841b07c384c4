//! Indexes the bindings of one virtual host, and finds the queues for a message. No IO.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use magnetar_proto_amqp::{Table, Value, table};

use super::arguments::Arguments;
use super::patterns::Patterns;
use super::records::{Binding, Destination, Exchange, ExchangeKind, ExchangeRecord, PREDECLARED, Queue};
use crate::message::DURATION_MS_MAX;

pub(crate) struct VirtualHost {
    pub(crate) exchanges: BTreeMap<String, Arc<Exchange>>,
    pub(crate) queues: BTreeMap<String, Arc<Queue>>,
    /// The bindings by the name and the id of their source.
    sources: BTreeMap<String, BTreeMap<u64, Source>>,
    /// The size of all records.
    pub(crate) bytes: usize,
}

/// The bindings that start at one exchange.
#[derive(Default)]
struct Source {
    /// The destinations of each binding key, with the arguments of their bindings.
    by_key: BTreeMap<String, BTreeMap<Destination, Vec<Arguments>>>,
    patterns: Patterns,
}

/// The queues that get a copy of a message. No queue occurs twice.
#[derive(Default)]
pub(crate) struct Route {
    pub(crate) queues: Vec<Arc<Queue>>,
    pub(crate) delay_ms: u64,
}

fn predeclared((name, kind): (&str, &str)) -> (String, Arc<Exchange>) {
    let record =
        ExchangeRecord { name: name.into(), kind: kind.into(), durable: true, ..ExchangeRecord::default() };
    (name.into(), Exchange::new(record).expect("the predeclared exchanges are valid"))
}

impl Default for VirtualHost {
    fn default() -> Self {
        let exchanges = PREDECLARED.map(predeclared).into();
        VirtualHost { exchanges, queues: BTreeMap::new(), sources: BTreeMap::new(), bytes: 0 }
    }
}

impl VirtualHost {
    pub(super) fn insert_exchange(&mut self, exchange: Arc<Exchange>) {
        let name = exchange.record.name.clone();
        self.index(&Destination::Exchange(name.clone()), &exchange.record.bindings);
        self.exchanges.insert(name, exchange);
    }

    pub(super) fn insert_queue(&mut self, queue: Arc<Queue>) {
        self.index(&Destination::Queue(queue.name().into()), &queue.record.bindings);
        self.queues.insert(queue.name().into(), queue);
    }

    pub(super) fn remove(&mut self, destination: &Destination) {
        match destination {
            Destination::Queue(name) => {
                let Some(queue) = self.queues.remove(name) else { return };
                self.unindex(destination, &queue.record.bindings);
            }
            Destination::Exchange(name) => {
                let Some(exchange) = self.exchanges.remove(name) else { return };
                self.unindex(destination, &exchange.record.bindings);
                self.exchanges
                    .extend(PREDECLARED.into_iter().filter(|(known, _)| known == name).map(predeclared));
            }
        }
    }

    fn index(&mut self, destination: &Destination, bindings: &[Binding]) {
        for binding in bindings {
            let source =
                self.sources.entry(binding.source.clone()).or_default().entry(binding.source_id).or_default();
            source.patterns.insert(&binding.key);
            let destinations = source.by_key.entry(binding.key.clone()).or_default();
            destinations.entry(destination.clone()).or_default().push(binding.arguments.clone());
        }
    }

    fn unindex(&mut self, destination: &Destination, bindings: &[Binding]) {
        for binding in bindings {
            let Some(by_id) = self.sources.get_mut(&binding.source) else { continue };
            let Some(source) = by_id.get_mut(&binding.source_id) else { continue };
            let Some(destinations) = source.by_key.get_mut(&binding.key) else { continue };
            destinations.remove(destination);
            if destinations.is_empty() {
                source.by_key.remove(&binding.key);
                source.patterns.remove(&binding.key);
            }
            by_id.retain(|_, source| !source.by_key.is_empty());
            if by_id.is_empty() {
                self.sources.remove(&binding.source);
            }
        }
    }

    fn source(&self, exchange: &ExchangeRecord) -> Option<&Source> {
        self.sources.get(&exchange.name)?.get(&exchange.id)
    }

    /// Returns the key, the destination and the arguments of each binding that starts at the exchange.
    pub(crate) fn bindings_from<'a>(
        &'a self,
        exchange: &ExchangeRecord,
    ) -> impl Iterator<Item = (&'a str, &'a Destination, &'a Arguments)> + use<'a> {
        let by_key = self.source(exchange).into_iter().flat_map(|source| &source.by_key);
        by_key.flat_map(|(key, destinations)| {
            destinations
                .iter()
                .flat_map(move |(to, all)| all.iter().map(move |arguments| (&**key, to, arguments)))
        })
    }

    /// Routes a message. The headers `CC` and `BCC` hold further routing keys.
    pub(crate) fn route(&self, exchange: &Exchange, routing_key: &str, headers: &Table) -> Route {
        let further_keys = ["CC", "BCC"].into_iter().flat_map(|name| match headers.inner().get(name) {
            Some(Value::FieldArray(keys)) => keys.as_slice(),
            _ => &[],
        });
        let short_keys =
            further_keys.filter_map(table::as_text).filter(|key| key.len() <= usize::from(u8::MAX));
        let keys = BTreeSet::from_iter(short_keys.chain([routing_key]));
        let mut queues = BTreeSet::new();
        let mut visited = BTreeSet::from([&*exchange.record.name]);
        let mut pending = vec![exchange];
        let mut is_delayed = false;
        while let Some(exchange) = pending.pop() {
            is_delayed |= exchange.is_delaying;
            if exchange.record.name.is_empty() {
                queues.extend(&keys);
                continue;
            }
            let matched =
                self.source(&exchange.record).map(|source| source.matching(exchange.kind, &keys, headers));
            let matched = matched.unwrap_or_default();
            let mut next = Vec::from_iter(exchange.alternate.as_deref().filter(|_| matched.is_empty()));
            for destination in matched {
                match destination {
                    Destination::Queue(name) => _ = queues.insert(&**name),
                    Destination::Exchange(name) => next.push(name),
                }
            }
            let unvisited = next.into_iter().filter(|name| visited.insert(name));
            pending.extend(unvisited.filter_map(|name| self.exchanges.get(name)).map(|exchange| &**exchange));
        }
        let delay = headers.inner().get("x-delay").filter(|_| is_delayed).map(table::value_to_json);
        let delay_ms = delay.and_then(|delay| delay.as_u64().or_else(|| delay.as_str()?.parse().ok()));
        Route {
            queues: queues.into_iter().filter_map(|name| self.queues.get(name).cloned()).collect(),
            delay_ms: delay_ms.unwrap_or(0).min(DURATION_MS_MAX),
        }
    }
}

impl Source {
    fn matching(&self, kind: ExchangeKind, keys: &BTreeSet<&str>, headers: &Table) -> Vec<&Destination> {
        let of_key = |key: &str| self.by_key.get(key).into_iter().flat_map(BTreeMap::keys);
        match kind {
            ExchangeKind::Direct => keys.iter().flat_map(|key| of_key(key)).collect(),
            ExchangeKind::Fanout => self.by_key.values().flat_map(BTreeMap::keys).collect(),
            ExchangeKind::Topic => {
                let patterns = BTreeSet::from_iter(keys.iter().flat_map(|key| self.patterns.matching(key)));
                patterns.into_iter().flat_map(of_key).collect()
            }
            ExchangeKind::Headers => {
                let headers = table::to_json(headers);
                let all = self.by_key.values().flatten();
                let matching =
                    all.filter(|(_, bindings)| bindings.iter().any(|wanted| headers_match(wanted, &headers)));
                matching.map(|(destination, _)| destination).collect()
            }
        }
    }
}

/// Compares a binding's arguments with a message's headers. An argument without a value only needs its header to exist.
fn headers_match(wanted: &Arguments, headers: &Arguments) -> bool {
    let mode = wanted.get("x-match").and_then(|mode| mode.as_str()).unwrap_or("all");
    let is_compared =
        |name: &str| name != "x-match" && (mode.ends_with("-with-x") || !name.starts_with("x-"));
    let compared = wanted.iter().filter(|(name, _)| is_compared(name));
    let mut results = compared
        .map(|(name, value)| headers.get(name).is_some_and(|found| value.is_null() || found == value));
    if mode.starts_with("any") { results.any(|is_match| is_match) } else { results.all(|is_match| is_match) }
}
