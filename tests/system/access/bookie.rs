//! Tests every operation, HTTP route and gRPC method of a bookie with every role. The lists are read from the
//! sources, so that none can be missed.

use std::fs;

use anyhow::{Context, Result};
use bytes::BytesMut;
use magnetar_common::net::tls::TlsClient;
use magnetar_common::net::{Network, Stream, TcpNetwork};
use magnetar_proto_bookkeeper::v3::{self, OperationType};
use magnetar_tests::etcd::{self, Etcd};
use magnetar_tests::http;
use magnetar_tests::raw::Connection;
use magnetar_tests::secured::Secrets;
use regex::Regex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::Code;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Identity};

use super::cells;
use super::cluster::start_bookie;

const ALL: &str = "aopcntms";
const SUPERUSERS: &str = "-------s";
const HTTP: [(&str, &str, &str); 10] = [
    (ALL, "GET", "/api/v1/bookie/is_ready"),
    ("------ms", "GET", "/heartbeat"),
    ("------ms", "GET", "/metrics"),
    (SUPERUSERS, "GET", "/api/v1/bookie/gc"),
    (SUPERUSERS, "PUT", "/api/v1/bookie/gc"),
    (SUPERUSERS, "GET", "/api/v1/bookie/info"),
    (SUPERUSERS, "GET", "/api/v1/bookie/sanity"),
    (SUPERUSERS, "GET", "/api/v1/bookie/state"),
    (SUPERUSERS, "GET", "/api/v1/bookie/state/readonly"),
    (SUPERUSERS, "PUT", "/api/v1/bookie/state/readonly"),
];
/// The roles that may call the standard gRPC services. Every method of the control service is restricted to
/// superusers.
const GRPC: [(&str, &str); 4] = [
    (ALL, "/grpc.health.v1.Health/Check"),
    (ALL, "/grpc.health.v1.Health/Watch"),
    (SUPERUSERS, "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo"),
    (SUPERUSERS, "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo"),
];

