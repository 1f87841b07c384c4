//! Simulates a bookie and its disk: the real storage engine on in-memory files, with crashes and restarts.

use super::contract::Contract;
use super::defect::Defect;
use super::messages::CallId;
use bytes::Bytes;
use magnetar_bookie::simulated::{LEDGERS, SteppedBookie};
use magnetar_common::clock::ManualClock;
use magnetar_common::random::Random;
use magnetar_common::storage::{MemoryStorage, Storage, Unsynced};
use magnetar_proto_base::ids::{EntryId, LedgerId};
use magnetar_proto_bookkeeper::v2::{Flags, Request, Response};
use magnetar_proto_bookkeeper::{BookieId, Code};
use std::io;
use std::path::Path;
use std::sync::Arc;

/// A simulated bookie machine.
pub(super) struct Host {
    pub(super) id: BookieId,
    storage: MemoryStorage,
    /// The running bookie, or `None` while it is down.
    process: Option<SteppedBookie>,
    /// The bookie's cookie in the metadata store.
    cookie: Option<String>,
    /// Number of crashes so far. Events that were scheduled before the latest crash are ignored.
    pub(super) life: u64,
    /// Whether clients currently see the bookie as available.
    pub(super) registered: bool,
    /// Whether the bookie has lost acknowledged entries or cannot read them.
    pub(super) lossy: bool,
    pub(super) sync_is_due: bool,
    defect: Option<Defect>,
    contract: Contract,
}

/// The result of starting a bookie.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Started {
    Serves,
    /// The bookie refused to start because its directories do not match the cluster's record.
    Refused,
}

impl Host {
    pub(super) fn new(number: usize, defect: Option<Defect>) -> Self {
        Self {
            id: BookieId::new(&format!("b{number}")).expect("a valid id"),
            storage: MemoryStorage::new(),
            process: None,
            cookie: None,
            life: 0,
            registered: false,
            lossy: false,
            sync_is_due: false,
            defect,
            contract: Contract::default(),
        }
    }

    pub(super) fn is_up(&self) -> bool {
        self.process.is_some()
    }

    /// Starts the bookie, and retries once if the disk fails during startup. An error is a violation, because
    /// only data loss may keep a bookie from starting.
    pub(super) fn start(&mut self, random: &dyn Random) -> Result<Started, String> {
        let mut started = self.start_once(random);
        if started.is_err() {
            self.crash(Unsynced::Torn { seed: random.next_u64() });
            started = self.start_once(random);
        }
        self.contract.on_started();
        started
    }

    /// Takes the bookie's first violation of its [`Contract`], if any.
    pub(super) fn take_violation(&mut self) -> Option<String> {
        self.contract.broken.take().map(|broken| format!("bookie {} {broken}", self.id))
    }

    fn start_once(&mut self, random: &dyn Random) -> Result<Started, String> {
        if self.defect == Some(Defect::WipedBookieServes) && self.lossy {
            self.cookie = None;
        }
        let storage: Arc<dyn Storage> = Arc::new(self.storage.clone());
        let synced = self.defect != Some(Defect::SyncSkipped);
        let clock = ManualClock::new();
        match SteppedBookie::start(storage, &self.id, &mut self.cookie, synced, clock, random) {
            Ok(process) => {
                self.process = Some(process);
                Ok(Started::Serves)
            }
            Err(_) if self.lossy => Ok(Started::Refused),
            Err(error) => Err(format!("bookie {} does not start: {error}", self.id)),
        }
    }

