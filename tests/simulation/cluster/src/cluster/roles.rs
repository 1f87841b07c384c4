//! The main functions of a simulated broker and bookie. They assemble the same parts as the `magnetar` binary.

use std::error::Error;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use magnetar_bookie::JournalDevice;
use magnetar_bookie::simulated::ThreadlessBookie;
use magnetar_broker_log::managed_ledger::LedgerGrowth;
use magnetar_broker_metadata::config::{BrokerConfig, Membership};
use magnetar_broker_server::{AmqpPorts, Broker, Protocols, RocketMqSettings, RocketMqTiming, Stores};
use magnetar_broker_server::{KafkaConfig, KafkaPort, OpenWirePorts};
use magnetar_common::Environment;
use magnetar_common::identity::{AuthConfig, Roles};
use magnetar_common::metadata::SharedMetadata;
use magnetar_ledger::replication::{AutoRecovery, DamageReporter, Settings};
use magnetar_ledger::{Client, ClientConfig};

use super::objects::ObjectServer;
use super::{AMQP_PORT, HTTP_PORT, KAFKA_PORT, OPENWIRE_PORT, PULSAR_PORT, ROCKETMQ_PORT, Server};
use crate::dice::Dice;
use crate::plan::{ClusterPlan, Node, Plan};
use crate::world::{sleep, within};

pub(super) const BOOKIE_PORT: u16 = 3181;

type Exit = Result<(), Box<dyn Error + Send + Sync>>;

pub(super) async fn run(
    server: Arc<Server>,
    plan: Arc<Plan>,
    environment: Environment,
    metadata: SharedMetadata,
    objects: ObjectServer,
) -> Exit {
    magnetar_common::cluster::initialize(&metadata, &*environment.random).await?;
    let ledgers = Client::new(Arc::clone(&metadata), environment.clone(), ClientConfig::default()).await?;
    if let Node::Broker(_) = server.node {
        let config = broker_config(&server, &plan.cluster)?;
        let tier = plan.cluster.store.map(|store| super::objects::tier(objects, store, &environment));
        let amqp = AmqpPorts { plain: plan.has_amqp().then_some(AMQP_PORT), tls: None };
        let rocketmq = RocketMqSettings {
            port: plan.has_rocketmq().then_some(ROCKETMQ_PORT),
            timing: RocketMqTiming { check_interval: Duration::from_secs(6), ..Default::default() },
            ..Default::default()
        };
        let kafka = Some(KafkaConfig {
            port: Some(KafkaPort { number: KAFKA_PORT, advertise: None }),
            tls_port: None,
            namespace: "public/default".parse()?,
            partitions: 1,
        });
        let openwire =
            OpenWirePorts { plain: plan.cluster.has_all_protocols.then_some(OPENWIRE_PORT), tls: None };
        let protocols = Protocols { kafka, amqp, rocketmq, openwire };
        let broker =
            Broker::start(config, protocols, Stores { metadata, ledgers, tier }, environment).await?;
        server.state.lock().service = Arc::downgrade(broker.service());
        server.state.lock().is_ready = true;
        server.terminate.notified().await;
        broker.shutdown().await;
        Ok(())
    } else {
        run_bookie(&server, &plan.cluster, environment, metadata, ledgers).await
    }
}

fn broker_config(server: &Server, plan: &ClusterPlan) -> Result<BrokerConfig, Box<dyn Error + Send + Sync>> {
    let [ensemble, write_quorum, ack_quorum] = plan.quorums;
    // The operators and the servers send no credentials.
    let operator = "operator".to_owned();
    let roles = Roles { superusers: vec![operator.clone()], anonymous: Some(operator), ..Roles::default() };
    let defaults = BrokerConfig::default();
    let Node::Broker(index) = server.node else { unreachable!("only brokers have this configuration") };
    let mut dispatch_limits = defaults.dispatch_limits;
    if let Some(entries) = plan.look_ahead {
        dispatch_limits.look_ahead_per_consumer = entries;
    }
    Ok(BrokerConfig {
        dispatch_limits,
        cursor_chains: plan.thresholds.cursor_chains.unwrap_or(defaults.cursor_chains),
        compaction_bytes: plan.thresholds.compaction_bytes.unwrap_or(defaults.compaction_bytes),
        awaited_topics_max: plan.thresholds.awaited_topics_max.unwrap_or(defaults.awaited_topics_max),
        memory_bytes: plan.memory_bytes.unwrap_or(defaults.memory_bytes),
        auth: plan.has_users.then(|| AuthConfig { roles, ..AuthConfig::default() }),
        cluster: server.cluster.into(),
        membership: if plan.is_alone { Membership::Alone } else { Membership::Cluster { lease: plan.lease } },
        bind: server.host.address,
        rack: (plan.racks > 1).then(|| format!("rack-{}", index % plan.racks)),
        pool: if plan.pooled_bookies > 0 && index == 0 {
            crate::bookie_pools::POOL.parse().expect("a pool name")
        } else {
            Default::default()
        },
        broker_port: PULSAR_PORT,
        http_port: HTTP_PORT,
        ensemble,
        write_quorum,
        ack_quorum,
        tail_cache_bytes: plan.tail_cache_bytes,
        idle_topics: plan.idle_topics,
        ledger_entries_max: plan.ledger_entries_max,
        ledger_age_max: plan.ledger_age_max,
        // As on the command line, only the default limits grow.
        ledger_growth: LedgerGrowth {
            entries: plan.ledger_entries_max == defaults.ledger_entries_max,
            age: plan.ledger_age_max == defaults.ledger_age_max,
        },
        ..defaults
    })
}

