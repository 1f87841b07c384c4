//! A fault that can be planted in the simulated back end, to show that the scenario's rules notice it.

use magnetar_common::guards::Guard;

/// The back end stops the server that the controller has drained, and not the group's first.
pub(crate) const BACKEND_STOPS_THE_NAMED_SERVER: Guard = Guard("BACKEND_STOPS_THE_NAMED_SERVER");
