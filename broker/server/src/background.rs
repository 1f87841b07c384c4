//! Starts a broker's background work, and gives each job the parts that it uses.

use std::sync::Arc;

use magnetar_broker_backup::{DetachRestored, ScheduledBackups};
use magnetar_broker_cluster::balance::job::BalanceBundles;
use magnetar_broker_cluster::jobs;
use magnetar_broker_cluster::ownership::Cluster;
use magnetar_broker_cluster::rates::ShareRates;
use magnetar_broker_core::clients::SampleRates;
use magnetar_broker_core::coordinator::GrowCoordinators;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_core::transactions;
use magnetar_broker_kafka::KafkaProtocol;
use magnetar_broker_maintenance::bookie_pools::{FollowBookiePools, ReserveBookieGroups};
use magnetar_broker_maintenance::deletion::{ResumeDeletions, ResumeUserDeletions};
use magnetar_broker_maintenance::idle::UnloadIdleTopics;
use magnetar_broker_maintenance::inventory::group_lag::ReportOffsets;
use magnetar_broker_maintenance::inventory::history::RecordHistory;
use magnetar_broker_maintenance::metadata_space::MeasureMetadataSpace;
use magnetar_broker_maintenance::object_sweep::SweepObjects;
use magnetar_broker_maintenance::readers::RegisterOlderReaders;
use magnetar_broker_maintenance::secrets::SealSecrets;
use magnetar_broker_maintenance::storage_quotas::{
    DivideDisks, FollowDiskShares, MeasureStorage, ReportStorage,
};
use magnetar_broker_maintenance::unloaded::{Maintenance, Upkeep, assign_bundles};
use magnetar_broker_maintenance::usage::{MeasureUsage, WriteUsage};
use magnetar_broker_queue::QueueLayer;
use magnetar_broker_scalable::{ResumeOperations, run_maintenance};
use magnetar_broker_topic::replication::Replicators;
use magnetar_common::shutdown::Signal;
use magnetar_common::topic_name::NamespaceName;

/// Starts the work that a broker does with or without a cluster.
pub(crate) fn start(service: &Arc<BrokerService>, replicators: Arc<dyn Replicators>, stop: &Signal) {
    let BrokerService { node, deletions, inventory, storage, .. } = &**service;
    if let Some(idle) = node.config.idle_topics {
        jobs::spawn(node, stop, UnloadIdleTopics::after(idle));
    }
    jobs::spawn(node, stop, ResumeDeletions::new(deletions));
    jobs::spawn(node, stop, ResumeUserDeletions::new(deletions));
    if node.tier.is_some() {
        jobs::spawn(node, stop, SweepObjects);
        jobs::spawn(node, stop, ScheduledBackups::new(service));
        jobs::spawn(node, stop, DetachRestored::new(service));
    }
    if !node.config.secret_keys.is_empty() {
        jobs::spawn(node, stop, SealSecrets);
    }
    jobs::spawn(node, stop, SampleRates::new(&service.clients));
    jobs::spawn(node, stop, RecordHistory::new(inventory));
    if service.serves(KafkaProtocol::NAME) || node.cluster.is_some() {
        jobs::spawn(node, stop, ReportOffsets::new(inventory));
    }
    let upkeep = Upkeep {
        node: Arc::clone(node),
        unloaded: Arc::clone(&inventory.unloaded),
        deletions: Arc::clone(deletions),
        replicators,
    };
    jobs::spawn(node, stop, Maintenance::new(upkeep));
    jobs::spawn_until(stop, Arc::clone(node).follow_topic_records());
    jobs::spawn(node, stop, register_older_readers(service));
    jobs::spawn(node, stop, FollowBookiePools::default());
    jobs::spawn(node, stop, ReserveBookieGroups::default());
    jobs::spawn(node, stop, MeasureMetadataSpace);
    jobs::spawn(node, stop, DivideDisks::new(inventory));
    jobs::spawn(node, stop, FollowDiskShares::new(node, &storage.quotas));
    jobs::spawn(node, stop, MeasureStorage::new(storage));
    jobs::spawn(node, stop, ReportStorage::new(storage));
    jobs::spawn(node, stop, WriteUsage(Arc::clone(&service.metering)));
    jobs::spawn(node, stop, MeasureUsage::new(&service.metering, storage));
    jobs::spawn_until(stop, Arc::clone(node).forget_deleted_namespaces());
    tokio::spawn(transactions::run(Arc::clone(&service.transactions), stop.clone()));
    tokio::spawn(run_maintenance(Arc::clone(service), stop.clone()));
}

/// Starts the further work of a broker that has registered in a cluster.
pub(crate) fn start_in_cluster(service: &Arc<BrokerService>, cluster: &Arc<Cluster>, stop: &Signal) {
    let node = &service.node;
    jobs::spawn(node, stop, BalanceBundles::of(Arc::clone(cluster)));
    jobs::spawn(node, stop, GrowCoordinators(Arc::clone(cluster)));
    jobs::spawn_until(stop, assign_bundles(Arc::clone(node), Arc::clone(cluster)));
    jobs::spawn(node, stop, ShareRates { rates: Arc::clone(&service.rates), cluster: Arc::clone(cluster) });
    jobs::spawn(node, stop, ResumeOperations::new(service));
}

fn register_older_readers(service: &Arc<BrokerService>) -> RegisterOlderReaders {
    let node = Arc::clone(&service.node);
    let protocols = service.protocols.clone();
    let queues = QueueLayer::of(service);
    let declared = move |namespace: &NamespaceName| {
        let mut readers = queues.declared_readers(namespace);
        for protocol in &protocols {
            readers.extend(protocol.declared_readers(&node, namespace)?);
        }
        Ok(readers)
    };
    RegisterOlderReaders::new(&service.readers, Box::new(declared))
}
