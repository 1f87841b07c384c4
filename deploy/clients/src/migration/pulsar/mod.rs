//! Moves a namespace from a Pulsar cluster, by making that cluster replicate it here.
//!
//! This cluster retains every message until the migration ends, because a subscription may not exist here yet.

mod gaps;
mod policies;
mod survey;

use std::collections::BTreeSet;

use anyhow::{Context, Result, bail, ensure};
use magnetar_broker_topic::SourcePosition;
use magnetar_broker_topic::replication::PREFIX;
use magnetar_common::text::count;
use magnetar_common::topic_name::NamespaceName;
use magnetar_tools::admin::{Refused, Rest, encode, topic_path};
use serde_json::{Value, json};

use self::gaps::Comparison;
use self::survey::{EARLIEST, Partition, Survey};
use super::{Attempt, Report, Source};

/// The source's setting without which it redirects no client.
const CHECK_SETTING: &str = "clusterMigrationCheckDurationSeconds";
/// The lag up to which clients are redirected. Producers wait while the source sends the rest.
const REDIRECT_LAG_MAX: u64 = 10_000;
const URLS: [&str; 4] = ["serviceUrl", "serviceUrlTls", "brokerServiceUrl", "brokerServiceUrlTls"];
const NOT_COPIED: &str = "messages that their producers have excluded from replication are not copied";

/// Whether subscriptions move to their positions in the source. A position cannot move back, while the source may still
/// rewind it, so it is copied as late as possible.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Positions {
    Leave,
    Copy,
}

/// One of the two clusters.
struct Cluster {
    rest: Rest,
    name: String,
    settings: Value,
}

pub struct PulsarSource {
    source: Cluster,
    target: Cluster,
    namespace: NamespaceName,
    redirects: bool,
    compares: bool,
    /// The source's state at an earlier check, which the copy must have reached before clients are redirected.
    milestone: Option<Survey>,
    has_redirected: bool,
    has_checked_origins: bool,
}

impl Cluster {
    fn connect(rest: Rest) -> Result<Cluster> {
        let settings: Value = rest.get("/admin/v2/brokers/configuration/runtime")?;
        let name = settings["clusterName"]
            .as_str()
            .context("the broker does not report the name of its cluster")?
            .to_owned();
        Ok(Cluster { rest, name, settings })
    }

    fn number(&self, setting: &str) -> Option<i64> {
        let value = &self.settings[setting];
        value.as_i64().or_else(|| value.as_str()?.parse().ok())
    }

    /// Returns the brokers' default retention as a policy, unless it keeps nothing.
    fn default_retention(&self) -> Option<Value> {
        let limit = |setting: &str| self.number(setting).filter(|limit| *limit != 0);
        match (limit("defaultRetentionTimeInMinutes"), limit("defaultRetentionSizeInMB")) {
            (None, None) => None,
            (time, size) => Some(json!({
                "retentionTimeInMinutes": time.unwrap_or(-1),
                "retentionSizeInMB": size.unwrap_or(-1),
            })),
        }
    }

    fn record_path(&self) -> String {
        format!("/admin/v2/clusters/{}", encode(&self.name))
    }
}

/// Returns the URLs in a cluster's record, without its credentials.
fn urls_of(record: &Value) -> Value {
    Value::Object(
        URLS.iter()
            .map(|name| ((*name).to_owned(), record[name].clone()))
            .filter(|(_, url)| !url.is_null())
            .collect(),
    )
}

fn not_passed_on(partition: &str, origin: &str) -> String {
    format!(
        "the source does not pass on the messages of {partition} that it has received from cluster {origin}; migrate from \
         that cluster too, and then finish with --skip-comparison"
    )
}

fn unlimited_retention() -> Value {
    json!({ "retentionTimeInMinutes": -1, "retentionSizeInMB": -1 })
}

/// Adds a name to a JSON list. Returns false if the list has it already.
fn include(list: &mut Value, name: &str) -> bool {
    let mut names = list.as_array().cloned().unwrap_or_default();
    let is_new = !names.contains(&json!(name));
    names.extend(is_new.then(|| json!(name)));
    *list = Value::Array(names);
    is_new
}

