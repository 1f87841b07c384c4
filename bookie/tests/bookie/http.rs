//! Tests the HTTP port: metrics, health probes and state.

use std::net::SocketAddr;
use std::time::Duration;

use futures::FutureExt;
use magnetar_bookie::{Bookie, Config};
use magnetar_common::clock::{Clock, ManualClock};
use magnetar_proto_bookkeeper::Code;
use magnetar_proto_bookkeeper::v2::{Flags, Response};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::support::{Client, Fixture, add, add_with, body, fence, http, http_get, read, timers};

async fn start(fixture: &Fixture) -> (Bookie, SocketAddr) {
    let config = Config { http: Some("127.0.0.1:0".parse().unwrap()), ..fixture.config() };
    let bookie = fixture.start_with(config).await.unwrap();
    let http = bookie.http_addr().expect("the HTTP port is enabled");
    (bookie, http)
}

/// Scrapes the metrics and returns the value of the sample `name`, which must appear exactly once.
async fn sample(address: SocketAddr, name: &str) -> f64 {
    let (status, text) = http_get(address, "/metrics").await;
    assert_eq!(status, 200);
    let samples = text.lines().filter(|line| !line.starts_with('#'));
    let mut values = samples.filter_map(|line| line.rsplit_once(' ').filter(|(found, _)| *found == name));
    let (_, value) = values.next().unwrap_or_else(|| panic!("{name} is missing from {text}"));
    assert!(values.next().is_none(), "{name} appears twice");
    value.parse().unwrap()
}

fn counted(name: &str, success: bool) -> String {
    format!("{name}_count{{success=\"{success}\"}}")
}

#[tokio::test]
async fn requests_are_counted_exactly_once_by_their_outcome() {
    let fixture = Fixture::new();
    let (bookie, http) = start(&fixture).await;
    let mut client = Client::connect(&bookie).await;
    for entry in 0..7 {
        client.v2(add(1, entry)).await;
    }
    let refused = client.v2(add_with([9; 20], Flags::NONE, body(1, 7), 1, 7)).await;
    assert!(matches!(refused, Response::Add { code: Code::Unauthorized, .. }));
    client.v2(read(1, Some(3))).await;
    client.v2(read(1, Some(99))).await;
    client.v2(fence(1, Some(6), Some([1; 20]))).await;

    let add = "bookkeeper_server_ADD_ENTRY_REQUEST";
    assert_eq!(sample(http, &counted(add, true)).await, 7.0);
    assert_eq!(sample(http, &counted(add, false)).await, 1.0);
    assert_eq!(sample(http, &counted("bookkeeper_server_ADD_ENTRY", true)).await, 7.0);
    let bytes: usize = (0..7).map(|entry| body(1, entry).len()).sum();
    assert_eq!(sample(http, "bookie_WRITE_BYTES").await, bytes as f64);
    let read = "bookkeeper_server_READ_ENTRY_REQUEST";
    assert_eq!(sample(http, &counted(read, true)).await, 1.0);
    assert_eq!(sample(http, &counted(read, false)).await, 1.0);
    assert_eq!(sample(http, &counted("bookkeeper_server_READ_ENTRY_FENCE_REQUEST", true)).await, 1.0);
    assert_eq!(sample(http, "bookie_READ_BYTES").await, (body(1, 3).len() + body(1, 6).len()) as f64);
    // Only the read of the missing entry is a cache miss. The reads of the two existing entries are hits.
    assert_eq!(sample(http, "bookie_write_cache_misses").await, 1.0);
    assert_eq!(sample(http, "bookie_ledgers_count").await, 1.0);
    assert_eq!(sample(http, "bookie_entries_count").await, 7.0);
    assert_eq!(sample(http, "bookie_SERVER_STATUS").await, 1.0);
    let records = "bookie_journal_JOURNAL_FORCE_WRITE_BATCH_ENTRIES_sum{success=\"true\",journalIndex=\"0\"}";
    assert_eq!(sample(http, records).await, 9.0, "seven entries, a master key and a fence");
    bookie.shutdown().await.unwrap();
}

#[tokio::test]
async fn reads_of_entry_logs_are_counted_with_their_time() {
    let fixture = Fixture::new();
    let (bookie, _) = start(&fixture).await;
    Client::connect(&bookie).await.v2(add(1, 0)).await;
    bookie.shutdown().await.unwrap();
    let (bookie, http) = start(&fixture).await;
    Client::connect(&bookie).await.v2(read(1, Some(0))).await;
    assert_eq!(sample(http, &counted("bookie_read_entrylog_time", true)).await, 1.0);
    assert_eq!(sample(http, &counted("bookkeeper_server_READ_ENTRY_REQUEST", true)).await, 1.0);
    assert_eq!(sample(http, "bookie_gc_ACTIVE_ENTRY_LOG_TOTAL").await, 1.0);
    assert_eq!(sample(http, "bookie_entries_count").await, 1.0);
    bookie.shutdown().await.unwrap();
}

