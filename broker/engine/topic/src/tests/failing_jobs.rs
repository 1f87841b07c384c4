//! Tests the backoff of a topic's background jobs. A compaction fails while its ledger would have more replicas than bookies.

use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_log::failing_jobs::Failing;
use magnetar_broker_log::managed_ledger::Quorums;

use crate::policies::{Fixed, TopicPolicies};
use crate::testing::*;
use crate::*;

fn failing(world: &World) -> Option<Failing> {
    world.env.managed_ledgers.failing_jobs.of(TOPIC).into_iter().find(|job| job.kind == "compaction")
}

async fn until_failures(world: &World, failures: u64) {
    until("the compaction fails", || async { failing(world).is_some_and(|job| job.failures == failures) })
        .await;
}

/// Returns a topic whose automatic compaction has failed once. A reload removes the cause.
async fn with_failed_compaction() -> (World, Handle) {
    let mut world = World::start().await;
    let policies = TopicPolicies { compaction_threshold: Some(1), ..TopicPolicies::default() };
    world.env.policies = Arc::new(Fixed(policies.clone()));
    let topic = world.topic().await;
    until("the topic has its compaction cursor", || async { topic.at_rest().await.unwrap().is_some() }).await;
    let mut producer = Peer::producing(&topic).await;
    producer.send_with("value", keyed("key"));
    producer.receipt().await;
    let quorums = Some(Quorums { ensemble: 4, write: 4, ack: 2 });
    topic.set_policies(TopicPolicies { quorums, ..policies });
    until_failures(&world, 1).await;
    (world, topic)
}

#[tokio::test]
async fn a_failing_compaction_backs_off_across_a_reload_until_an_operator_triggers_it() {
    let (world, topic) = with_failed_compaction().await;
    world.clock.advance(Duration::from_secs(200));
    until_failures(&world, 2).await;

    let topic = world.reload(&topic).await;
    world.clock.advance(Duration::from_secs(30));
    until("the topic is at rest", || async { topic.at_rest().await.unwrap().is_some() }).await;
    assert_eq!(topic.compaction_status().await.unwrap().status, CompactionState::NotRun);
    assert_eq!(failing(&world).map(|job| job.failures), Some(2));

    topic.compact().await.unwrap();
    until("the failure is forgotten", || async { failing(&world).is_none() }).await;
    assert_eq!(topic.compaction_status().await.unwrap().status, CompactionState::Success);
}

#[tokio::test]
async fn why_blames_a_failing_compaction_and_the_deletion_of_the_topic_ends_it() {
    let (world, topic) = with_failed_compaction().await;
    let mut why = topic.why(None).await.unwrap();
    let before = why.because.clone();
    why.add_jobs(Vec::from_iter(failing(&world).map(FailingJob::from)));
    assert!(why.because.contains("the background job \"compaction\" has failed once"), "{}", why.because);
    assert!(why.evidence["oldestMessage"]["keptBy"].as_str().unwrap().contains("has failed once"));
    assert_eq!(why.take_jobs().len(), 1);
    assert_eq!(why.because, before);

    topic.close(CloseReason::Delete { force: true }).await.unwrap();
    assert!(failing(&world).is_none());
}

#[tokio::test]
async fn why_has_the_error_of_a_compaction_only_through_a_job_that_does_not_withhold_it() {
    let (world, topic) = with_failed_compaction().await;
    let mut job = FailingJob::from(failing(&world).unwrap());
    let error = job.error.clone();
    let shows_error = async |job: &FailingJob| {
        let mut why = topic.why(None).await.unwrap();
        why.add_jobs(vec![job.clone()]);
        why.because.contains(&error) || why.evidence.to_string().contains(&error)
    };
    assert!(shows_error(&job).await);
    job.withhold_error();
    assert!(!shows_error(&job).await);

    // The topic still knows the outcome after new policies have ended the job.
    topic.set_policies(TopicPolicies::default());
    assert!(!shows_error(&job).await);
}
