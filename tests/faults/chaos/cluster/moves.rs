//! Tests unloading and splitting bundles while producers publish.

use super::failover::{layout_with_long_leases, unload};
use super::{Run, rounds};
use anyhow::{Context, Result, ensure};
use magnetar_tests::http;
use std::collections::BTreeSet;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bundles_move_and_split_under_load() -> Result<()> {
    let Some(mut run) = Run::start_as("moves", &layout_with_long_leases(), 20).await? else { return Ok(()) };
    for round in 0..rounds(6) {
        let from = run.now();
        let brokers = &run.cluster.brokers;
        let mut here = &brokers[round % 2];
        let mut there = &brokers[(round + 1) % 2];
        if here.bundles()?.is_empty() {
            std::mem::swap(&mut here, &mut there);
        }
        let bundles = here.bundles()?;
        let bundle = bundles.get(round % bundles.len()).context("a bundle")?;
        // Every sixth round splits a bundle, and the other five unload one.
        if round % 6 == 5 {
            // The widest bundle is chosen because a narrow one can be halved only a few times.
            let bundle = bundles.iter().max_by_key(|bundle| width(bundle)).context("a bundle")?;
            let split = format!("{}/admin/v2/namespaces/{bundle}/split", here.http);
            let algorithm =
                if round % 12 == 5 { "range_equally_divide" } else { "topic_count_equally_divide" };
            let response = http::put(&format!("{split}?splitAlgorithmName={algorithm}"), None)?;
            ensure!(response.status < 300, "split {bundle}: {} {}", response.status, response.body);
        } else {
            unload(here, bundle, there)?;
        }
        run.wait_for_receipts(10).await;
        run.record_gaps(from)?;
        let all = run.cluster.brokers.iter().map(|broker| broker.bundles());
        let all: Vec<String> = all.collect::<Result<Vec<_>>>()?.into_iter().flatten().collect();
        let distinct: BTreeSet<&String> = all.iter().collect();
        ensure!(distinct.len() == all.len(), "a bundle is served by two brokers: {all:?}");
    }
    run.finish().await.map(drop)
}

/// Returns the width of the hash range of a bundle named `tenant/namespace/0xLOW_0xHIGH`.
fn width(bundle: &str) -> u32 {
    let hash = |text: &str| u32::from_str_radix(text.trim_start_matches("0x"), 16).ok();
    let (low, high) = bundle.rsplit('/').next().and_then(|range| range.split_once('_')).unwrap_or_default();
    hash(high).zip(hash(low)).map_or(0, |(high, low)| high - low)
}