#[tokio::test]
async fn the_state_uses_bookkeepers_json_format() {
    let fixture = Fixture::new();
    let (bookie, http) = start(&fixture).await;
    assert_eq!(http_get(http, "/heartbeat").await, (200, "OK\n".into()));
    assert_eq!(http_get(http, "/api/v1/bookie/is_ready").await, (200, "OK".into()));
    let (status, state) = http_get(http, "/api/v1/bookie/state").await;
    let state: serde_json::Value = serde_json::from_str(&state).unwrap();
    let expected = serde_json::json!({
        "running": true, "readOnly": false, "shuttingDown": false, "availableForHighPriorityWrites": true,
    });
    assert_eq!((status, state), (200, expected));
    let path = "/api/v1/bookie/state/readonly";
    for request in [r#"{"readOnly":true}"#, r#"{"readOnly":false}"#] {
        assert_eq!(self::http(http, "PUT", path, request).await, (200, request.into()));
        assert_eq!(http_get(http, path).await, (200, request.into()));
    }
    assert_eq!(self::http(http, "PUT", path, "yes").await.0, 400);
    assert_eq!(self::http(http, "PUT", path, &" ".repeat(5000)).await.0, 413);
    let (status, triggered) = self::http(http, "PUT", "/api/v1/bookie/gc", "").await;
    assert_eq!((status, &*triggered), (200, r#""Triggered GC on BookieServer: bookie-1""#));
    let (_, gc) = http_get(http, "/api/v1/bookie/gc").await;
    assert!(gc.starts_with(r#"{"is_in_force_gc":""#), "{gc}");
    let (_, info) = http_get(http, "/api/v1/bookie/info").await;
    let info: serde_json::Value = serde_json::from_str(&info).unwrap();
    assert!(info["freeSpace"].as_u64() <= info["totalSpace"].as_u64(), "{info}");
    assert_eq!(http_get(http, "/api/v1/nothing").await.0, 404);
    bookie.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_bookie_that_failed_answers_and_is_not_ready() {
    let fixture = Fixture::new();
    let (bookie, http) = start(&fixture).await;
    let mut client = Client::connect(&bookie).await;
    fixture.storage.fail_syncs("/journal".as_ref());
    client.send_v2(&add(1, 0)).await;
    bookie.failed().await;
    assert_eq!(http_get(http, "/api/v1/bookie/state").await.0, 200);
    assert_eq!(http_get(http, "/api/v1/bookie/is_ready").await.0, 503);
    let (status, reason) = http_get(http, "/heartbeat").await;
    assert!(status == 503 && reason.contains("the journal cannot be written"), "{reason}");
    assert_eq!(sample(http, "bookie_SERVER_STATUS").await, -1.0);
    let sync = "bookie_journal_JOURNAL_SYNC_count{success=\"false\",journalIndex=\"0\"}";
    assert_eq!(sample(http, sync).await, 1.0);
}

/// Returns the results of all health probes of a bookie.
async fn probed(http: SocketAddr) -> ((u16, String), u16, serde_json::Value) {
    let heartbeat = http_get(http, "/heartbeat").await;
    let (_, sanity) = http_get(http, "/api/v1/bookie/sanity").await;
    let ready = http_get(http, "/api/v1/bookie/is_ready").await.0;
    (heartbeat, ready, serde_json::from_str(&sanity).unwrap())
}

#[tokio::test]
async fn a_read_only_bookie_fails_the_heartbeat_with_a_reason_but_stays_ready() {
    let fixture = Fixture::new();
    let (bookie, http) = start(&fixture).await;
    let sane = |passed: bool| serde_json::json!({ "passed": passed, "readOnly": !passed });
    let (_, ready, sanity) = probed(http).await;
    assert_eq!((ready, sanity), (200, sane(true)));

    bookie.set_read_only(true);
    let ((status, reason), ready, sanity) = probed(http).await;
    assert!(status == 503 && reason.contains("an operator's request"), "{reason}");
    assert_eq!((ready, sanity), (200, sane(false)));
    bookie.set_read_only(false);

    fixture.storage.set_free(0);
    while !bookie.mode().is_read_only() {
        tokio::task::yield_now().await;
    }
    let ((status, reason), ready, sanity) = probed(http).await;
    assert!(status == 503 && reason.contains("low disk space: free some"), "{reason}");
    assert_eq!((ready, sanity), (200, sane(false)));
    fixture.storage.set_free(1 << 40);
    while bookie.mode().is_read_only() {
        tokio::task::yield_now().await;
    }
    assert_eq!(http_get(http, "/heartbeat").await, (200, "OK\n".into()));
    bookie.shutdown().await.unwrap();
}

/// A trickle of request bytes must not reset the idle timeout.
#[tokio::test]
async fn a_request_that_arrives_byte_by_byte_times_out() {
    let fixture = Fixture::new();
    let clock = ManualClock::new();
    let config = Config { http: Some("127.0.0.1:0".parse().unwrap()), ..fixture.config() };
    let bookie = fixture.start_with_clock(config, &clock).await;
    let mut slow = TcpStream::connect(bookie.http_addr().unwrap()).await.unwrap();
    let mut answer = Vec::new();
    loop {
        // The write fails if the bookie has already closed the connection.
        let _ = slow.write_all(b"G").await;
        timers(&clock, 0).await;
        let read = slow.read_to_end(&mut answer).now_or_never();
        if read.is_some() {
            break;
        }
        clock.advance(Duration::from_secs(1));
        assert!(clock.now() < Duration::from_secs(600), "the connection is still open");
        tokio::task::yield_now().await;
    }
    bookie.shutdown().await.unwrap();
}

#[tokio::test]
async fn shutdown_does_not_wait_for_idle_connections() {
    let fixture = Fixture::new();
    let (bookie, address) = start(&fixture).await;
    assert_eq!(http(address, "PUT", "/heartbeat", "x").await.0, 405);
    let idle = TcpStream::connect(address).await.unwrap();
    bookie.shutdown().await.unwrap();
    assert!(TcpStream::connect(address).await.is_err());
    drop(idle);
}
