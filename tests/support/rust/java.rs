//! Starts the Java programs of `interop/java`. `tests/run` builds them and puts their paths in MAGNETAR_JAVA
//! and MAGNETAR_JAVA_V5.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Returns the build directory of the Java programs, or the reason why they are unavailable.
pub fn built() -> Result<PathBuf, String> {
    let named = std::env::var_os("MAGNETAR_JAVA").map(PathBuf::from);
    named.ok_or_else(|| "MAGNETAR_JAVA is not set (run tests/run)".into())
}

/// Returns a `java` command with a heap limit such as `-Xmx128m` and an empty stdin. The caller adds the main
/// class.
pub fn command(built: &Path, heap: &str) -> Command {
    jvm(Path::new("java"), built, heap)
}

/// Like [`command`], but for the Pulsar 5 clients, which need a newer JVM. The error explains what is not
/// installed.
pub fn command_v5(heap: &str) -> Result<Command, String> {
    let named = |name: &str, what: &str| {
        let value = std::env::var_os(name).map(PathBuf::from);
        value.ok_or_else(|| format!("{name} is not set to the path of the {what} (run tests/run)"))
    };
    let built = named("MAGNETAR_JAVA_V5", "built program")?;
    let jdk = named("MAGNETAR_JDK25", "JDK 25")?;
    let mut command = jvm(&jdk.join("bin/java"), &built, heap);
    // Without these flags the JVM prints warnings about the client's use of native and unsafe memory.
    command.args(["--enable-native-access=ALL-UNNAMED", "--sun-misc-unsafe-memory-access=allow"]);
    Ok(command)
}

fn jvm(java: &Path, built: &Path, heap: &str) -> Command {
    let mut command = Command::new(java);
    // The programs are small and run briefly, so fast startup matters more than peak performance.
    command.args(["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", heap]);
    command.arg(concat!(
        "-Dlog4j2.configurationFile=",
        env!("CARGO_MANIFEST_DIR"),
        "/interop/java/log4j2.properties"
    ));
    command.args(["-cp", &format!("{0}/classes:{0}/lib/*", built.display())]);
    command.stdin(Stdio::null());
    command
}
