//! Tests watches that miss many events, and watches that are idle for a long time.

use super::{STEP_TIMEOUT, etcd, event_text, raw, store};
use anyhow::Result;
use magnetar_common::metadata::MetadataStore as _;
use magnetar_tests::etcd::{Etcd, program_or_skip};
use magnetar_tests::proxy::{Mode, Proxy};
use magnetar_tests::site::Site;
use magnetar_tests::wait::{self, within_timeout};
use std::collections::BTreeSet;
use std::time::Duration;

/// Number of missed events. etcd sends them in one message, which then exceeds gRPC's default limit of 4 MiB.
const MISSED: usize = 300;
const VALUE_BYTES: usize = 20_000;

#[tokio::test]
async fn a_watch_receives_all_missed_events_regardless_of_their_size() -> Result<()> {
    let Some(etcd) = etcd("watches", &[])? else { return Ok(()) };
    let proxy = Proxy::start(etcd.address()).await?;
    let store = store(&format!("etcd://{}", proxy.address())).await?;
    let mut raw = raw(&etcd).await?;
    let mut watch = store.watch("/w/");
    raw.put("/w/first", "1", None).await?;
    assert_eq!(event_text(within_timeout("an event", watch.next()).await), "/w/first");
    proxy.set(Mode::Cut);
    for number in 0..MISSED {
        raw.put(format!("/w/{number}"), vec![b'x'; VALUE_BYTES], None).await?;
    }
    proxy.set(Mode::Open);
    for number in 0..MISSED {
        assert_eq!(event_text(within_timeout("a missed event", watch.next()).await), format!("/w/{number}"));
    }
    Ok(())
}

/// Duration of the idle test. etcd closes a connection at the third keep-alive ping that comes within 5 s of
/// the previous one or without an active request.
const QUIET: Duration = Duration::from_secs(17);

/// Returns the local addresses of the established connections to `ports`.
fn connections(ports: &[String]) -> BTreeSet<String> {
    let table = std::fs::read_to_string("/proc/self/net/tcp").unwrap_or_default();
    let ends = table.lines().filter_map(|line| {
        let mut words = line.split_whitespace().skip(1);
        let ours = words.next()?;
        let theirs = words.next()?;
        let state = words.next()?;
        let port = theirs.split(':').nth(1)?;
        (state == ESTABLISHED && ports.iter().any(|wanted| wanted == port)).then(|| ours.to_owned())
    });
    ends.collect()
}

/// The state code of an established connection in `/proc/net/tcp`.
const ESTABLISHED: &str = "01";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quiet_connections_are_not_probed_so_often_that_etcd_closes_them() -> Result<()> {
    let Some(program) = program_or_skip("limits/quiet") else {
        return Ok(());
    };
    let etcd = Etcd::start_at(program, &[Site::local(), Site::local(), Site::local()], "http", &[])?;
    let url = etcd.url();
    let store = store(&url).await?;
    let _watch = store.watch("/w/");
    let ports = url.split(',').filter_map(|url| url.rsplit(':').next()?.parse::<u16>().ok());
    let ports: Vec<String> = ports.map(|port| format!("{port:04X}")).collect();
    assert_eq!(ports.len(), 3);
    let first =
        wait::until("a connection", STEP_TIMEOUT, || Some(connections(&ports)).filter(|all| !all.is_empty()));
    let another = || !connections(&ports).is_subset(&first);
    assert!(!wait::holds_within(QUIET, another), "the store had to reconnect");
    Ok(())
}
