//! Sends calls to other brokers and serves theirs, in the form that the other broker's release understands.

use bytes::Bytes;
use futures::FutureExt;
use magnetar_broker_cluster::calls::{self, Contract, Packet, Served};
use magnetar_broker_cluster::lookup::Owner;
use magnetar_common::net::Stream;
use serde::{Deserialize, Serialize};

use crate::calls::{Answer, Call, Reply, Work};
use crate::failure::{Kind, Outcome};
use crate::{RocketMqBroker, RocketMqProtocol};

pub(crate) struct Calls;

/// A call or an answer, with its payload.
#[derive(Serialize, Deserialize)]
pub(crate) struct Carried<T>(T, #[serde(skip)] Bytes);

#[derive(Serialize, Deserialize)]
pub(crate) enum Json {
    Call(u64, Call),
    Cancel(u64),
    Answer(u64, Outcome<Answer>),
}

impl Contract for Calls {
    const NAME: &str = RocketMqProtocol::NAME;
    const ANNOUNCEMENT: &str = "magnetar.rocketmq";
    const LAYOUT: u8 = 3;
    type Request = Carried<Call>;
    type Command = ();
    type Event = Carried<Outcome<Answer>>;
    type Json = Json;

    fn to_json(packet: Packet<Calls>, payloads: &mut Vec<Bytes>) -> Json {
        match packet {
            Packet::Request(number, Carried(call, _)) => Json::Call(number, call),
            Packet::Event(number, Carried(outcome, _)) => Json::Answer(number, outcome),
            Packet::Command(number, ()) | Packet::Close(number) => {
                // Every JSON packet has a payload.
                payloads.push(Bytes::new());
                Json::Cancel(number)
            }
        }
    }

    fn from_json(json: Json) -> Packet<Calls> {
        match json {
            Json::Call(number, call) => Packet::Request(number, Carried(call, Bytes::new())),
            Json::Cancel(number) => Packet::Close(number),
            Json::Answer(number, outcome) => Packet::Event(number, Carried(outcome, Bytes::new())),
        }
    }
}

impl calls::Message for Carried<Call> {
    fn payloads(&self) -> Vec<Bytes> {
        match &self.0 {
            Call::Partition(_, Work::Release(release)) => release.entries.clone(),
            _ => vec![self.1.clone()],
        }
    }

    fn restore(&mut self, payloads: &[Bytes]) -> Option<()> {
        match &mut self.0 {
            Call::Partition(_, Work::Release(release)) => release.entries = payloads.to_vec(),
            _ => self.1 = payloads.first()?.clone(),
        }
        Some(())
    }
}

impl calls::Message for Carried<Outcome<Answer>> {
    fn payloads(&self) -> Vec<Bytes> {
        vec![self.1.clone()]
    }

    fn restore(&mut self, payloads: &[Bytes]) -> Option<()> {
        self.1 = payloads.first()?.clone();
        Some(())
    }
}

impl RocketMqBroker {
    pub(crate) async fn call_broker(&self, broker: &Owner, call: Call, payload: Bytes) -> Outcome<Reply> {
        let is_append = matches!(call, Call::Partition(_, Work::Append));
        let tunnel = self.state.tunnels.to(&self.service.calls, &self.state.stopped, broker);
        match tunnel.call(Carried(call, payload)).await {
            Ok(Carried(outcome, payload)) => outcome.map(|answer| Reply { answer, payload }),
            // Only the message's producer may decide to send it again.
            Err(broken) if is_append && broken.was_sent => Err(Kind::Unavailable.because(format_args!(
                "broker {} did not confirm the message, and may have stored it",
                broker.http_url
            ))),
            Err(broken) => Err(Kind::Moved.because(broken)),
        }
    }

    /// Serves the calls of another broker until the tunnel breaks.
    pub(crate) async fn serve_tunnel(self, stream: Stream) {
        let answer = |Carried(call, payload), _| {
            let rocketmq = self.clone();
            let answered = async move {
                match rocketmq.serve_call(call, payload).await {
                    Ok(Reply { answer, payload }) => Carried(Ok(answer), payload),
                    Err(failure) => Carried(Err(failure), Bytes::new()),
                }
            };
            Served::Answer(answered.boxed())
        };
        tokio::select! {
            biased;
            () = calls::serve::<Calls>(stream, &self.service.clock, answer) => {}
            () = self.state.stopped.triggered() => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use magnetar_broker_cluster::calls::Encoding;
    use magnetar_common::text::hex;

    use super::*;

    #[test]
    fn packets_survive_both_encodings() {
        let request = r#"{"Request":{"namespace":"n","client":"c","request":{"code":3,"fields":{"a":"b"}}}}"#;
        let request = format!(r#"{{"Call":[1,{{"Clients":{request}}}]}}"#);
        let commit = r#"{"Call":[1,{"Partition":["t",{"OfGroup":["g",{"Commit":{"offset":9}}]}]}]}"#;
        // The binary form may change only together with `Calls::LAYOUT`.
        for (json, payload, binary) in [
            (r#"{"Call":[1,{"Partition":["t","Append"]}]}"#, "entry", "03000100017400"),
            (commit, "", "0300010001740601670309"),
            (&request, "body", "0300010103016e0163060101610162"),
            (r#"{"Cancel":1}"#, "", "030201"),
            (r#"{"Answer":[1,{"Ok":{"Stored":{"offset":2,"place":[3,4]}}}]}"#, "", "0303010003020304"),
            (r#"{"Answer":[1,{"Err":{"kind":"Moved","reason":"r"}}]}"#, "", "030301010c0172"),
        ] {
            let parts = [json, payload].map(|part| Bytes::from(part.to_owned()));
            let encoded = Packet::<Calls>::decode(&parts).unwrap().0.encode(Encoding::Binary);
            assert_eq!(hex(&encoded[0]), binary, "{json}");
            assert_eq!(Packet::<Calls>::decode(&encoded).unwrap().0.encode(Encoding::Json), parts);
        }
    }
}
