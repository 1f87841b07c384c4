//! The test executable for normal operation: access control, the admin REST, the tools, the packages and the docs.

mod access;
mod admin_rest;
mod documents;
mod journeys;
mod kubernetes;
mod package;
mod process_logs;

#[test]
fn the_scheduler_of_tests_reports_every_failure() -> anyhow::Result<()> {
    magnetar_tests::python::run_suite("support", "schedule", Ok(()))
}
