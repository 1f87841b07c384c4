//! Tests the packages that `deploy/packages/package` builds. Each is unpacked or installed in its own folder, and must
//! publish and consume a message from there.
//!
//! The packages contain the binary that the other tests use, so no release build is needed.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use magnetar_tests::process::binary;
use magnetar_tests::role::Role;

/// The location of the man page in the Debian package.
const MAN_PAGE: &str = "usr/share/man/man1/magnetar.1.gz";

fn deploy() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy")
}

/// Runs a command and returns its stdout. Fails if the command fails.
fn output(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("run {command:?}"))?;
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    ensure!(output.status.success(), "{command:?}: {}{}", text(&output.stdout), text(&output.stderr));
    Ok(text(&output.stdout))
}

fn has(tools: &[&str]) -> bool {
    tools
        .iter()
        .all(|tool| Command::new(tool).arg("--version").output().is_ok_and(|output| output.status.success()))
}

/// Returns a file in `folder` whose name ends with `end`.
fn find(folder: &Path, end: &str) -> Result<PathBuf> {
    let files = fs::read_dir(folder)?.map(|file| Ok(file?.path())).collect::<Result<Vec<_>>>()?;
    files.into_iter().find(|file| file.to_string_lossy().ends_with(end)).with_context(|| format!("no {end}"))
}

/// Starts a standalone with the given binary and config file, publishes a message and consumes it.
fn publishes_and_consumes(program: &Path, config: &Path, data: &Path) -> Result<()> {
    let words = ["standalone", "--broker-port", "0", "--http-port", "0"].map(Into::into);
    let paths = ["--config".into(), config.as_os_str().to_owned(), "--data-dir".into(), data.into()];
    let standalone = Role::start_program(program, words.into_iter().chain(paths))?;
    let url = standalone.ready_field("broker").context("an address in the ready line")?;
    let client =
        |words: &[&str]| output(Command::new(program).arg("client").args(words).args(["--service-url", url]));
    client(&["produce", "greetings", "-m", "hello"])?;
    let received = client(&["consume", "greetings", "-s", "readers", "-p", "earliest", "-n", "1"])?;
    ensure!(received.contains("hello"), "received: {received}");
    Ok(())
}

/// Checks that a folder has the README and every page of the manual.
fn check_manual(folder: &Path) -> Result<()> {
    ensure!(folder.join("README.md").exists(), "{} has no README.md", folder.display());
    check_copy(&deploy().join("../docs"), &folder.join("docs"))
}

fn check_copy(original: &Path, copy: &Path) -> Result<()> {
    ensure!(copy.exists(), "{} is missing", copy.display());
    if original.is_dir() {
        for entry in fs::read_dir(original)? {
            let name = entry?.file_name();
            check_copy(&original.join(&name), &copy.join(&name))?;
        }
    }
    Ok(())
}

/// Checks that a man page has a section for every subcommand of the program.
fn check_man_page(page: &str) -> Result<()> {
    let help = output(Command::new(binary()).arg("--help"))?;
    let (_, list) = help.split_once("Everyday:\n").context("the help lists no commands")?;
    let commands = list.lines().filter_map(|line| line.strip_prefix("  ")?.split_whitespace().next());
    for command in commands.filter(|command| !command.starts_with('-')) {
        let heading = format!(".SS magnetar {command}\n");
        ensure!(page.contains(&heading), "the man page has no section for {command}");
    }
    Ok(())
}

/// Checks that a systemd unit refers only to documentation that is installed below `root`.
fn check_documentation_links(unit: &str, root: &Path) -> Result<()> {
    let links = unit.lines().find_map(|line| line.strip_prefix("Documentation="));
    for link in links.context("a unit has no Documentation line")?.split(' ') {
        let file = match link {
            "man:magnetar(1)" => Some(MAN_PAGE),
            _ => link.strip_prefix("file:/"),
        };
        ensure!(file.is_some_and(|file| root.join(file).exists()), "{link} is not in the package");
    }
    Ok(())
}

