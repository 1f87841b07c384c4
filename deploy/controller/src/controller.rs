//! The interface is final; the body follows.

pub struct Controller {}

impl Controller {
    pub fn new(clock: SharedClock) -> Controller {}

    /// Surveys the servers, reads the figures, makes at most one change to each group, logs each decision with its reason,
    /// and stores the report. `cluster` is the reason if there is no connection to the cluster. Never fails or hangs.
    pub async fn round(&mut self, backend: &mut impl Backend, cluster: Result<&Client, String>) {}

    /// Returns why the last round found a group outside its limits or in the middle of a change, if it did.
    pub fn unfinished(&self) -> Option<&str> {}
}
