//! Describes where a test process runs: on loopback or in its own network namespace, and with which
//! environment.

use std::ffi::OsStr;
use std::process::Command;

/// A simulated host on which test processes run.
#[derive(Clone, Debug)]
pub struct Site {
    /// The IP address, without a port.
    pub address: String,
    /// The command prefix that runs a program on this site.
    wrapper: Vec<String>,
}

impl Site {
    /// Returns the loopback site.
    pub fn local() -> Self {
        Self { address: "127.0.0.1".into(), wrapper: Vec::new() }
    }

    /// Returns the loopback site with additional environment variables (`NAME=VALUE`).
    pub fn local_with(variables: &[&str]) -> Self {
        let words = std::iter::once("env").chain(variables.iter().copied());
        Self { wrapper: words.map(str::to_owned).collect(), ..Self::local() }
    }

    /// Returns the site for the network namespace `name`. `ip` replaces itself with the program, so the
    /// child's process id is the program's.
    pub fn namespace(name: &str, address: String) -> Self {
        Self { address, wrapper: ["ip", "netns", "exec", name].map(str::to_owned).to_vec() }
    }

    /// Returns a command that runs `program` on this site.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        match self.wrapper.split_first() {
            None => Command::new(program),
            Some((first, rest)) => {
                let mut command = Command::new(first);
                command.args(rest).arg(program);
                command
            }
        }
    }
}