#[test]
fn installed_packages_publish_and_consume() -> Result<()> {
    if !has(&["strip", "tar"]) {
        println!("SKIPPED package: strip or tar is missing");
        return Ok(());
    }
    let made = tempfile::tempdir()?;
    let roots = tempfile::tempdir()?;
    let mut package = Command::new(deploy().join("packages/package"));
    // At the default level, compressing the program takes most of this test's time.
    package.env("DPKG_DEB_COMPRESSOR_LEVEL", "0");
    output(package.arg(made.path()).env("MAGNETAR_BIN", binary()))?;
    check_archive(&find(made.path(), ".tar.gz")?, &roots.path().join("archive"))?;
    // The suite tests/system/kubernetes/test_image.py runs the image.
    find(made.path(), ".oci.tar")?;
    if !has(&["dpkg", "dpkg-deb", "systemd-sysusers"]) {
        println!("SKIPPED package/debian: dpkg or systemd-sysusers is missing");
        return Ok(());
    }
    check_debian_package(&find(made.path(), ".deb")?, &roots.path().join("debian"))
}

fn check_archive(archive: &Path, root: &Path) -> Result<()> {
    fs::create_dir(root)?;
    output(Command::new("tar").arg("-xzf").arg(archive).arg("-C").arg(root))?;
    let folder = find(root, "")?;
    for completion in ["magnetar.bash", "_magnetar", "magnetar.fish"] {
        let script = fs::read_to_string(folder.join("completions").join(completion))?;
        ensure!(script.contains("standalone"), "{completion} does not list the subcommands");
    }
    check_manual(&folder)?;
    check_man_page(&fs::read_to_string(folder.join("magnetar.1"))?)?;
    publishes_and_consumes(
        &folder.join("magnetar"),
        &folder.join("systemd/magnetar.toml"),
        &root.join("data"),
    )
}

fn check_debian_package(package: &Path, root: &Path) -> Result<()> {
    fs::create_dir_all(root.join("var/lib/dpkg/updates"))?;
    fs::create_dir_all(root.join("var/lib/dpkg/info"))?;
    fs::write(root.join("var/lib/dpkg/status"), "")?;
    let dpkg = |action: &str, what: &Path| {
        let mut dpkg = Command::new("dpkg");
        // The maintainer scripts run outside the root and receive its path. Dependencies are not checked
        // because this machine provides them.
        dpkg.arg("--force-not-root,script-chrootless,depends,bad-path");
        // A minimal system's configuration tells dpkg to leave out documentation.
        dpkg.arg("--path-include=*");
        dpkg.arg(format!("--root={}", root.display())).arg(format!("--log={}/dpkg.log", root.display()));
        output(dpkg.arg(action).arg(what))
    };
    dpkg("--install", package)?;
    let users = fs::read_to_string(root.join("etc/passwd"))?;
    ensure!(users.contains("magnetar:"), "no user for the services: {users}");
    for role in ["standalone", "broker", "bookie"] {
        let unit = fs::read_to_string(root.join(format!("usr/lib/systemd/system/magnetar-{role}.service")))?;
        let start = format!("ExecStart=/usr/bin/magnetar {role} --config /etc/magnetar/magnetar.toml");
        ensure!(unit.contains(&start), "{unit}");
        check_documentation_links(&unit, root)?;
    }
    check_manual(&root.join("usr/share/doc/magnetar"))?;
    check_man_page(&output(Command::new("gzip").arg("-dc").arg(root.join(MAN_PAGE)))?)?;
    let program = root.join("usr/bin/magnetar");
    let config = root.join("etc/magnetar/magnetar.toml");
    let data = root.join("var/lib/magnetar");
    publishes_and_consumes(&program, &config, &data)?;

    dpkg("--remove", Path::new("magnetar"))?;
    ensure!(!program.exists() && config.exists(), "--remove must delete the binary and keep the config file");
    dpkg("--purge", Path::new("magnetar"))?;
    ensure!(!config.exists() && data.exists(), "--purge must delete the config file and keep the data");
    Ok(())
}
