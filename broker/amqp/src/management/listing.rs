//! Writes the JSON of an answer whose length grows with a virtual host or a queue, in turns and within the memory for responses.

use magnetar_broker_topic::accounts::{Account, Charge, Purpose};
use serde_json::Value;

use crate::exception::{Code, Exception};

/// Number of items that are written before other tasks may run.
const ITEMS_PER_TURN: usize = 256;

pub(super) struct Listing {
    json: Vec<u8>,
    charge: Charge,
    steps: usize,
}

impl Listing {
    /// Starts the answer with some JSON text.
    pub(super) fn new(account: &Account, start: &str) -> Self {
        Listing { json: start.into(), charge: account.charge(Purpose::Responses, 0), steps: 0 }
    }

    /// Appends JSON text.
    pub(super) fn write(&mut self, text: &str) {
        self.json.extend_from_slice(text.as_bytes());
    }

    /// Adds an item to the array that is open.
    pub(super) async fn push(&mut self, item: &Value) -> Result<(), Exception> {
        if self.json.last() != Some(&b'[') {
            self.json.push(b',');
        }
        serde_json::to_writer(&mut self.json, item).expect("a value has only string keys");
        let growth = self.json.capacity() - self.charge.bytes();
        if growth > 0 {
            let fits = self.charge.account().check_memory(Purpose::Responses, growth);
            fits.map_err(|refused| Code::InternalError.because(refused))?;
            self.charge.add(growth);
        }
        self.skip().await;
        Ok(())
    }

    /// Returns whether the memory for responses is scarce, so that an answer which may end early should do so.
    pub(super) fn is_scarce(&self) -> bool {
        self.charge.is_scarce()
    }

    /// Counts the work for an item that is left out.
    pub(super) async fn skip(&mut self) {
        self.steps += 1;
        if self.steps.is_multiple_of(ITEMS_PER_TURN) {
            self.charge.account().next_turn().await;
        }
    }
}

impl AsRef<[u8]> for Listing {
    fn as_ref(&self) -> &[u8] {
        &self.json
    }
}