impl PulsarSource {
    pub fn connect(
        source: Rest,
        target: Rest,
        namespace: NamespaceName,
        redirects: bool,
        compares: bool,
    ) -> Result<Self> {
        let source = Cluster::connect(source).context(
            "cannot use the source that --from names, for which the flags that start with --source- log in",
        )?;
        let target = Cluster::connect(target)?;
        ensure!(
            source.name != target.name,
            "both clusters are named {}; start Magnetar with another --cluster",
            source.name
        );
        Ok(PulsarSource {
            source,
            target,
            namespace,
            redirects,
            compares,
            milestone: None,
            has_redirected: false,
            has_checked_origins: false,
        })
    }

    fn tenant_path(&self) -> String {
        format!("/admin/v2/tenants/{}", encode(self.namespace.tenant()))
    }

    fn namespace_path(&self, rest: &str) -> String {
        format!(
            "/admin/v2/namespaces/{}/{}{rest}",
            encode(self.namespace.tenant()),
            encode(self.namespace.local())
        )
    }

    /// Returns the path of the namespace property with which `finish` records here that this migration has ended.
    fn finished_path(&self) -> String {
        self.namespace_path(&format!("/property/magnetar.migratedFrom.{}", encode(&self.source.name)))
    }

    /// Returns the name of the namespace property that has the retention which the namespace had here before `start`.
    fn own_retention_property(&self) -> String {
        format!("magnetar.retentionBefore.{}", self.source.name)
    }

    fn own_retention_path(&self) -> String {
        self.namespace_path(&format!("/property/{}", encode(&self.own_retention_property())))
    }

    /// Records the namespace's own retention, unless an earlier `start` has done so and has replaced it.
    fn save_own_retention(&self) -> Result<()> {
        let here: Value = self.target.rest.get(&self.namespace_path(""))?;
        if !here["properties"][self.own_retention_property()].is_null() {
            return Ok(());
        }
        let retention = encode(&here["retention_policies"].to_string());
        self.target.rest.put(format!("{}/{retention}", self.own_retention_path()), Value::Null)
    }

    /// Returns the retention that `start` has recorded, or `null` if the namespace had none.
    fn own_retention(&self) -> Result<Value> {
        let here: Value = self.target.rest.get(&self.namespace_path(""))?;
        let property = self.own_retention_property();
        let text = here["properties"][&property].as_str().unwrap_or("null");
        serde_json::from_str(text).with_context(|| format!("the namespace's property {property} is damaged"))
    }

    /// Fails if this migration has finished. Once the source has stopped replicating here, a new one may start.
    fn begin_unless_finished(&self, source_policies: &Value) -> Result<()> {
        if Refused::tolerate(404, self.target.rest.text(&self.finished_path()))?.is_none() {
            return Ok(());
        }
        let name = &self.target.name;
        let clusters = source_policies["replication_clusters"].as_array();
        ensure!(
            clusters.is_none_or(|names| !names.contains(&json!(name))),
            "the migration of {} has finished, and the source still replicates it here; repeat `finish` to copy \
             later positions, or remove {name} from the namespace's clusters in the source to start anew",
            self.namespace
        );
        Refused::tolerate(404, self.target.rest.remove(self.own_retention_path()))?;
        self.target.rest.remove(self.finished_path())
    }

    /// Returns the namespace's policies in the source, with the default retention if it has none of its own.
    fn source_policies(&self) -> Result<Value> {
        let mut policies: Value = self
            .source
            .rest
            .get(&self.namespace_path(""))
            .with_context(|| format!("cannot read namespace {} in the source", self.namespace))?;
        if policies["retention_policies"].is_null()
            && let Some(retention) = self.source.default_retention()
        {
            policies["retention_policies"] = retention;
        }
        Ok(policies)
    }

    fn survey(&self) -> Result<Survey> {
        Survey::take(&self.source.rest, &self.namespace, &self.target.name)
    }

    fn can_redirect(&self) -> bool {
        self.source.number(CHECK_SETTING) > Some(0)
    }

    /// Returns a warning if the source may hold messages of a third cluster, which it never passes on.
    fn other_origin(&self, survey: &Survey) -> Result<Option<String>> {
        for partition in survey.partitions() {
            if let Some(origin) = partition.other_origin(&self.source.rest, &self.target.name)? {
                return Ok(Some(not_passed_on(&partition.name, &origin)));
            }
        }
        Ok(None)
    }