#[test]
fn every_path_of_a_bookie_has_its_row() -> Result<()> {
    let route = Regex::new(r#"\.route\(\s*"([^"]+)",\s*(.*)"#)?;
    let method = Regex::new(r"(\w+)\(")?;
    let mut found = 0;
    for file in fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../bookie/src/control/http"))? {
        for route in route.captures_iter(&fs::read_to_string(file?.path())?) {
            for method in method.captures_iter(&route[2]) {
                let has_row = HTTP.iter().any(|(_, known, path)| {
                    known.eq_ignore_ascii_case(&method[1]) && path.ends_with(&route[1])
                });
                assert!(has_row, "{}", &route[0]);
                found += 1;
            }
        }
    }
    assert_eq!(found, HTTP.len());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bookie_serves_the_roles_of_each_row_and_no_other() -> Result<()> {
    let Ok(program) = etcd::program().inspect_err(|why| println!("SKIPPED interop access/bookie: {why}"))
    else {
        return Ok(());
    };
    let etcd = Etcd::start(program)?;
    let secrets = Secrets::new()?;
    let bookie = start_bookie(&secrets, &etcd, "--grpc-port 0")?;
    let address_of =
        |name| bookie.ready_field(name).and_then(|url| url.rsplit('/').next()).context("an address");
    let mut silent = Vec::new();
    for port in ["bookie", "http", "grpc"] {
        silent.push(Connection::open(address_of(port)?)?);
    }
    walk_operations(&secrets, address_of("bookie")?).await?;
    walk_http(&secrets, address_of("http")?)?;
    walk_grpc(&secrets, address_of("grpc")?).await?;
    assert!(silent.iter_mut().all(Connection::is_closed_by_broker));
    bookie.wait_for_log(&["audit", "role=\"superuser\"", "SetReadOnly"]);
    Ok(())
}

async fn request(stream: &mut Stream, operation: OperationType) -> Result<()> {
    let mut bytes = BytesMut::new();
    let start_tls_request = (operation == OperationType::StartTls).then_some(v3::StartTlsRequest {});
    v3::encode(
        &v3::Request { header: v3::request_header(operation, 1), start_tls_request, ..Default::default() },
        &mut bytes,
    );
    stream.writer.write_all(&bytes).await?;
    stream.writer.flush().await?;
    bytes.resize(stream.reader.read_u32().await? as usize, 0);
    stream.reader.read_exact(&mut bytes).await?;
    Ok(v3::decode_response(bytes.freeze()).map(drop)?)
}

async fn walk_operations(secrets: &Secrets, address: &str) -> Result<()> {
    for operation in (0..128).filter_map(|number| OperationType::try_from(number).ok()) {
        let in_clear = request(&mut TcpNetwork.connect(address).await?, operation).await;
        assert_eq!(in_clear.is_ok(), operation == OperationType::StartTls, "{operation:?}");
        for (role, is_allowed) in cells(SUPERUSERS).chain([(Some("forged"), false)]) {
            let mut stream = TcpNetwork.connect(address).await?;
            request(&mut stream, OperationType::StartTls).await?;
            let mut stream = TlsClient::load(secrets.tls(role))?.connect(stream, address).await?;
            assert_eq!(
                request(&mut stream, operation).await.is_ok(),
                is_allowed,
                "{operation:?} as {role:?}"
            );
        }
    }
    // These bytes are a version 2 READ_ENTRY request for ledger 0.
    let mut older = Connection::open(address)?;
    older.send_bytes(&[&[0, 0, 0, 20, 2, 2, 0, 0][..], &[0; 16]].concat())?;
    assert!(older.is_closed_by_broker() && older.bytes_received() == 0);
    Ok(())
}

fn walk_http(secrets: &Secrets, address: &str) -> Result<()> {
    for (roles, method, path) in HTTP {
        for (role, is_allowed) in cells(roles) {
            let body = r#"{"readOnly":false}"#;
            let by_token = secrets.call(role, method, &format!("http://{address}{path}"), body)?;
            let by_certificate =
                http::call(method, &format!("https://{address}{path}"), &[], body, Some(&secrets.tls(role)))?;
            let expected = if is_allowed { 200 } else { role.map_or(401, |_| 403) };
            assert_eq!(
                [by_token.status, by_certificate.status],
                [expected; 2],
                "{method} {path} as {role:?}"
            );
        }
    }
    Ok(())
}

async fn walk_grpc(secrets: &Secrets, address: &str) -> Result<()> {
    let mut rows = GRPC.map(|(roles, path)| (roles, path.to_owned())).to_vec();
    for method in
        Regex::new(r"rpc (\w+)\(")?.captures_iter(include_str!("../../../proto/schema/bookie_control.proto"))
    {
        rows.push((SUPERUSERS, format!("/magnetar.bookie.control.v1.BookieControl/{}", &method[1])));
    }
    for (roles, path) in rows {
        for (role, is_allowed) in cells(roles) {
            for by_token in [true, false] {
                let code = call_grpc(secrets, address, &path, role, by_token).await?;
                let denial = code.filter(|code| {
                    matches!(
                        code,
                        Code::Unauthenticated | Code::PermissionDenied | Code::Unimplemented | Code::Unknown
                    )
                });
                let expected =
                    (!is_allowed).then_some(role.map_or(Code::Unauthenticated, |_| Code::PermissionDenied));
                assert_eq!(denial, expected, "{path} as {role:?}");
            }
        }
    }
    Ok(())
}

/// Calls a gRPC method with an empty message, and returns the status code if the call fails.
async fn call_grpc(
    secrets: &Secrets,
    address: &str,
    path: &str,
    role: Option<&str>,
    by_token: bool,
) -> Result<Option<Code>> {
    let file = |name: String| fs::read(secrets.path(&name));
    let mut tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(file("ca.pem".into())?));
    let mut request = tonic::Request::new(());
    match role {
        Some(role) if by_token => drop(
            request
                .metadata_mut()
                .insert("authorization", format!("Bearer {}", secrets.token(role)).parse()?),
        ),
        Some(role) => {
            tls = tls.identity(Identity::from_pem(file(format!("{role}.pem"))?, file(format!("{role}.key"))?))
        }
        None => {}
    }
    let channel = Channel::from_shared(format!("https://{address}"))?.tls_config(tls)?.connect().await?;
    let mut client = tonic::client::Grpc::new(channel);
    client.ready().await?;
    let response =
        client.server_streaming(request, path.parse()?, tonic_prost::ProstCodec::<(), ()>::default()).await;
    Ok(response.err().map(|status| status.code()))
}
