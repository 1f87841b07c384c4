//! Tests TLS and QUIC, and the resources that a connection may use before it authenticates.

use std::fs;
use std::net::UdpSocket;

use anyhow::Result;
use bytes::BytesMut;
use magnetar_common::net::quic::Dialled;
use magnetar_common::net::tls::TlsClient;
use magnetar_common::net::{Network, Stream, TcpNetwork};
use magnetar_proto_pulsar::{Command, api, frame};
use magnetar_tests::raw::Connection;
use magnetar_tests::secured::{Secrets, Secured, TOPIC};
use magnetar_tests::{http, wait};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{STEP_TIMEOUT, assert_refused};

async fn request(stream: &mut Stream, command: impl Into<Command>) -> Result<Command> {
    let mut bytes = BytesMut::new();
    frame::encode(command.into(), &mut bytes);
    stream.writer.write_all_buf(&mut bytes).await?;
    stream.writer.flush().await?;
    loop {
        if let Some(frame) = frame::Decoder::new(frame::MAX_FRAME_SIZE).decode(&mut bytes)? {
            return Ok(frame.command);
        }
        anyhow::ensure!(stream.reader.read_buf(&mut bytes).await? > 0, "closed by the broker");
    }
}

async fn connected(mut stream: Stream) -> Result<Stream> {
    let response = request(&mut stream, api::CommandConnect::default()).await?;
    anyhow::ensure!(matches!(response, Command::Connected(_)), "{response:?}");
    Ok(stream)
}