    fn describe(&self, survey: &Survey) -> Result<Report> {
        let mut report = survey.report(|partition| {
            (partition.link.as_ref().map_or(partition.entries, |link| link.backlog), None)
        });
        let of_namespace = self.source_policies()?;
        for topic in &mut report.topics {
            if survey.topics[&topic.topic].has_unlinked_messages()
                && let Some(policy) =
                    policies::dropping_policy(&self.source.rest, &topic_path(&topic.topic)?, &of_namespace)?
            {
                topic.problem = Some(format!(
                    "its {policy} would make the source skip retained messages; turn that policy off there until the copy has caught up"
                ));
            }
            let here = Refused::tolerate(
                404,
                self.target.rest.get::<Value>(&format!("{}/partitions", topic_path(&topic.topic)?)),
            )?;
            if here.is_some_and(|here| (here["partitions"] == 0) != (topic.partitions == 0)) {
                topic.problem = Some("it exists here, and is partitioned on only one side".into());
            }
        }
        report.groups =
            survey.partitions().flat_map(|partition| partition.positions.keys().cloned()).collect();
        report.notes.push(NOT_COPIED.into());
        report.notes.extend(self.other_origin(survey)?);
        report.notes.extend(policies::not_copied(&of_namespace));
        if Refused::tolerate(404, self.target.rest.text(&self.namespace_path("")))?.is_some() {
            report
                .notes
                .push("the namespace exists here, and keeps its policies, except that `finish` raises its retention to the source's, and replaces \
                 its message TTL, subscription expiry and inactivity policy if the source sets them".into());
        }
        if !self.can_redirect() {
            report
                .notes
                .push(format!("`finish --redirect` needs {CHECK_SETTING} above 0 in the source's brokers"));
        }
        Ok(report)
    }

    fn create_topics(&self, survey: &Survey) -> Result<()> {
        for (name, topic) in &survey.topics {
            match topic.partition_count {
                0 => self.target.rest.ensure(topic_path(name)?, None),
                count => {
                    self.target.rest.ensure(format!("{}/partitions", topic_path(name)?), Some(json!(count)))
                }
            }
            .with_context(|| format!("cannot create topic {name}"))?;
        }
        Ok(())
    }

    /// Fails if this cluster would remove copies from a backlog, which unlimited retention does not prevent.
    fn check_backlog_limits(&self, survey: &Survey) -> Result<()> {
        let target = &self.target.rest;
        let of_namespace: Value = target.get(&self.namespace_path(""))?;
        for name in survey.topics.keys() {
            if let Some(policy) = policies::backlog_limit(target, &topic_path(name)?, &of_namespace, -1)? {
                bail!(
                    "the {policy} of {name} in this cluster would remove copies from its backlogs; \
                     turn that policy off here until the migration has finished"
                );
            }
        }
        Ok(())
    }

    /// Creates a partition's subscriptions. Returns the source position of its last message here.
    fn follow(&self, partition: &Partition, positions: Positions) -> Result<Option<SourcePosition>> {
        let mut subscriptions = partition.positions.clone();
        if positions == Positions::Leave {
            for position in subscriptions.values_mut() {
                *position = EARLIEST;
            }
        }
        let body = json!({ "cluster": self.source.name, "subscriptions": subscriptions });
        loop {
            let response = self.target.rest.post(format!("{}/followSource", partition.path), body.clone());
            let mut response =
                response.with_context(|| format!("cannot move the subscriptions of {}", partition.name))?;
            if response["isComplete"] == true {
                return Ok(serde_json::from_value(response["lastSourcePosition"].take())?);
            }
        }
    }

    /// Creates the topics and subscriptions of a survey, and returns the reason if one of its last messages is not here.
    fn follow_all(&self, survey: &Survey, positions: Positions) -> Result<Option<String>> {
        self.create_topics(survey)?;
        let mut missing = None;
        for partition in survey.partitions() {
            if self.follow(partition, positions)? < partition.last && self.compares {
                missing = Some(format!(
                    "the last message of {} is not here; see --skip-comparison",
                    partition.name
                ));
            }
        }
        Ok(missing)
    }

