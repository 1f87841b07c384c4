//! Reports the messages that a protocol refuses for their size.

use magnetar_broker_topic::meters::Oversized;

use super::Node;

impl Node {
    /// Logs and counts a message that is refused for its size.
    pub fn note_oversized(&self, message: Oversized<'_>) {
        self.meters.note_oversized(self.clock.now(), message);
    }

    /// Works like [`Self::note_oversized`], for a message above the limit that all protocols have by default.
    pub fn note_above_limit(&self, protocol: &'static str, subject: &str, bytes: usize) {
        let bytes_max = self.config.max_message_bytes;
        let setting = magnetar_broker_topic::MESSAGE_SIZE_FLAG;
        self.note_oversized(Oversized { protocol, subject, bytes, bytes_max, setting });
    }
}
