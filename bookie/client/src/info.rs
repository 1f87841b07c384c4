//! Sends the requests that exist only in protocol version 3: listing a ledger's entries on a bookie, and
//! querying a bookie's free space.
//!
//! Placement and re-replication use these requests. A connection carries one of them at a time and nothing else, because a
//! list can be large and some of Apache's bookies never respond. A missing or malformed response is an error, never an empty list.

use crate::connection::Context;
use bytes::Bytes;
use magnetar_common::bookie_request::exchange;
use magnetar_common::net::Stream;
use magnetar_proto_base::ids::LedgerId;
use magnetar_proto_bookkeeper::v3::{self, OperationType, Request, Response};
use magnetar_proto_bookkeeper::{BookieId, Code};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::time::Duration;

/// Timeout for connecting to the bookie, sending one request and receiving its response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum response size. It fits the entry list of a ledger whose entries are maximally fragmented on the
/// bookie.
const FRAME_BYTES_MAX: usize = 64 << 20;
/// The TOTAL_DISK_CAPACITY and FREE_DISK_SPACE bits of a GetBookieInfo request.
const CAPACITY_AND_FREE: i64 = 0x3;
/// Maximum number of idle connections of an [`EntryLister`], to all bookies together.
const IDLE_CONNECTIONS_MAX: usize = 64;

/// The combined disk space of a bookie's ledger directories.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// Free space in bytes.
    pub free_bytes: u64,
    /// Total capacity in bytes, or 0 if the bookie does not report it.
    pub total_bytes: u64,
}

/// An error from a request for a bookie's entry list or disk space.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InfoError {
    #[error("the connection to the bookie failed: {0}")]
    Io(#[from] std::io::Error),
    #[error("the bookie did not respond within {} s", REQUEST_TIMEOUT.as_secs())]
    Timeout,
    #[error("the bookie rejected the request: {0:?}")]
    Rejected(Code),
    #[error("the bookie's response is malformed")]
    Malformed,
}

/// Fetches the entry lists of many ledgers, and reuses the connections until it is dropped.
#[derive(Default)]
pub(crate) struct EntryLister {
    /// The connections whose last request has been answered, in the order of those answers.
    idle: Mutex<VecDeque<(Destination, Stream)>>,
}

/// The bookie that a connection leads to. A bookie that has moved or registered again gets new connections.
#[derive(PartialEq, Eq)]
struct Destination {
    bookie: BookieId,
    address: String,
    registration: Option<u64>,
}

impl EntryLister {
    /// Fetches the encoded list of a ledger's entries on a bookie. Returns `None` if the bookie confirms that it
    /// does not have the ledger. A failure or a cancellation closes the connection, so no late response is ever read.
    pub(crate) async fn entries(
        &self,
        context: &Context,
        bookie: &BookieId,
        address: &str,
        ledger: LedgerId,
    ) -> Result<Option<Bytes>, InfoError> {
        let request = Request {
            get_list_of_entries_of_ledger_request: Some(v3::GetListOfEntriesOfLedgerRequest {
                ledger_id: ledger.to_wire(),
            }),
            ..new_request(OperationType::GetListOfEntriesOfLedger)
        };
        let registration = context.directory.now().registration(bookie);
        let destination = Destination { bookie: bookie.clone(), address: address.to_owned(), registration };
        let mut idle = self.take_idle(&destination);
        let (response, stream) = loop {
            let is_reused = idle.is_some();
            match send_request(context, address, Some(bookie), idle.take(), &request).await {
                // An idle connection may have broken. Only a new one shows whether the bookie can list its entries.
                Err(_) if is_reused => {}
                outcome => break outcome?,
            }
        };
        let list = list_in(response, ledger)?;
        self.keep(destination, stream);
        Ok(list)
    }

    fn take_idle(&self, wanted: &Destination) -> Option<Stream> {
        let mut idle = self.idle.lock();
        let at = idle.iter().rposition(|(destination, _)| destination == wanted)?;
        idle.remove(at).map(|(_, stream)| stream)
    }

    fn keep(&self, destination: Destination, stream: Stream) {
        let mut idle = self.idle.lock();
        if idle.len() == IDLE_CONNECTIONS_MAX {
            idle.pop_front();
        }
        idle.push_back((destination, stream));
    }
}

/// Works like [`EntryLister::entries`] for a single list, and closes the connection.
pub(crate) async fn entries(
    context: &Context,
    bookie: &BookieId,
    address: &str,
    ledger: LedgerId,
) -> Result<Option<Bytes>, InfoError> {
    EntryLister::default().entries(context, bookie, address, ledger).await
}

