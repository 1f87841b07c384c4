//! The entry point of the `magnetar` binary.

fn main() -> std::process::ExitCode {
    magnetar::run_command_line(option_env!("MAGNETAR_BUILD_COMMIT"))
}
