//! Generates names for producers that do not specify one.

use std::sync::atomic::{AtomicU64, Ordering};

/// A generator of producer names that are unique in the cluster.
#[derive(Debug)]
pub struct ProducerNames {
    prefix: String,
    next: AtomicU64,
}

impl ProducerNames {
    /// Creates a generator. `prefix` must differ from that of every other broker and every earlier start of
    /// this broker, for example `<cluster>-<start counter>`.
    pub fn new(prefix: impl Into<String>) -> Self {
        ProducerNames { prefix: prefix.into(), next: AtomicU64::new(0) }
    }

    pub(crate) fn next(&self) -> String {
        format!("{}-{}", self.prefix, self.next.fetch_add(1, Ordering::Relaxed))
    }

    /// Returns whether a broker of this cluster has generated the name, which only one producer then uses.
    pub(super) fn is_generated(&self, name: &str) -> bool {
        let cluster = without_number(name).and_then(without_number);
        cluster.is_some() && cluster == without_number(&self.prefix)
    }
}

fn without_number(name: &str) -> Option<&str> {
    let (rest, number) = name.rsplit_once('-')?;
    number.parse::<u64>().is_ok().then_some(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_generated_name_is_recognised_by_every_broker_of_its_cluster() {
        let names = ProducerNames::new("eu-1-7");
        assert!(names.is_generated(&ProducerNames::new("eu-1-3").next()));
        assert!(
            !["importer", "eu-1", "eu-1-7", "worker-1-2"].into_iter().any(|name| names.is_generated(name))
        );
    }
}
