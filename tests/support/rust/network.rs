//! Provides network namespaces in which a test can drop packets, or connect sites by a bridge and partition
//! them.
//!
//! The test runs itself again in a namespace. Everything that it sets up there disappears with the namespace,
//! even after a crash, and affects nothing else. This needs root, `unshare`, `ip` and `nft`.

use crate::site::Site;
use anyhow::{Context, Result, ensure};
use std::path::PathBuf;
use std::process::Command;

/// Environment variable that is set inside the namespace.
pub const INSIDE: &str = "MAGNETAR_CHAOS_INSIDE";

/// Prefix of the bridge's subnet. The test process has address `.1`, and the sites start at `.11`.
const NETWORK: &str = "10.77.0";

/// The result of trying to run a test in a namespace.
pub enum NamespaceStatus {
    /// This process is inside the namespace and must run the test body.
    Inside,
    /// A child process has run the test in a namespace, and the test passed.
    Done,
    /// Namespaces are unavailable on this machine, for the given reason.
    None(String),
}

/// Returns the full name of the calling test. The test harness names each test's thread after the test.
pub(crate) fn current_test() -> Result<String> {
    let thread = std::thread::current();
    // The harness succeeds when a filter matches nothing, so a wrong name would skip the test silently.
    let name = thread.name().filter(|name| name.contains("::"));
    name.map(str::to_owned).context("a namespace must be entered from the test's own thread")
}

/// Runs the calling test again in a network namespace, unless this process is already in one.
pub fn enter() -> Result<NamespaceStatus> {
    if std::env::var_os(INSIDE).is_some() {
        return Ok(NamespaceStatus::Inside);
    }
    if let Err(reason) = permitted() {
        return Ok(NamespaceStatus::None(reason));
    }
    // The test also gets a mount namespace, because `ip netns` stores namespace names as files.
    let setup = "mkdir -p /run/netns && mount -t tmpfs none /run/netns && ip link set lo up && exec \"$0\" --exact \"$1\" --nocapture";
    let status = Command::new("unshare")
        .args(["--net", "--mount", "sh", "-c", setup])
        .arg(std::env::current_exe()?)
        .arg(current_test()?)
        .env(INSIDE, "1")
        .status()
        .context("run unshare")?;
    ensure!(status.success(), "in the namespace: {status}");
    Ok(NamespaceStatus::Done)
}

fn permitted() -> Result<(), String> {
    nft().ok_or("nft is not in PATH and MAGNETAR_NFT is not set")?;
    let setup = "mkdir -p /run/netns && mount -t tmpfs none /run/netns && ip link set lo up";
    let tried = Command::new("unshare").args(["--net", "--mount", "sh", "-c", setup]).output();
    match tried {
        Ok(output) if output.status.success() => Ok(()),
        Ok(output) => {
            Err(format!("no network namespace: {}", String::from_utf8_lossy(&output.stderr).trim()))
        }
        Err(error) => Err(format!("no network namespace: {error}")),
    }
}

fn nft() -> Option<PathBuf> {
    if let Some(path) = std::env::var_os("MAGNETAR_NFT") {
        return Some(path.into());
    }
    let dirs = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&dirs).map(|dir| dir.join("nft")).find(|path| path.is_file())
}

/// Applies nftables rules in the network namespace of `site`.
fn filter(site: &Site, rules: &str) -> Result<()> {
    let status = site.command(nft().context("nft")?).arg(rules).status().context("run nft")?;
    ensure!(status.success(), "nft {rules}: {status}");
    Ok(())
}

/// Makes the current namespace drop `percent` percent of all packets. Works only inside the namespace.
pub fn lose_packets(percent: u32) -> Result<()> {
    let rules = format!(
        "table inet loss {{ chain input {{ type filter hook input priority 0; numgen random mod 100 < {percent} drop; }}; }}"
    );
    filter(&Site::local(), &rules)
}

/// A set of sites that reach each other and the test process over a bridge.
pub struct Network {
    pub sites: Vec<Site>,
}

impl Network {
    /// Creates the bridge and `sites` sites. Works only inside the namespace, and only once.
    pub fn new(sites: usize) -> Result<Self> {
        run("ip link add bridge type bridge")?;
        run(&format!("ip addr add {NETWORK}.1/24 dev bridge"))?;
        run("ip link set bridge up")?;
        let site = |number: usize| -> Result<Site> {
            let name = format!("site{number}");
            let address = format!("{NETWORK}.{}", 11 + number);
            run(&format!("ip netns add {name}"))?;
            run(&format!("ip link add port{number} type veth peer name eth0 netns {name}"))?;
            run(&format!("ip link set port{number} master bridge up"))?;
            run(&format!("ip -n {name} addr add {address}/24 dev eth0"))?;
            run(&format!("ip -n {name} link set eth0 up"))?;
            run(&format!("ip -n {name} link set lo up"))?;
            Ok(Site::namespace(&name, address))
        };
        Ok(Self { sites: (0..sites).map(site).collect::<Result<_>>()? })
    }

    /// Drops all packets that site `from` sends to site `to`.
    pub fn cut(&self, from: usize, to: usize) -> Result<()> {
        let address = &self.sites[from].address;
        let rules = format!(
            "table inet cut {{ chain input {{ type filter hook input priority 0; ip saddr {address} drop; }}; }}"
        );
        filter(&self.sites[to], &rules)
    }

    /// Removes every [`cut`](Self::cut) of the traffic to site `to`.
    pub fn heal(&self, to: usize) -> Result<()> {
        filter(&self.sites[to], "delete table inet cut")
    }
}

fn run(words: &str) -> Result<()> {
    let mut parts = words.split(' ');
    let output = Command::new(parts.next().context("the command line is empty")?).args(parts).output()?;
    ensure!(output.status.success(), "{words}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}
