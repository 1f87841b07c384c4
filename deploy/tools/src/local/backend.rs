//! Lets the controller start and stop the processes of a local cluster.
//!
//! Each change is first stored in the layout as a member's phase, and then carried out. The next survey therefore finishes
//! a change that a killed controller has left.

use std::io::ErrorKind;

use anyhow::{Context, Result, bail, ensure};
use magnetar_common::pools::{Layer, PoolName};
use magnetar_controller::{Backend, Fleet, Group, Limits, Server, State};

use super::directory::Lock;
use super::layout::{Layout, Member, Name, Phase, Role};
use super::{Cluster, bookie_id, configure, launch, process};

pub(super) struct Processes<'a>(pub(super) &'a Cluster);

impl Backend for Processes<'_> {
    async fn survey(&mut self) -> Result<Fleet> {
        let cluster = self.0;
        if cluster.layout()?.members.iter().any(|member| self.is_changing(member)) {
            let lock = cluster.directory.lock_for_controller()?;
            self.finish_changes(cluster.layout()?, &lock).await?;
        }
        let layout = cluster.layout()?;
        let mut pools = Vec::from_iter(layout.sizing.iter().map(|sizing| (sizing.role, sizing.pool.clone())));
        for member in layout.of(Role::Bookie).chain(layout.of(Role::Broker)) {
            pools.push((member.name.role, member.pool()));
        }
        pools.sort();
        pools.dedup();
        let groups = pools.into_iter().map(|(role, pool)| self.group(&layout, role, pool));
        Ok(Fleet { groups: groups.collect::<Result<_>>()?, disruption: None })
    }

    async fn grow(&mut self, group: &Group, count: usize) -> Result<()> {
        let (lock, mut layout) = self.lock_unchanged(group)?;
        let mut stopped = group.servers.iter().filter(|server| server.state == State::Stopped);
        let mut names = Vec::new();
        for _ in group.running().count()..count {
            let name = match stopped.next() {
                Some(server) => name_of(&layout, server)?,
                None => layout.add(role_of(group))?,
            };
            let member = layout.member_mut(name)?;
            member.pool = Some(group.pool.clone()).filter(|pool| !pool.is_default());
            member.phase = Some(Phase::Starting);
            names.push(name);
        }
        launch::check_ports(&configure(&mut layout, &names)?, false)?;
        self.0.directory.save(&layout, &lock)?;
        self.finish_changes(layout, &lock).await
    }

    async fn stop(&mut self, group: &Group, server: &Server) -> Result<()> {
        let (lock, mut layout) = self.lock_unchanged(group)?;
        let name = name_of(&layout, server)?;
        layout.member_mut(name)?.phase = Some(Phase::Stopped);
        self.0.directory.save(&layout, &lock)?;
        self.finish_changes(layout, &lock).await
    }

    async fn delete_data(&mut self, group: &Group, server: &Server) -> Result<()> {
        let (lock, mut layout) = self.lock_unchanged(group)?;
        let name = name_of(&layout, server)?;
        let data = self.0.directory.data(name);
        if let Err(error) = std::fs::remove_dir_all(&data)
            && error.kind() != ErrorKind::NotFound
        {
            return Err(error).with_context(|| format!("cannot delete {}", data.display()));
        }
        layout.members.retain(|member| member.name != name);
        self.0.directory.save(&layout, &lock)
    }

    async fn grow_volumes(&mut self, _: &Group, _: u64) -> Result<()> {
        bail!("a local cluster has no volumes")
    }
}

impl Processes<'_> {
    /// Returns a pool's brokers or bookies. Without limits of their own, they keep their present number.
    fn group(&self, layout: &Layout, role: Role, pool: PoolName) -> Result<Group> {
        let mut servers = Vec::new();
        for member in layout.of(role).filter(|member| member.pool() == pool) {
            let state = match (member.phase == Some(Phase::Stopped), self.0.runs(member.name)) {
                (false, true) => State::Ready,
                (false, false) => State::NotReady,
                (true, true) => State::Stopping,
                (true, false) => State::Stopped,
            };
            let bookie = (role == Role::Bookie).then(|| bookie_id(member)).transpose()?;
            let broker = (role == Role::Broker).then(|| member.address("http"));
            servers.push(Server { name: member.name.to_string(), bookie, broker, state });
        }
        let sizing = layout.sizing.iter().find(|sizing| sizing.role == role && sizing.pool == pool);
        let limits = sizing.map_or(Limits::between(servers.len(), servers.len()), |sizing| sizing.limits);
        let layer = if role == Role::Bookie { Layer::Bookies } else { Layer::Brokers };
        Ok(Group { layer, pool, limits, servers, volumes: None })
    }

    /// Locks the cluster, and fails if a command has changed the group since it was surveyed.
    fn lock_unchanged(&self, group: &Group) -> Result<(Lock, Layout)> {
        let lock = self.0.directory.lock_for_controller()?;
        let layout = self.0.layout()?;
        let present = self.group(&layout, role_of(group), group.pool.clone())?;
        ensure!(present == *group, "the servers have changed since they were surveyed");
        Ok((lock, layout))
    }

    fn is_changing(&self, member: &Member) -> bool {
        match member.phase {
            None => false,
            Some(Phase::Starting) => true,
            Some(Phase::Stopped) => member.name.role == Role::Broker || self.0.runs(member.name),
        }
    }

    async fn finish_changes(&self, mut layout: Layout, lock: &Lock) -> Result<()> {
        let directory = &self.0.directory;
        let in_phase = |phase| layout.members.iter().filter(move |member| member.phase == Some(phase));
        let stopped = Vec::from_iter(in_phase(Phase::Stopped).map(|member| member.name));
        let mut missing = Vec::from_iter(in_phase(Phase::Starting).cloned());
        process::stop(directory, &stopped, lock).await?;
        missing.retain(|member| !process::adopt(directory, member.name));
        let started = launch::start(directory, &layout, &missing, lock).await;
        // A server that has failed to start stays a member, so the controller waits for it instead of starting it forever.
        layout.members.retain(|member| member.name.role != Role::Broker || !stopped.contains(&member.name));
        for member in &mut layout.members {
            member.phase = member.phase.filter(|phase| *phase != Phase::Starting);
        }
        directory.save(&layout, lock)?;
        started
    }
}

fn role_of(group: &Group) -> Role {
    if group.layer == Layer::Bookies { Role::Bookie } else { Role::Broker }
}

fn name_of(layout: &Layout, server: &Server) -> Result<Name> {
    let mut names = layout.members.iter().map(|member| member.name);
    names.find(|name| name.to_string() == server.name).context("there is no such server")
}
