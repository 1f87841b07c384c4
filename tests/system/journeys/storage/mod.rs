//! Tests the repair, the growth, the offloading and the backups of stored messages.

use anyhow::Result;
use magnetar_tests::etcd;
use magnetar_tests::python::variable;

use super::run;

#[test]
fn a_bookie_that_is_not_what_it_seems_costs_no_message() -> Result<()> {
    run("storage/identity", etcd::program().map(drop))
}

#[test]
fn lost_disks_are_reported_repaired_and_replaced() -> Result<()> {
    run("storage/repair", etcd::program().map(drop))
}

#[test]
fn lost_entries_can_be_accepted_or_deleted() -> Result<()> {
    run("storage/losses", etcd::program().map(drop))
}

#[test]
fn added_bookies_and_brokers_get_their_share() -> Result<()> {
    run("storage/scaling", etcd::program().map(drop))
}

#[test]
fn stored_ledgers_follow_a_tenant_to_its_pool_of_bookies() -> Result<()> {
    run("storage/bookie_pools", etcd::program().map(drop))
}

#[test]
fn offloaded_ledgers_are_read_and_deleted_like_all_others() -> Result<()> {
    run("storage/offload", etcd::program().and(variable("MAGNETAR_SEAWEEDFS")).map(drop))
}

#[test]
fn a_backup_restores_messages_positions_and_definitions() -> Result<()> {
    run("storage/backup", etcd::program().and(variable("MAGNETAR_SEAWEEDFS")).map(drop))
}

#[test]
fn the_journal_is_synced_on_a_kernel_that_refuses_the_sync_flag() -> Result<()> {
    run("storage/sync", Ok(()))
}

#[test]
fn a_storage_quota_holds_only_its_own_producers() -> Result<()> {
    run("storage/quotas", etcd::program().map(drop))
}

#[test]
fn usage_survives_a_move_and_a_restart() -> Result<()> {
    run("storage/usage", Ok(()))
}

#[test]
fn usage_in_a_cluster_equals_the_count_of_the_clients() -> Result<()> {
    run("storage/usage_in_cluster", etcd::program().map(drop))
}

#[test]
fn a_cap_on_replicas_reaches_open_subscriptions() -> Result<()> {
    run("storage/replica_cap", Ok(()))
}