pub(super) fn bookie_config(server: &Server, plan: &ClusterPlan) -> magnetar_bookie::Config {
    let Node::Bookie(index) = server.node else { unreachable!("only bookies have this configuration") };
    let ledger_dirs = (0..plan.ledger_disks).map(|disk| format!("/ledgers-{disk}").into()).collect();
    let defaults = magnetar_bookie::Config::new("/journal".into(), ledger_dirs);
    magnetar_bookie::Config {
        bind: SocketAddr::new(server.host.address, BOOKIE_PORT),
        rack: (plan.racks > 1).then(|| format!("/rack-{}", index % plan.racks)),
        pool: if index < plan.pooled_bookies {
            crate::bookie_pools::POOL.parse().expect("a pool name")
        } else {
            Default::default()
        },
        segment_bytes: 64 << 10,
        // The second bookie uses direct I/O with asynchronous writes, and the others buffered writes.
        journal_device: if index == 1 { JournalDevice::Uring } else { JournalDevice::Auto },
        free_bytes_min: 1 << 20,
        capacity_bytes: plan.elastic.map(|elastic| elastic.capacity_bytes),
        gc_interval: plan.gc_interval,
        gc_grace: Duration::from_secs(3),
        merge_interval: plan.thresholds.merge_interval.unwrap_or(defaults.merge_interval),
        lease_ttl: plan.lease,
        // The third bookie has two journals, and so two shards.
        extra_journal_dirs: Vec::from_iter(
            matches!(server.node, Node::Bookie(2)).then(|| "/extra-journal".into()),
        ),
        ..defaults
    }
}

async fn run_bookie(
    server: &Server,
    plan: &ClusterPlan,
    environment: Environment,
    metadata: SharedMetadata,
    ledgers: Client,
) -> Exit {
    let dice = Dice::new(environment.random.next_u64());
    let bookie = ThreadlessBookie::start(bookie_config(server, plan), metadata, environment).await?;
    let defaults = Settings::default();
    let settings = Settings {
        lost_bookie_delay: plan.lost_bookie_delay,
        open_ledger_grace: Duration::from_secs(5),
        // A run stores too little to reach the default.
        rebalance_bytes_min: 0,
        lease_ttl: plan.lease,
        integrity_interval: server.state.lock().integrity_interval.unwrap_or(defaults.integrity_interval),
        ..defaults
    };
    let id = bookie.bookie().id().clone();
    let damage = bookie.bookie().damage();
    server.state.lock().damage = Some(Arc::downgrade(&damage));
    server.state.lock().is_ready = true;
    let reporter = DamageReporter::new(ledgers.clone(), id.clone(), damage, settings.open_ledger_grace);
    let recovery = AutoRecovery::start(ledgers, id, settings);
    let scrub = async {
        loop {
            server.scrub.notified().await;
            bookie.scrub();
        }
    };
    let recover = async {
        let running = recovery.await?;
        let mut draining = running.draining();
        loop {
            bookie.bookie().set_draining(*draining.borrow_and_update());
            draining.changed().await?;
        }
    };
    tokio::select! {
        exit = recover => return exit,
        () = reporter.run() => {}
        () = scrub => {}
        () = drive_disks(server, &bookie, &dice, plan.sync_latency) => {}
        error = bookie.bookie().failed() => return Err(error.into()),
        () = server.terminate.notified() => {}
    }
    bookie.flush();
    Ok(())
}

/// Takes the place of the bookie's journal and flush threads. This function never returns.
async fn drive_disks(server: &Server, bookie: &ThreadlessBookie, dice: &Dice, sync_latency: Duration) {
    loop {
        within(Duration::from_secs(1), server.host.received.notified()).await;
        sleep(dice.latency(sync_latency)).await;
        bookie.sync_journal();
        if dice.percent(2) {
            bookie.flush();
        }
    }
}
