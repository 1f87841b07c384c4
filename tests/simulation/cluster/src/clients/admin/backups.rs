//! Creates, verifies, prunes and restores backups.

use std::time::Duration;

use hyper::StatusCode;
use magnetar_test_history::Rule;
use serde_json::Value;

use super::NO_BODY;
use crate::clients::{Context, Retry};
use crate::cluster::HTTP_PORT;
use crate::dice::Dice;
use crate::plan::TopicId;
use crate::world::within;

const JOB_TIMEOUT: Duration = Duration::from_secs(100);

impl Context {
    /// Backs up the cluster or a topic's namespace, and requires that the newest backup can be read after pruning.
    pub(super) async fn back_up(&self, dice: &Dice, topic: TopicId) {
        let namespace = format!("?namespace={}", self.plan.topics[topic].namespace);
        // The namespace may be deleted just now, and a fault may fail the job.
        if self.job(&format!("backups{}", dice.pick(&["", &namespace]))).await.is_err() {
            return;
        }
        if dice.percent(50) {
            _ = self.job("backups/prune?keep=1").await;
        }
        while let Err(error) = self.job("backups/verify?id=latest").await {
            if error.contains("is damaged") {
                return self.history.wrong(Rule::NothingLost, format!("a backup is unusable: {error}"));
            }
            Retry(error).back_off(dice).await;
        }
    }

    /// Backs up a topic's namespace, deletes it, and restores it. No client may notice that.
    pub(crate) async fn restore(&self, dice: &Dice, topic: TopicId) {
        let namespace = &self.plan.topics[topic].namespace;
        let backup = self.finished_job(dice, &format!("backups?namespace={namespace}")).await;
        let deletion = format!("{}?force=true", self.namespace_path(topic));
        self.admin_until("DELETE", &deletion, NO_BODY, StatusCode::NOT_FOUND).await;
        let id = backup["id"].as_str().expect("a backup has a name");
        self.finished_job(dice, &format!("backups/restore?id={id}")).await;
    }

    async fn finished_job(&self, dice: &Dice, path: &str) -> Value {
        loop {
            match self.job(path).await {
                Ok(result) if result["problems"].is_null() => return result,
                Ok(result) => Retry(result.to_string()).back_off(dice).await,
                Err(error) => Retry(error).back_off(dice).await,
            }
        }
    }

    /// Runs a job, and returns the result or the error in the last line of the response. The command line has no timeout
    /// for a job, and a user would give it far more time than a request.
    pub(crate) async fn job(&self, path: &str) -> Result<Value, String> {
        let broker = self.any_broker(HTTP_PORT);
        let response = within(JOB_TIMEOUT, self.exchange(&broker, "POST", path, NO_BODY)).await;
        let mut last = match response.ok_or("the job timed out")?.map_err(|Retry(reason)| reason)?.body {
            Value::String(lines) => {
                lines.lines().last().and_then(|line| line.parse().ok()).unwrap_or_default()
            }
            line => line,
        };
        self.history.note(format!("{path} returned {last}"));
        last.get_mut("result").map(Value::take).ok_or_else(|| last.to_string())
    }
}
