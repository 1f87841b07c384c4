//! Checks the guarantees of a single bookie, which hold unless it loses its disks. It never reports an
//! acknowledged entry as missing, and after acknowledging a fence it accepts no more entries from that
//! ledger's writer.

use super::messages::CallId;
use magnetar_proto_base::ids::{EntryId, LedgerId};
use magnetar_proto_bookkeeper::Code;
use magnetar_proto_bookkeeper::v2::{Request, Response};
use std::collections::{BTreeMap, BTreeSet};

/// The acknowledgements and fences of one bookie, and its first violation.
#[derive(Default)]
pub(super) struct Contract {
    acknowledged: BTreeSet<(LedgerId, EntryId)>,
    /// The fencing reads that have no response yet.
    fencing: BTreeMap<CallId, LedgerId>,
    fenced: BTreeSet<LedgerId>,
    pub(super) broken: Option<String>,
}

impl Contract {
    /// Checks a request, together with its response if the bookie responded immediately.
    pub(super) fn on_request(&mut self, call: CallId, request: &Request, response: Option<&Response>) {
        match request {
            Request::Add { ledger_id, entry_id, flags, .. } => {
                let refused = matches!(response, Some(Response::Add { code, .. }) if *code != Code::Ok);
                if !flags.recovery_add && self.fenced.contains(ledger_id) && !refused {
                    let what = format!("accepted entry {ledger_id}:{entry_id} after acknowledging a fence");
                    self.broken.get_or_insert(what);
                }
            }
            Request::Read { ledger_id, flags, .. } if flags.fencing => {
                self.fencing.insert(call, *ledger_id);
            }
            _ => {}
        }
        if let Some(response) = response {
            self.on_answer(call, response);
        }
    }

    /// Checks a response that the bookie sends.
    pub(super) fn on_answer(&mut self, call: CallId, response: &Response) {
        self.fenced.extend(self.fencing.remove(&call));
        match response {
            Response::Add { code: Code::Ok, ledger_id, entry_id } => {
                self.acknowledged.insert((*ledger_id, *entry_id));
            }
            Response::Read {
                code: Code::NoEntry | Code::NoLedger, ledger_id, entry_id: Some(entry), ..
            } if self.acknowledged.contains(&(*ledger_id, *entry)) => {
                let what = format!("reports the acknowledged entry {ledger_id}:{entry} as missing");
                self.broken.get_or_insert(what);
            }
            _ => {}
        }
    }

    /// Forgets the pending requests, because a restarted bookie does not respond to them.
    pub(super) fn on_started(&mut self) {
        self.fencing.clear();
    }
}