#[test]
fn tools_check_authority_and_host_name_on_every_kind_of_link() -> Result<()> {
    let broker = Secured::start()?;
    let run = |line: String| broker.secrets.run(&line);
    let produce = |url| format!("client produce {TOPIC} -m paid --service-url {}", broker.url(url));
    for line in [
        produce("broker-tls"),
        produce("quic"),
        format!("admin topics stats {TOPIC} --admin-url {}", broker.url("https")),
    ] {
        run(format!("{line} --tls-cert produce.pem --tls-key produce.key"))?;
        assert!(run(format!("{line} --tls-cert forged.pem --tls-key forged.key")).is_err());
        assert_refused(
            run(format!("{line} --tls-cert produce.pem --tls-key other.key")),
            "belongs to the key",
        );
        assert_refused(run(format!("{line} --tls-ca stranger.pem")), "UnknownIssuer");
        assert_refused(run(line.replace("localhost", "127.0.0.1")), "not valid for name");
        assert_refused(run(line), "authentication is required");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replaced_certificate_is_shown_to_new_connections_and_cuts_none() -> Result<()> {
    let broker = Secured::start()?;
    let secrets = &broker.secrets;
    let address = broker.address("broker-tls");
    let tls = TlsClient::load(secrets.tls(Some("produce")))?;
    let mut open = connected(tls.connect(TcpNetwork.connect(address).await?, address).await?).await?;
    for kind in ["pem", "key"] {
        fs::copy(secrets.path(&format!("forged.{kind}")), secrets.path(&format!("member.{kind}")))?;
    }
    for url in ["broker-tls", "quic"].map(|name| broker.url(name)) {
        secrets.run(&format!("client produce {TOPIC} -m paid --service-url {url} --token-file produce.jwt --tls-ca stranger.pem"))?;
    }
    assert_eq!(request(&mut open, api::CommandPing {}).await?, api::CommandPong {}.into());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_of_quic_do_not_wait_for_each_other_and_outlive_the_clients_address() -> Result<()> {
    let broker = Secured::start()?;
    let quic =
        Dialled::connect(broker.address("quic"), &TlsClient::load(broker.secrets.tls(Some("produce")))?)
            .await?;
    let mut stuck = connected(quic.open().await?).await?;
    stuck.writer.write_all(&[0, 0, 1, 0]).await?;
    let mut other = connected(quic.open().await?).await?;
    quic.migrate(UdpSocket::bind("127.0.0.2:0")?)?;
    let response =
        request(&mut other, api::CommandProducer { topic: TOPIC.into(), ..Default::default() }).await?;
    assert!(matches!(response, Command::ProducerSuccess(_)), "{response:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unauthenticated_client_is_limited_in_size_and_time() -> Result<()> {
    let broker = Secured::start()?;
    let mut admitted = broker.connect("produce")?;
    let mut slow = Vec::new();
    for (port, beginning) in
        [("broker", &b"\0\0\0\x10"[..]), ("http", b"GET /"), ("broker-tls", b"\x16"), ("https", b"")]
    {
        let mut connection = Connection::open(broker.address(port))?;
        connection.send_bytes(beginning)?;
        slow.push(connection);
    }
    let quic = Dialled::connect(broker.address("quic"), &TlsClient::load(broker.secrets.tls(None))?).await?;
    let _only_stream = quic.open().await?;

    let large = api::CommandConnect {
        proxy_version: Some("x".repeat(32 << 10)),
        ..magnetar_tests::secured::login(broker.secrets.token("produce"))
    };
    assert!(Connection::connect_with(broker.address("broker"), large).is_err());
    wait::until("the log line about the oversized frame", STEP_TIMEOUT, || {
        broker.process.log().into_iter().find(|line| line.contains("exceeds the limit"))
    });
    let response = http::call(
        "GET",
        &format!("{}/status.html", broker.url("http")),
        &[("x", &"x".repeat(64 << 10))],
        "",
        None,
    );
    assert!(response.ok().is_none_or(|response| response.status == 431));

    assert!(slow.iter_mut().all(Connection::is_closed_by_broker));
    assert!(tokio::time::timeout(STEP_TIMEOUT, quic.open()).await?.is_err());
    admitted.create_producer(1, TOPIC)
}

#[test]
fn the_bookies_of_a_standalone_have_no_port() -> Result<()> {
    let broker = Secured::start()?;
    let files = fs::read_dir(format!("/proc/{}/fd", broker.process.pid()))?;
    let files: Vec<_> = files.filter_map(|file| fs::read_link(file.ok()?.path()).ok()).collect();
    let table = fs::read_to_string("/proc/net/tcp")?;
    let sockets = table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    let listening = sockets
        .filter(|socket| socket[3] == "0A" && files.contains(&format!("socket:[{}]", socket[9]).into()));
    let addresses = ["broker", "http", "broker-tls", "https"].map(|name| broker.address(name));
    let ports: Vec<_> =
        listening.map(|socket| u16::from_str_radix(&socket[1][9..], 16)).collect::<Result<_, _>>()?;
    assert!(
        !ports.is_empty() && ports.iter().all(|port| addresses.contains(&&*format!("localhost:{port}"))),
        "{ports:?}"
    );
    Ok(())
}

#[test]
fn incomplete_security_flags_are_rejected_and_an_open_server_logs_a_warning() -> Result<()> {
    let secrets = Secrets::new()?;
    let start = "standalone --bookies 1 --broker-port 0 --http-port 0";
    for (flags, advice) in [
        ("--superusers a", "have no effect without authentication"),
        ("--auth-token-audience a", "token authentication needs a key"),
        ("--auth-passwords users", "needs --superusers"),
        ("--auth-passwords password --superusers a", "line 1 is not USER:HASH"),
        ("--auth-token-secret ca.pem --superusers a", "not a secret"),
        ("--auth-token-jwks https://localhost:1/ --superusers a", "--auth-token-audience"),
        ("--auth-tls --superusers a", "needs --tls-client-ca"),
        ("--tls-cert member.pem", "must be given together"),
        ("--tls-required", "need --tls-cert"),
        ("--quic", "needs --tls-cert"),
    ] {
        assert_refused(secrets.run(&format!("{start} {flags}")), advice);
    }
    for (bind, warnings) in [("127.0.0.1", 0), ("0.0.0.0", 1)] {
        let mut open = secrets.start(&format!("{start} --bind {bind} --insecure"))?;
        open.terminate(STEP_TIMEOUT)?;
        assert_eq!(open.log().iter().filter(|line| line.contains("authentication is off")).count(), warnings);
    }
    Ok(())
}

#[tokio::test]
async fn an_unauthenticated_client_that_stalls_in_its_first_frame_holds_at_most_64_kib() -> Result<()> {
    use magnetar_common::net::{Network, TcpNetwork};
    use tokio::io::AsyncWriteExt;
    const CLIENTS: u32 = 300;
    let broker = Secured::start()?;
    let tls = TlsClient::load(broker.secrets.tls(None))?;
    let frame = [&(24_u32 << 10).to_be_bytes()[..], &[0; (24 << 10) - 1]].concat();
    let mut clients = Vec::new();
    let mut resident = Vec::new();
    // The first connection pages in the code, so it is excluded from the measurement.
    for count in [1, CLIENTS] {
        for _ in 0..count {
            let mut stream = tls
                .connect(
                    TcpNetwork.connect(broker.address("broker-tls")).await?,
                    broker.address("broker-tls"),
                )
                .await?;
            stream.writer.write_all(&frame).await?;
            stream.writer.flush().await?;
            clients.push(stream);
        }
        broker.connect("produce")?;
        resident.push(magnetar_tests::usage::peak_rss_mb(broker.process.pid())?);
    }
    let kib = (resident[1] - resident[0]) * 1e6 / 1024.0 / f64::from(CLIENTS);
    println!("an unauthenticated TLS connection holds {kib:.0} KiB");
    assert!(kib <= 64.0);
    Ok(())
}
