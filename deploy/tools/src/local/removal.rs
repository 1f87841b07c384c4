//! Removes a broker or a bookie from a local cluster without losing a message.

use anyhow::{Context, Result, ensure};
use magnetar_controller::drain_facts::Facts;
use magnetar_controller::transient_queues;
use magnetar_ledger::replication::drain;

use super::layout::{Layout, Member, Role};
use super::{Cluster, bookie_id, process};
use crate::bookies::{drain_plan, drain_progress};
use crate::output;
use crate::plan::{Approval, Plan};
use crate::signals::StopSignals;

impl Cluster {
    /// Removes the member with this number, or else the role's last member.
    pub async fn remove(&self, role: Role, number: Option<u16>, approval: Approval) -> Result<()> {
        let layout = self.layout()?;
        let member = layout.find(role, number)?;
        if role == Role::Bookie {
            self.remove_bookie(&layout, member, approval).await
        } else {
            self.remove_broker(member, approval).await
        }
    }

    async fn remove_broker(&self, broker: &Member, approval: Approval) -> Result<()> {
        let name = broker.name;
        let lock = self.directory.lock()?;
        let mut layout = self.layout()?;
        self.check_running(super::Name::ETCD)?;
        ensure!(
            layout.of(Role::Broker).any(|other| other.name != name && self.runs(other.name)),
            "{name} was not removed, because no other broker runs; run `magnetar local add broker` first"
        );
        let mut plan =
            Plan::with_effect(format!("The broker {name} hands its topics to the other brokers, and stops."));
        let queues = transient_queues::by_broker(&self.connect(&layout).await?).await?;
        if let Some(queues) = queues.get(&broker.address("http")) {
            plan.warnings.push(format!("It has {queues} in its memory, whose messages end with it."));
        }
        if !approval.review(&plan).await? {
            return Ok(());
        }
        let mut store = None;
        let before = self.view(&layout, &mut store).await;
        process::stop(&self.directory, &[name], &lock).await?;
        layout.members.retain(|member| member.name != name);
        self.directory.save(&layout, &lock)?;
        let mut lines = self.view(&layout, &mut store).await.topic_changes(&before);
        lines.push(format!("{name} was removed"));
        output::print(&lines.join("\n"))?;
        if name.number == 1
            && let Some(other) = layout.of(Role::Broker).next()
        {
            output::note(&format!(
                "Clients that knew only its address now need another: {}{}",
                other.addresses(),
                other.tls_addresses()
            ));
        }
        Ok(())
    }

    async fn remove_bookie(&self, layout: &Layout, bookie: &Member, approval: Approval) -> Result<()> {
        let name = bookie.name;
        let id = bookie_id(bookie)?;
        let clock = &self.env.clock;
        let lock = self.directory.lock()?;
        let store = self.connect(layout).await?;
        self.check_running(name)?;
        let facts = Facts::read(&store, clock, &id).await?;
        let mut plan = drain_plan::of(&facts, &id);
        ensure!(
            facts.refusal(&id).is_none() && !plan.stops_writes,
            "{name} was not removed, because too few writable bookies would remain; run `magnetar local add bookie` first{}",
            String::from_iter(facts.obstacles().iter().map(|obstacle| format!("\n{obstacle}")))
        );
        plan.effects
            .push(format!("It is then stopped, and {} is deleted.", self.directory.data(name).display()));
        if !approval.review(&plan).await? {
            return Ok(());
        }
        drain::request(&store, &id).await?;
        // A drain that is blocked needs another bookie, so other commands must work meanwhile.
        drop(lock);
        output::note(&format!("Draining {name}. If you interrupt this command, run it again to finish."));
        drain_progress::follow(&store, clock, &id).await?;

        let lock = self.directory.lock()?;
        let mut layout = self.layout()?;
        // A forgotten bookie cannot start with its data, so Ctrl-C must not separate the remaining steps.
        let _signals = StopSignals::install()?;
        process::stop(&self.directory, &[name], &lock).await?;
        let forgotten = drain::forget(&store, clock, &id).await;
        forgotten.with_context(|| {
            format!("{name} was stopped, and keeps its data; `magnetar local start` restarts it")
        })?;
        layout.members.retain(|member| member.name != name);
        self.directory.save(&layout, &lock)?;
        let data = self.directory.data(name);
        std::fs::remove_dir_all(&data).with_context(|| format!("cannot delete {}", data.display()))?;
        output::print(&format!("{name} was removed"))
    }
}
