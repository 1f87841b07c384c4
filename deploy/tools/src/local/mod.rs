//! Runs a cluster of etcd, bookies and brokers as background processes on the loopback interface.
//!
//! `magnetar local` calls this module. There is no supervisor: each command reads the cluster's directory, acts and
//! exits, and a process that has crashed stays down. It uses only the servers' command lines, signals and the metadata store.

mod backend;
mod directory;
mod etcd;
mod launch;
mod layout;
mod process;
mod removal;
mod sizing;
mod view;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use magnetar_common::Environment;
use magnetar_common::metadata::SharedMetadata;
use magnetar_common::pools::PoolName;
use magnetar_proto_bookkeeper::BookieId;

use self::directory::Directory;
pub use self::layout::Role;
use self::layout::{Layout, Member, Name, PROTOCOL_PORTS, Phase};
use self::process::Process;
use self::view::View;
use crate::credentials::{self, Folder};
use crate::output;
use crate::settings::{self, File};

const WATCH_INTERVAL: Duration = Duration::from_secs(1);
const SETTINGS_CHANGED: &str = "Warning: The running servers keep their earlier settings until `magnetar local stop` and `magnetar local start`.";

/// A local cluster, which may be stopped or may not exist yet.
pub struct Cluster {
    directory: Directory,
    /// The port base of a cluster that has no stored layout.
    port_base: Option<u16>,
    env: Environment,
}

impl Cluster {
    pub fn at(directory: &Path, port_base: Option<u16>) -> Result<Self> {
        process::check_system()?;
        Ok(Self { directory: Directory::new(directory)?, port_base, env: Environment::system() })
    }

    /// Starts the members that do not run, and prints the ready line.
    pub async fn start(
        &self,
        etcd: Option<PathBuf>,
        is_pulsar_only: bool,
        credentials: Option<PathBuf>,
        bookie_capacity: Option<u64>,
    ) -> Result<()> {
        let directory = &self.directory;
        directory.create()?;
        let lock = directory.lock()?;
        let stored = directory.load()?;
        let is_new = stored.is_none();
        let mut layout = stored.map_or_else(|| Layout::new(self.port_base, is_pulsar_only), Ok)?;
        ensure!(
            self.port_base.is_none() || self.port_base == layout.port_base,
            "the cluster keeps the ports of its first start; omit --port-base, or start a new one with another --dir"
        );
        layout.etcd = Some(etcd::find(etcd.as_deref(), layout.etcd.as_deref())?);
        // Settings are stored only once they have worked.
        let unconfigured = layout.clone();
        if let Some(path) = credentials {
            let folder = credentials::self_managed(
                &std::path::absolute(path)?,
                vec!["127.0.0.1".into()],
                self.env.clone(),
            )?;
            layout.set_credentials(
                folder.path().to_str().context("the path of --credentials must be valid UTF-8")?,
            );
        }
        if let Some(bytes) = bookie_capacity {
            layout.set_bookie_capacity(bytes);
        }
        let wanted = layout.members.iter().filter(|member| member.phase != Some(Phase::Stopped));
        let (running, missing): (Vec<_>, Vec<_>) =
            wanted.map(|member| member.name).partition(|name| self.runs(*name));
        let missing = configure(&mut layout, &missing)?;
        let has_changed = layout.settings != unconfigured.settings;
        ensure!(
            !has_changed
                || missing.iter().any(|member| matches!(member.name.role, Role::Bookie | Role::Broker)),
            "the cluster runs with other settings than the flags and the environment give; run `magnetar local stop` first"
        );
        ensure!(
            running.is_empty() || has_same_credentials(&layout, &unconfigured),
            "the running servers have other credentials; run `magnetar local stop` first"
        );
        if has_changed && !running.is_empty() {
            output::note(SETTINGS_CHANGED);
        }
        launch::check_ports(&missing, is_new)?;
        directory.save(&unconfigured, &lock)?;
        for name in running {
            output::print(&format!("{name} is already running"))?;
        }
        launch::start(directory, &layout, &missing, &lock).await?;
        directory.save(&layout, &lock)?;
        let brokers: Vec<_> = layout.of(Role::Broker).collect();
        let addresses: Vec<_> = brokers.iter().map(|broker| broker.address("broker")).collect();
        output::print(&format!(
            "local cluster ready broker=pulsar://{} http=http://{} metadata={}{}{}",
            addresses.join(","),
            brokers[0].address("http"),
            layout.metadata_url(),
            protocol_addresses(brokers[0]),
            brokers[0].tls_addresses()
        ))
    }

    /// Starts one more broker or bookie.
    pub async fn add(&self, role: Role, pool: Option<PoolName>) -> Result<()> {
        self.directory.check()?;
        let lock = self.directory.lock()?;
        let mut layout = self.layout()?;
        self.check_running(Name::ETCD)?;
        let name = layout.add(role)?;
        layout.member_mut(name)?.pool = pool;
        let earlier_settings = layout.settings.clone();
        let member = configure(&mut layout, &[name])?.remove(0);
        if layout.settings != earlier_settings {
            output::note(SETTINGS_CHANGED);
        }
        // The process runs already if an earlier command was killed before it stored the layout.
        if !self.runs(member.name) {
            let members = std::slice::from_ref(&member);
            launch::check_ports(members, false)?;
            launch::start(&self.directory, &layout, members, &lock).await?;
        }
        self.directory.save(&layout, &lock)?;
        output::print(&format!(
            "{} ready {}{}{}",
            member.name,
            member.addresses(),
            protocol_addresses(&member),
            member.tls_addresses()
        ))?;
        let is_sized = layout.sizing.iter().any(|sizing| sizing.role == role && sizing.pool == member.pool());
        output::note(if is_sized {
            "The controller sizes this pool, and may remove it again; `magnetar local autoscale` sets the limits."
        } else if role == Role::Broker {
            "Load balancing gives it topics within about 30 s if another broker has some to spare; \
             `magnetar local watch` shows them move."
        } else {
            "New ledgers use it, and it gets its share of the stored ones by itself."
        });
        Ok(())
    }