fn list_in(response: Response, ledger: LedgerId) -> Result<Option<Bytes>, InfoError> {
    match Code::from_v3(response.status) {
        Code::NoLedger => return Ok(None),
        Code::Ok => {}
        code => return Err(InfoError::Rejected(code)),
    }
    let list = response.get_list_of_entries_of_ledger_response.ok_or(InfoError::Malformed)?;
    if list.ledger_id != ledger.to_wire() || Code::from_v3(list.status) != Code::Ok {
        return Err(InfoError::Malformed);
    }
    list.availability_of_entries_of_ledger.map(Some).ok_or(InfoError::Malformed)
}

pub(crate) async fn disk_space(context: &Context, address: &str) -> Result<DiskSpace, InfoError> {
    let request = Request {
        get_bookie_info_request: Some(v3::GetBookieInfoRequest { requested: Some(CAPACITY_AND_FREE) }),
        ..new_request(OperationType::GetBookieInfo)
    };
    let (response, _) = send_request(context, address, None, None, &request).await?;
    if Code::from_v3(response.status) != Code::Ok {
        return Err(InfoError::Rejected(Code::from_v3(response.status)));
    }
    let info = response.get_bookie_info_response.ok_or(InfoError::Malformed)?;
    let bytes = |reported: Option<i64>| u64::try_from(reported?).ok();
    let free_bytes = bytes(info.free_disk_space).ok_or(InfoError::Malformed)?;
    Ok(DiskSpace { free_bytes, total_bytes: bytes(info.total_disk_capacity).unwrap_or(0) })
}

/// Builds an empty request for the operation. The transaction id is constant, because each connection carries
/// only one request at a time.
fn new_request(operation: OperationType) -> Request {
    Request { header: v3::request_header(operation, 1), ..Request::default() }
}

/// Sends a request on the `idle` connection, or else on a new one. Returns the connection with the response.
async fn send_request(
    context: &Context,
    address: &str,
    expected: Option<&BookieId>,
    idle: Option<Stream>,
    request: &Request,
) -> Result<(Response, Stream), InfoError> {
    let ask = async {
        let mut stream = match idle {
            Some(stream) => stream,
            None => context.dial(address, expected).await?.0,
        };
        let response = exchange(&mut stream, request, FRAME_BYTES_MAX).await?;
        Ok::<_, InfoError>((response, stream))
    };
    tokio::select! {
        answer = ask => answer,
        () = context.env.clock.sleep(REQUEST_TIMEOUT) => Err(InfoError::Timeout),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Client, ClientConfig};
    use magnetar_common::Environment;
    use magnetar_test_bookies::Bookies;

    fn broken(name: &str) -> Stream {
        Stream {
            reader: Box::new(tokio::io::empty()),
            writer: Box::new(tokio::io::sink()),
            peer: name.into(),
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_idle_connection_is_reused_and_a_broken_one_is_replaced_without_an_error() {
        let bookies = Bookies::start(1).await;
        let client = Client::new(bookies.metadata.clone(), Environment::system(), ClientConfig::default());
        let client = client.await.expect("a client");
        let bookie = Bookies::id(0);
        let address = client.directory().resolve(&bookie).expect("registered");
        let lister = EntryLister::default();
        let list = |ledger| lister.entries(client.pool().context(), &bookie, &address, LedgerId(ledger));
        let peers = || Vec::from_iter(lister.idle.lock().iter().map(|(_, stream)| stream.peer.clone()));

        assert_eq!(list(1).await.expect("a response"), None);
        lister.idle.lock()[0].1.peer = "first".into();
        assert_eq!(list(2).await.expect("a response"), None);
        assert_eq!(peers(), ["first"]);

        lister.idle.lock()[0].1 = broken("first");
        assert_eq!(list(3).await.expect("a response"), None);
        assert!(matches!(&peers()[..], [peer] if peer != "first"));
    }

    #[test]
    fn only_the_newest_connections_stay_and_each_serves_one_registration() {
        let destination = |number: usize| Destination {
            bookie: Bookies::id(0),
            address: "host:3181".into(),
            registration: Some(number as u64),
        };
        let lister = EntryLister::default();
        for number in 0..=IDLE_CONNECTIONS_MAX {
            lister.keep(destination(number), broken(&number.to_string()));
        }
        let take = |number| lister.take_idle(&destination(number)).map(|stream| stream.peer);
        assert_eq!([0, 1, 1].map(take), [None, Some("1".to_owned()), None]);
    }
}
