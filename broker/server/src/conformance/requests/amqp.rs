//! Builds a request for each method that the AMQP codec knows.

use bytes::{BufMut, BytesMut};
use magnetar_proto_amqp::frame::{self, Frame, MethodId};
use magnetar_proto_amqp::{Method, basic, channel, exchange, queue};

use super::Requests;
use crate::conformance::amqp::{Amqp, put};
use crate::conformance::belongings::OBJECT;
use crate::conformance::driver::{Driver, Failure, Transport, split_topic};
use crate::conformance::site::TestBroker;

/// Decodes a method whose fields are all zero or empty. Returns `None` if the codec does not know it.
fn with_defaults(id: MethodId) -> Option<Method> {
    const METHOD_FRAME: u8 = 1;
    let fields = [0; 32];
    let mut bytes = BytesMut::new();
    bytes.put_u8(METHOD_FRAME);
    bytes.put_u16(0);
    bytes.put_u32(4 + fields.len() as u32);
    bytes.put_u16(id.class);
    bytes.put_u16(id.method);
    bytes.put_slice(&fields);
    bytes.put_u8(frame::END);
    match frame::split(&mut bytes, usize::MAX) {
        Ok(Some((_, Frame::Method(_, method)))) => Some(method),
        _ => None,
    }
}

fn name_objects(method: &mut Method, queue_name: &str) {
    use basic::AMQPMethod as B;
    use exchange::AMQPMethod as E;
    use queue::AMQPMethod as Q;
    match method {
        Method::Basic(B::Consume(basic::Consume { queue, .. }) | B::Get(basic::Get { queue, .. }))
        | Method::Queue(
            Q::Declare(queue::Declare { queue, .. })
            | Q::Purge(queue::Purge { queue, .. })
            | Q::Delete(queue::Delete { queue, .. }),
        ) => *queue = queue_name.into(),
        Method::Queue(
            Q::Bind(queue::Bind { queue, exchange, .. }) | Q::Unbind(queue::Unbind { queue, exchange, .. }),
        ) => {
            *queue = queue_name.into();
            *exchange = OBJECT.into();
        }
        Method::Exchange(E::Declare(declare)) => {
            declare.exchange = queue_name.into();
            declare.kind = "direct".into();
        }
        Method::Exchange(E::Delete(delete)) => delete.exchange = OBJECT.into(),
        Method::Exchange(
            E::Bind(exchange::Bind { source, destination, .. })
            | E::Unbind(exchange::Unbind { source, destination, .. }),
        ) => {
            *source = "amq.direct".into();
            *destination = OBJECT.into();
        }
        _ => {}
    }
}

impl Requests for Amqp {
    type Type = MethodId;

    async fn types(_: &TestBroker) -> Vec<MethodId> {
        let ids = (0..256).flat_map(|class| (0..256).map(move |method| MethodId { class, method }));
        let known = Vec::from_iter(ids.filter(|id| with_defaults(*id).is_some()));
        assert!(known.contains(&MethodId::PUBLISH), "{known:?}");
        known
    }

    /// The broker refuses to open the virtual host, so the method follows that request without waiting for its response.
    async fn send_without_permission(&mut self, id: &MethodId, topic: &str) {
        let mut out = self.encode_opening(topic);
        let mut method = with_defaults(*id).expect("a known method");
        name_objects(&mut method, split_topic(topic).1);
        if *id == MethodId::PUBLISH {
            out.extend(self.encode_publish(topic, "intrusion"));
        } else {
            put(&mut out, if matches!(method, Method::Connection(_)) { 0 } else { self.channel }, &method);
        }
        self.wire().send(&out);
        assert_eq!(
            self.wait_for(channel::CLASS_ID, channel::OpenOk::METHOD_ID).await,
            Err(Failure::Forbidden)
        );
    }
}
