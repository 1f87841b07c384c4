//! The faults that last for a whole run, and that leave every server alive.

use std::time::Duration;

use clap::ValueEnum;

use crate::clients::Context;
use crate::dice::Dice;
use crate::plan::{Fault, Node};
use crate::world::{now, sleep};

/// Each variant names what one broker loses, unless it speaks of all brokers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum LastingFault {
    Metadata,
    Bookies,
    Brokers,
    MetadataAndBrokers,
    AllServers,
    /// The broker and one bookie lose all other servers, as in the loss of a zone.
    Zone,
    /// Two of three brokers lose all other servers.
    TwoBrokers,
    /// The broker's watches fall silent, while its requests are served.
    Watches,
    /// The broker's link to the bookies goes down and up every few seconds.
    FlappingBookies,
    MetadataOfAll,
    BookiesOfAll,
    /// The object store responds to no broker.
    ObjectStoreOfAll,
}

impl LastingFault {
    pub(crate) fn of_seed(seed: u64) -> Self {
        let all = Self::value_variants();
        all[(seed % all.len() as u64) as usize]
    }

    /// Returns whether the fault hits all brokers, so that none can take over.
    pub(super) fn is_common(self) -> bool {
        matches!(self, Self::MetadataOfAll | Self::BookiesOfAll | Self::ObjectStoreOfAll)
    }

    /// Returns whether the fault hits only a store that publishing on an open ledger does not need.
    pub(super) fn spares_publishing(self) -> bool {
        matches!(self, Self::MetadataOfAll | Self::ObjectStoreOfAll)
    }

    pub(super) fn duration(self) -> Duration {
        Duration::from_secs(if self == Self::FlappingBookies { 70 } else { 35 })
    }

    /// Injects the fault, and returns when it has ended.
    pub(super) async fn inject(self, context: &Context, dice: &Dice) {
        let cluster = &context.plan.cluster;
        let broker = Node::Broker(dice.index(cluster.brokers));
        let brokers = Vec::from_iter((0..cluster.brokers).map(Node::Broker));
        let bookies = Vec::from_iter((0..cluster.bookies).map(Node::Bookie));
        let peers = Vec::from_iter(brokers.iter().copied().filter(|peer| *peer != broker));
        let metadata = vec![Node::Metadata];
        let duration = self.duration();
        let cut = |node, from, duration| Fault::Partition { node, from, one_way: false, duration };
        let servers = [&brokers[..], &bookies, &metadata].concat();
        let isolate = |side: &[Node]| {
            let others = Vec::from_iter(servers.iter().copied().filter(|server| !side.contains(server)));
            Vec::from_iter(side.iter().map(|node| cut(*node, others.clone(), duration)))
        };
        let faults = match self {
            Self::Metadata => vec![cut(broker, metadata, duration)],
            Self::Bookies => vec![cut(broker, bookies, duration)],
            Self::Brokers => vec![cut(broker, peers, duration)],
            Self::MetadataAndBrokers => vec![cut(broker, [metadata, peers].concat(), duration)],
            Self::AllServers => isolate(&[broker]),
            Self::Zone => isolate(&[broker, Node::Bookie(0)]),
            Self::TwoBrokers => isolate(&[broker, peers[0]]),
            Self::Watches => vec![Fault::SilenceWatches { node: broker, duration }],
            Self::MetadataOfAll if dice.percent(50) => vec![cut(Node::Metadata, brokers, duration)],
            Self::MetadataOfAll => vec![cut(Node::Metadata, [brokers, bookies].concat(), duration)],
            Self::BookiesOfAll => {
                brokers.iter().map(|broker| cut(*broker, bookies.clone(), duration)).collect()
            }
            Self::ObjectStoreOfAll => vec![Fault::SilenceStore { duration }],
            Self::FlappingBookies => {
                let end = now() + duration;
                while now() < end {
                    inject_all(context, &[cut(broker, bookies.clone(), dice.millis(2_000..=6_000))]).await;
                    sleep(dice.millis(2_000..=6_000)).await;
                }
                return;
            }
        };
        inject_all(context, &faults).await;
    }
}

async fn inject_all(context: &Context, faults: &[Fault]) {
    for fault in faults {
        tracing::info!("the fault begins: {fault:?}");
    }
    let injections = Vec::from_iter(faults.iter().map(|fault| context.cluster.inject(fault)));
    futures::future::try_join_all(injections).await.expect("no storage is lost");
}