    /// Handles a request. Returns `None` if the response comes after a later sync, or never.
    pub(super) fn handle(&mut self, call: CallId, request: &Request) -> Option<Response> {
        let process = self.process.as_mut()?;
        let response = match (self.defect, request) {
            (Some(Defect::FenceIgnoredOnReads), Request::Read { ledger_id, entry_id: Some(entry), .. }) => {
                process.handle(call, &plain_read(*ledger_id, Some(*entry)))
            }
            (Some(Defect::FenceAnsweredEarly), Request::Read { ledger_id, entry_id, .. }) => {
                let fenced = process.handle(call, request);
                fenced.or_else(|| process.handle(call, &plain_read(*ledger_id, *entry_id)))
            }
            (
                Some(Defect::FenceIgnoredOnAdds),
                Request::Add { master_key, body, ledger_id, entry_id, flags },
            ) => {
                let master_key = *master_key;
                let body = body.clone();
                let flags = Flags { recovery_add: true, ..*flags };
                let ledger_id = *ledger_id;
                let entry_id = *entry_id;
                process.handle(call, &Request::Add { master_key, body, ledger_id, entry_id, flags })
            }
            (Some(Defect::AckBeforeSync), Request::Add { ledger_id, entry_id, .. }) => {
                let ledger_id = *ledger_id;
                let entry_id = *entry_id;
                let accepted = Response::Add { code: Code::Ok, ledger_id, entry_id };
                process.handle(call, request).or(Some(accepted))
            }
            _ => process.handle(call, request),
        };
        let response = response.map(|response| self.apply_defect(response));
        self.contract.on_request(call, request, response.as_ref());
        response
    }

    /// Applies the injected defect, if any, to a response.
    fn apply_defect(&self, mut response: Response) -> Response {
        if self.defect == Some(Defect::DamageTakenForAbsence)
            && let Response::Read { code: code @ Code::Io, .. } = &mut response
        {
            *code = Code::NoEntry;
        }
        response
    }

    pub(super) fn is_owing(&self) -> bool {
        self.process.as_ref().is_some_and(SteppedBookie::is_owing)
    }

    /// Syncs the journal, or flushes the write cache if `flush` is set, and returns the responses that this
    /// releases. Returns `None` if the disk failed and the bookie exited.
    pub(super) fn sync(&mut self, flush: bool) -> Option<Vec<(CallId, Response)>> {
        let process = self.process.as_mut()?;
        let answers = if flush { process.flush() } else { process.sync() };
        if process.has_failed() {
            self.process = None;
            return None;
        }
        let answers: Vec<_> =
            answers.into_iter().map(|(call, response)| (call, self.apply_defect(response))).collect();
        for (call, response) in &answers {
            self.contract.on_answer(*call, response);
        }
        Some(answers)
    }

    /// Crashes the bookie. `unsynced` determines what happens to unsynced writes.
    pub(super) fn crash(&mut self, unsynced: Unsynced) {
        self.process = None;
        self.life += 1;
        self.sync_is_due = false;
        self.storage = self.storage.crash(unsynced);
    }

    /// Makes the `nth` sync from now fail, or the `nth` write if `sync` is false.
    pub(super) fn fail_soon(&mut self, nth: u64, sync: bool) {
        if sync {
            self.storage.fail_nth_sync(nth);
        } else {
            self.storage.fail_nth_write(nth, io::ErrorKind::Other);
        }
    }

    /// Replaces the disks with empty ones. The bookie must be down.
    pub(super) fn wipe(&mut self) {
        self.storage = MemoryStorage::new();
        self.lossy = true;
    }

    /// Flips a random bit in an entry log. Returns false if there is none.
    pub(super) fn rot(&mut self, random: &dyn Random) -> bool {
        let names = self.storage.list(Path::new(LEDGERS)).unwrap_or_default();
        let logs: Vec<_> = names.iter().filter(|name| name.ends_with(".elog")).collect();
        let Some(name) = logs.get(random.below(logs.len() as u64) as usize) else { return false };
        let path = Path::new(LEDGERS).join(name);
        let mut bytes = self.storage.read(&path).expect("a log that is listed");
        let Some(byte) = (!bytes.is_empty()).then(|| random.below(bytes.len() as u64) as usize) else {
            return false;
        };
        bytes[byte] ^= 1 << random.below(8);
        self.storage.overwrite(&path, &bytes).expect("a log that is listed");
        self.lossy = true;
        true
    }

    /// Returns the body that a plain read of the entry would return, for the checker.
    pub(super) fn peek(&mut self, ledger: LedgerId, entry: EntryId) -> Option<Bytes> {
        match self.process.as_mut()?.handle(CallId::MAX, &plain_read(ledger, Some(entry))) {
            Some(Response::Read { body, .. }) => body,
            _ => None,
        }
    }
}

fn plain_read(ledger_id: LedgerId, entry_id: Option<EntryId>) -> Request {
    Request::Read { ledger_id, entry_id, flags: Flags::NONE, master_key: None }
}