    /// Fails if the source has skipped a message that it still stores. Returns notes on what was not compared.
    fn check_gaps(&self, survey: &Survey) -> Result<Vec<String>> {
        let mut notes = Vec::new();
        if !self.compares {
            return Ok(notes);
        }
        for partition in survey.partitions().filter(|partition| partition.entries > 0) {
            let name = &partition.name;
            let retention = policies::read_of_topic(
                &self.target.rest,
                &format!("{}/retention?applied=true", partition.path),
            )?;
            // Compaction leaves gaps too, and so does the retention that an earlier `finish` has set here.
            let comparison = if partition.is_compacted || retention != unlimited_retention() {
                Comparison::Partial
            } else {
                gaps::compare(&self.source.rest, &self.target.rest, &self.target.name, partition)
                    .with_context(|| format!("cannot compare {name}; see --skip-comparison"))?
            };
            match comparison {
                Comparison::Complete => {}
                Comparison::Partial => {
                    notes.push(format!("{name} was not fully searched for skipped messages"))
                }
                Comparison::Foreign(origin) => bail!(not_passed_on(name, &origin)),
                Comparison::Missing((ledger, entry)) => bail!(
                    "the source has skipped message {ledger}:{entry} of {name}, as a TTL or a backlog quota does; \
                     remove the cause and migrate anew, or accept the loss with --skip-comparison"
                ),
            }
        }
        Ok(notes)
    }

    fn link_report(&self, survey: &Survey) -> Report {
        survey.report(|partition| match &partition.link {
            None => (
                partition.entries,
                Some("the source does not replicate it here; run `magnetar migrate start`"),
            ),
            Some(link) => (
                link.backlog,
                (!link.is_connected && link.backlog > 0)
                    .then_some("the source's replicator is not connected; its log has the reason"),
            ),
        })
    }

    /// Turns the source's blue-green migration on for this namespace, once the copy is close behind.
    fn redirect(&mut self, survey: Survey, lag: u64) -> Result<Attempt> {
        ensure!(
            self.can_redirect(),
            "the source redirects no client, because its {CHECK_SETTING} is not above 0"
        );
        let milestone = self.milestone.take().unwrap_or(survey);
        let lagging = (lag > REDIRECT_LAG_MAX).then(|| format!("{} entries are not copied yet", count(lag)));
        if let Some(reason) = self.follow_all(&milestone, Positions::Copy)?.or(lagging) {
            self.milestone = Some(milestone);
            return Ok(Attempt::Waiting(reason));
        }
        self.check_gaps(&milestone)?;
        let urls = urls_of(&self.source.rest.get(&self.target.record_path())?);
        // Only the namespace is marked as migrated, and not the whole cluster.
        self.source.rest.set(format!("{}/migrate?migrated=false", self.source.record_path()), urls)?;
        self.source.rest.set(self.namespace_path("/migration"), json!(true))?;
        self.has_redirected = true;
        Ok(Attempt::Waiting("the source is redirecting its clients".into()))
    }
}

impl Source for PulsarSource {
    fn plan(&mut self) -> Result<Report> {
        self.source_policies()?;
        self.describe(&self.survey()?)
    }

