//! Asks the broker for what a command line leaves out: the cluster's name, and whether a topic exists and has partitions.

use anyhow::{Context, Result, bail};
use serde_json::Value;

use super::verb::{ArgKind, IS_PARTITIONED};
use super::{Refused, Request, Rest, topic_path};

impl Request {
    /// Returns the request with the values that only the broker knows. Blocks.
    pub fn completed(mut self, rest: &Rest) -> Result<Request> {
        let what = self.what.clone();
        self.look_up(rest).context(what)?;
        Ok(self)
    }

    fn look_up(&mut self, rest: &Rest) -> Result<()> {
        if let Some(arg) = self.verb.omitted_cluster(&self.values) {
            let clusters: Vec<String> = rest.get("/admin/v2/clusters")?;
            let [cluster] = &clusters[..] else {
                let place = match arg.place {
                    ArgKind::Positional => "as an argument".to_owned(),
                    _ => format!("with --{}", arg.name),
                };
                bail!("the broker knows the clusters {}; name one {place}", clusters.join(", "));
            };
            self.values.set_looked_up(arg.name, cluster.clone());
            self.call = self.verb.call(&self.values)?;
        }
        let needs_partitions = self.verb.instead.is_some_and(|(name, _)| name == IS_PARTITIONED);
        if let Some(topic) = self.values.find("topic").filter(|_| needs_partitions || self.verb.expects_topic)
        {
            let found = rest.get::<Value>(&format!("{}/partitions", topic_path(topic)?));
            match Refused::tolerate(404, found) {
                Ok(Some(found)) if needs_partitions && found["partitions"].as_u64() > Some(0) => {
                    self.values.set_looked_up(IS_PARTITIONED, String::new());
                    self.call = self.verb.call(&self.values)?;
                }
                Ok(None) if self.verb.expects_topic && !is_scalable(rest, topic)? => {
                    self.warnings.push(format!(
                        "The topic {topic} does not exist. The policy applies once it is created."
                    ));
                }
                // The command itself reports a refusal.
                _ => {}
            }
        }
        Ok(())
    }
}

fn is_scalable(rest: &Rest, topic: &str) -> Result<bool> {
    let path = topic_path(topic)?;
    let name = path.splitn(5, '/').last().unwrap_or_default();
    Ok(rest.text(&format!("/admin/v2/scalable/{name}")).is_ok())
}
