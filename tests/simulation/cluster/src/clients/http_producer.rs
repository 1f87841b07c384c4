//! A producer that publishes over HTTP, and repeats its request until every message is stored.

use magnetar_test_history::{Event, Position};
use serde_json::{Value, json};

use super::application::{Application, Turn};
use super::pulsar::producer::producer_name;
use super::{Context, Retry};
use crate::content::{Content, LABEL};
use crate::dice::Dice;
use crate::plan::{ProducerPlan, StepId};

/// Returns when all of the producer's messages are stored.
pub(crate) async fn produce(context: &Context, dice: &Dice, step: StepId, plan: &ProducerPlan) {
    let mut application = Application::new(context, dice, step, plan);
    while !application.is_finished() || application.next_round().await {
        let Turn::Burst = application.next_turn().await else { continue };
        let mut pending =
            Vec::from_iter(application.burst().iter().map(|key| application.create(key, false, None)));
        while let Err(retry) = publish(context, dice, plan, &mut pending).await {
            retry.back_off(dice).await;
        }
    }
}

/// Publishes `pending`, and removes the messages up to the first that failed.
async fn publish(
    context: &Context,
    dice: &Dice,
    plan: &ProducerPlan,
    pending: &mut Vec<Content>,
) -> Result<(), Retry> {
    let topic = &context.plan.topics[plan.topic];
    let partition =
        if topic.partitions == 0 { String::new() } else { format!("/partitions/{}", plan.partition) };
    let message = |content: &Content| {
        json!({
            "key": content.key,
            "payload": String::from_utf8_lossy(&content.value()),
            "properties": { LABEL: content.label() },
            "sequenceId": dice.index(1_000),
        })
    };
    // A request can state any producer's name and any sequence id.
    let name = producer_name(dice.pick(&Vec::from_iter(context.plan.producers().map(|(step, _)| step))));
    let body = json!({ "producerName": name, "messages": Vec::from_iter(pending.iter().map(message)) });
    let response =
        context.attempt("POST", &format!("/topics/persistent/{}{partition}", topic.path()), &body).await?;
    let results = response.body["messagePublishResults"].as_array().map_or(&[][..], Vec::as_slice);
    for result in results.iter().take_while(|result| result["errorCode"] == 0) {
        let message = pending.remove(0).message;
        context.history.record(Event::Stored {
            message,
            partition: plan.partition,
            position: position(result),
        });
    }
    if pending.is_empty() { Ok(()) } else { Err(Retry(format!("{} {}", response.status, response.body))) }
}

fn position(result: &Value) -> Option<Position> {
    let mut fields = result["messageId"].as_str()?.split(':');
    Some(Position::Entry {
        ledger: fields.next()?.parse().ok()?,
        entry: fields.next()?.parse().ok()?,
        index: 0,
    })
}
