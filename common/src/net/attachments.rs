//! Passes the large buffers of a response to a client in the same process, without copying them.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

/// The buffers that a server has attached to its responses on one connection, by request id. The server attaches them
/// before it writes the response, and the client takes them when it reads the response. The client's requests in
/// progress therefore bound their number.
#[derive(Clone, Default)]
pub struct Attachments(Arc<Mutex<BTreeMap<i64, Vec<Bytes>>>>);

impl Attachments {
    pub fn attach(&self, request_id: i64, buffers: Vec<Bytes>) {
        self.0.lock().insert(request_id, buffers);
    }

    pub fn take(&self, request_id: i64) -> Option<Vec<Bytes>> {
        self.0.lock().remove(&request_id)
    }
}