    /// Stops the controller, the brokers, the bookies and etcd, in that order. The data is kept.
    pub async fn stop(&self) -> Result<()> {
        self.directory.check()?;
        process::stop_controller(&self.directory).await?;
        let lock = self.directory.lock()?;
        // The layout is not read, so that a damaged one cannot keep processes running.
        process::stop(&self.directory, &Name::all(), &lock).await?;
        output::print("local cluster stopped")
    }

    /// Prints the processes and the topics, and returns whether every member runs and is registered.
    pub async fn status(&self) -> Result<bool> {
        let view = self.view(&self.layout()?, &mut None).await;
        output::print(&view.tables())?;
        Ok(view.is_all_running())
    }

    /// Prints the status, and then each change. Runs until the process is interrupted.
    pub async fn watch(&self) -> Result<()> {
        let mut store = None;
        let mut shown = self.view(&self.layout()?, &mut store).await;
        output::print(&format!("{}\n", shown.tables()))?;
        loop {
            self.env.clock.sleep(WATCH_INTERVAL).await;
            let view = self.view(&self.layout()?, &mut store).await;
            let now = std::time::UNIX_EPOCH + Duration::from_millis(self.env.clock.unix_ms());
            for line in
                [view.decisions_since(&shown), view.process_changes(&shown), view.topic_changes(&shown)]
                    .concat()
            {
                output::print(&format!("{} {line}", humantime::format_rfc3339_seconds(now)))?;
            }
            shown = view;
        }
    }

    /// Returns the stored layout, or the one that releases before 0.3.0 used.
    fn layout(&self) -> Result<Layout> {
        self.directory.check()?;
        self.directory.load()?.map_or_else(|| Layout::new(self.port_base, true), Ok)
    }

    fn runs(&self, name: Name) -> bool {
        Process::find(&self.directory, name).is_some()
    }

    fn check_running(&self, name: Name) -> Result<()> {
        ensure!(self.runs(name), "{name} does not run; run `magnetar local start` first");
        Ok(())
    }

    /// Connects to the cluster's etcd. While that is stopped, its port may belong to another program.
    async fn connect(&self, layout: &Layout) -> Result<SharedMetadata> {
        self.check_running(Name::ETCD)?;
        let settings = crate::metadata::Settings { url: Some(layout.metadata_url()), ..Default::default() };
        let settings = settings.with_credentials(folder(layout)?.as_ref());
        crate::metadata::connect(&settings, "local cluster", &self.env).await
    }

    /// Reads the current view over `connection`, which is opened if necessary.
    async fn view(&self, layout: &Layout, connection: &mut Option<SharedMetadata>) -> View {
        let open = connection.take();
        if self.runs(Name::ETCD) {
            let read = async {
                let store = match open {
                    Some(store) => store,
                    None => self.connect(layout).await?,
                };
                View::read(&self.directory, layout, connection.insert(store), &self.env.clock).await
            };
            match read.await {
                Ok(view) => return view,
                Err(error) => output::error(&format!("cannot read the cluster's state from etcd: {error:#}")),
            }
        }
        View::of_processes(&self.directory, layout)
    }
}

/// Adopts the settings in the environment, and returns the members of these names as they must start with them.
fn configure(layout: &mut Layout, names: &[Name]) -> Result<Vec<Member>> {
    layout.adopt_settings(std::env::vars_os());
    let has_certificate = broker_setting(layout, "tls_cert")?.is_some() || folder(layout)?.is_some();
    for name in names.iter().filter(|name| name.role == Role::Broker) {
        layout.set_tls_ports(*name, has_certificate)?;
    }
    Ok(layout.members.iter().filter(|member| names.contains(&member.name)).cloned().collect())
}

fn broker_setting(layout: &Layout, id: &str) -> Result<Option<String>> {
    server_setting(layout, Role::Broker, id)
}

/// Returns a setting of a role's servers from their variables or their config file, by the id of its flag.
fn server_setting(layout: &Layout, role: Role, id: &str) -> Result<Option<String>> {
    if let Some(value) = layout.settings.get(&format!("MAGNETAR_{role}_{id}").to_uppercase()) {
        return Ok(Some(value.clone()));
    }
    let Some(path) = layout.config_file(role) else { return Ok(None) };
    Ok(File::load(settings::expand_home(path.into())?)?.value(&role.to_string(), id))
}

/// Returns the servers' folder of credentials, which etcd uses too.
fn folder(layout: &Layout) -> Result<Option<Folder>> {
    let open = |path: String| Folder::of_server(&settings::expand_home(path.into())?);
    broker_setting(layout, "credentials")?.map(open).transpose()
}

fn has_same_credentials(layout: &Layout, other: &Layout) -> bool {
    broker_setting(layout, "credentials").ok() == broker_setting(other, "credentials").ok()
}

/// Returns a broker's addresses for the protocols other than Pulsar, each with a space before it.
fn protocol_addresses(member: &Member) -> String {
    let open = PROTOCOL_PORTS.iter().filter(|(protocol, _)| member.ports.contains_key(*protocol));
    open.map(|(protocol, _)| format!(" {protocol}={}", member.address(protocol))).collect()
}

fn bookie_id(bookie: &Member) -> Result<BookieId> {
    Ok(bookie.address("bookie").parse()?)
}