    fn start(&mut self) -> Result<Report> {
        let source = &self.source.rest;
        let target = &self.target.rest;
        let name = &self.target.name;
        let mut policies = self.source_policies()?;
        let survey = self.survey()?;
        let mut report = self.describe(&survey)?;
        if let Some(problem) = report.first_problem() {
            bail!("{problem}");
        }
        let mut tenant: Value = source.get(&self.tenant_path())?;
        target.ensure(
            self.tenant_path(),
            Some(json!({ "adminRoles": tenant["adminRoles"], "allowedClusters": [name] })),
        )?;
        target
            .ensure(self.namespace_path(""), Some(policies::initial(&policies, &self.source.name, name)))?;
        self.begin_unless_finished(&policies)?;
        // A topic must exist to report the policies that it inherits.
        self.create_topics(&survey)?;
        self.check_backlog_limits(&survey)?;
        self.save_own_retention()?;
        target.set(self.namespace_path("/retention"), unlimited_retention())?;
        self.follow_all(&survey, Positions::Leave)?;

        // A record that exists is kept, because an operator may have given it credentials.
        source.ensure(self.target.record_path(), Some(urls_of(&target.get(&self.target.record_path())?)))?;
        if include(&mut tenant["allowedClusters"], name) {
            source.set(self.tenant_path(), tenant)?;
        }
        // Pulsar's replicator would otherwise start at the end of the topic.
        for partition in survey.partitions().filter(|partition| partition.link.is_none()) {
            let earliest = json!({ "ledgerId": -1, "entryId": -1, "partitionIndex": -1 });
            source.ensure(
                format!("{}/subscription/{PREFIX}{}", partition.path, encode(name)),
                Some(earliest),
            )?;
        }
        let allowed = &mut policies["allowed_clusters"];
        if allowed.as_array().is_some_and(|names| !names.is_empty()) && include(allowed, name) {
            source.set(self.namespace_path("/allowedClusters"), allowed.take())?;
        }
        if include(&mut policies["replication_clusters"], name) {
            source.set(self.namespace_path("/replication"), policies["replication_clusters"].take())?;
            let known = BTreeSet::from_iter(survey.partitions().map(|partition| &partition.name));
            let later = self.survey()?;
            let late = later.partitions().filter(|partition| !known.contains(&partition.name));
            report.problems.extend(late.map(|partition| {
                format!(
                    "{} was created during this command, so its first messages may not be copied",
                    partition.name
                )
            }));
        }
        Ok(report)
    }

    fn status(&mut self) -> Result<Report> {
        Ok(self.link_report(&self.survey()?))
    }

    fn try_finish(&mut self) -> Result<Attempt> {
        let survey = self.survey()?;
        let mut report = self.link_report(&survey);
        if let Some(problem) = report.first_problem() {
            return Ok(Attempt::Waiting(problem));
        }
        if self.compares
            && !std::mem::replace(&mut self.has_checked_origins, true)
            && let Some(warning) = self.other_origin(&survey)?
        {
            bail!("{warning}");
        }
        if self.redirects && !self.has_redirected {
            return self.redirect(survey, report.lag());
        }
        // A redirected consumer can arrive at any time.
        let positions = if self.redirects { Positions::Copy } else { Positions::Leave };
        let missing = self.follow_all(&survey, positions)?;
        let with = |clients: &str, is_connected: fn(&Partition) -> bool| {
            survey
                .partitions()
                .find(|partition| is_connected(partition))
                .map(|partition| format!("{} still has {clients} in the source", partition.name))
        };
        let consumers = with("consumers", |partition| partition.has_consumers).filter(|_| self.redirects);
        let lagging =
            (report.lag() > 0).then(|| format!("{} entries are not copied yet", count(report.lag())));
        if let Some(reason) =
            with("producers", |partition| partition.has_producers).or(lagging).or(missing).or(consumers)
        {
            return Ok(Attempt::Waiting(reason));
        }
        report.notes.extend(self.check_gaps(&survey)?);
        self.follow_all(&survey, Positions::Copy)?;
        report.notes.push(NOT_COPIED.into());
        for name in survey.topics.keys() {
            policies::copy_of_topic(&self.source.rest, &self.target.rest, &topic_path(name)?)
                .with_context(|| format!("cannot copy the policies of {name}"))?;
        }
        let mut deferred = self.source_policies()?;
        deferred["retention_policies"] =
            policies::wider_retention(&deferred["retention_policies"], &self.own_retention()?);
        policies::apply_deferred(&deferred, &self.target.rest, &self.namespace_path(""))?;
        self.target.rest.put(format!("{}/true", self.finished_path()), Value::Null)?;
        report.groups =
            survey.partitions().flat_map(|partition| partition.positions.keys().cloned()).collect();
        let clients = if self.redirects { "its clients were redirected here" } else { "clients can move" };
        Ok(Attempt::Finished(report.concluded(&format!(
            "the source has no message left to send, and its positions are here; {clients}"
        ))))
    }

    fn fail_over(&mut self) -> Result<Report> {
        bail!(
            "only a Kafka mirror needs a failover; topics that Pulsar replicates accept messages at any time"
        )
    }
}
