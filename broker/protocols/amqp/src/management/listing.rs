//! Writes the JSON of an answer whose length grows with a virtual host or a queue, in turns and within the memory for responses.

use std::convert::Infallible;

use axum::body::Body;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::stream;
use magnetar_broker_topic::accounts::{Account, Charge, Purpose};
use serde_json::Value;

use crate::exception::{Code, Exception};

/// Number of items that are written before other tasks may run.
const ITEMS_PER_TURN: usize = 256;
/// Size from which an answer is streamed, and the size of its chunks.
const CHUNK_BYTES: usize = 32 << 10;

pub(super) struct Listing {
    json: Vec<u8>,
    /// The memory that the answer needs besides its text, such as rows that are not sorted yet.
    held_bytes: usize,
    charge: Charge,
    steps: usize,
}

impl Listing {
    /// Starts the answer with some JSON text.
    pub(super) fn new(account: &Account, start: &str) -> Self {
        Listing { json: start.into(), held_bytes: 0, charge: account.charge(Purpose::Responses, 0), steps: 0 }
    }

    /// Appends JSON text.
    pub(super) fn write(&mut self, text: &str) {
        self.json.extend_from_slice(text.as_bytes());
    }

    /// Adds an item to the array that is open.
    pub(super) async fn push(&mut self, item: &Value) -> Result<(), Exception> {
        self.separate();
        serde_json::to_writer(&mut self.json, item).expect("a value has only string keys");
        self.charge_growth()?;
        self.skip().await;
        Ok(())
    }

    /// Works like [`Self::push`], for an item that is JSON text already.
    pub(super) async fn push_json(&mut self, item: &[u8]) -> Result<(), Exception> {
        self.separate();
        self.json.extend_from_slice(item);
        self.charge_growth()?;
        self.skip().await;
        Ok(())
    }

    /// Counts further memory as the answer's, until that has been sent.
    pub(super) fn hold(&mut self, bytes: usize) -> Result<(), Exception> {
        self.held_bytes += bytes;
        self.charge_growth()
    }

    fn separate(&mut self) {
        if self.json.last() != Some(&b'[') {
            self.json.push(b',');
        }
    }

    fn charge_growth(&mut self) -> Result<(), Exception> {
        let growth = self.json.capacity() + self.held_bytes - self.charge.bytes();
        if growth > 0 {
            let fits = self.charge.account().check_memory(Purpose::Responses, growth);
            fits.map_err(|refused| Code::InternalError.because(refused))?;
            self.charge.add(growth);
        }
        Ok(())
    }

    /// Returns whether the memory for responses is scarce, so that an answer which may end early should do so.
    pub(super) fn is_scarce(&self) -> bool {
        self.charge.is_scarce()
    }

    fn chunk_at(&self, start: usize) -> Bytes {
        Bytes::copy_from_slice(&self.json[start..self.json.len().min(start + CHUNK_BYTES)])
    }

    /// Counts the work for an item that is left out.
    pub(super) async fn skip(&mut self) {
        self.steps += 1;
        if self.steps.is_multiple_of(ITEMS_PER_TURN) {
            self.charge.account().next_turn().await;
        }
    }
}

impl IntoResponse for Listing {
    /// Streams a long answer, because the broker ends a stream whose client holds its memory without reading.
    fn into_response(self) -> Response {
        let bytes = self.json.len();
        let headers = [
            (header::CONTENT_TYPE, "application/json".to_owned()),
            (header::CONTENT_LENGTH, bytes.to_string()),
        ];
        if bytes <= CHUNK_BYTES {
            return (headers, self.json).into_response();
        }
        let chunks =
            (0..bytes).step_by(CHUNK_BYTES).map(move |start| Ok::<_, Infallible>(self.chunk_at(start)));
        (headers, Body::from_stream(stream::iter(chunks))).into_response()
    }
}
