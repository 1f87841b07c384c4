//! The gRPC port: the control service of `bookie_control.proto`, the standard health service, and reflection, so that
//! grpcurl needs no schema.

mod answer;
mod drain;
mod health;
mod service;
mod space;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::middleware::from_fn_with_state;
use futures::stream;
use magnetar_common::net::{Link, Listener};
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::transport::server::Connected;

use self::service::Service;
use super::connection::Connection;
use super::{Control, Guard, Port, guard};
use crate::control_api::bookie_control_server::BookieControlServer;

/// The schema for reflection; written by the build script.
const DESCRIPTORS: &[u8] = tonic::include_file_descriptor_set!("bookie_control");

/// No request is larger: ids, switches and page tokens.
const REQUEST_BYTES_MAX: usize = 16 << 10;

/// Unread bytes of a connection: the least that HTTP/2 has.
const WINDOW_BYTES: u32 = 65_535;
/// Requests under way on one connection.
const REQUESTS_MAX: u32 = 64;

/// A request without an answer by then fails: the disks hang, or the machine is overloaded.
const ANSWER_MAX: Duration = Duration::from_secs(10);

/// Between two pings to a silent peer; see the idle limit of connections.
const KEEPALIVE: Duration = Duration::from_secs(30);

impl Connected for Connection {
    type ConnectInfo = Link;

    fn connect_info(&self) -> Link {
        self.link.clone()
    }
}

/// Starts the gRPC port.
pub(crate) struct GrpcPort;

impl GrpcPort {
    /// Serves `listener` until it is closed.
    pub(crate) fn start(control: Arc<Control>, listener: Box<dyn Listener>, guard: Arc<Guard>) -> Port {
        let clock = control.clock.clone();
        Port::start(listener, clock, guard.clone(), |acceptor, stopped| async move {
            let (health, following) = health::service(control.clone()).await;
            let check = from_fn_with_state((guard, control.clone()), guard::check);
            let api =
                BookieControlServer::new(Service { control }).max_decoding_message_size(REQUEST_BYTES_MAX);
            let incoming = stream::unfold(acceptor, |mut acceptor| async {
                Some((Ok::<_, io::Error>(acceptor.next().await), acceptor))
            });
            let mut server = Server::builder()
                .initial_connection_window_size(WINDOW_BYTES)
                .timeout(ANSWER_MAX)
                .concurrency_limit_per_connection(REQUESTS_MAX as usize)
                .max_concurrent_streams(REQUESTS_MAX)
                .http2_keepalive_interval(Some(KEEPALIVE));
            let routes = Routes::new(api)
                .add_service(health)
                .add_service(reflection().build_v1().expect("the descriptors were generated with the code"))
                .add_service(
                    reflection().build_v1alpha().expect("the descriptors were generated with the code"),
                );
            let server = server.add_routes(routes.into_axum_router().layer(check).into());
            let served = server.serve_with_incoming_shutdown(incoming, stopped);
            tokio::select! {
                served = served => if let Err(error) = served {
                    tracing::error!(%error, "the gRPC port is not served any more");
                },
                () = following => {}
            }
        })
    }
}

fn reflection() -> tonic_reflection::server::Builder<'static> {
    tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(DESCRIPTORS)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
}
