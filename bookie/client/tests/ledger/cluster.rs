//! Provides a test cluster of real bookies with an in-memory metadata store, and helpers for common ledger
//! operations.

use crate::proxy::Proxy;
use bytes::{Bytes, BytesMut};
use magnetar_bookie::Bookie;
use magnetar_common::Environment;
use magnetar_common::metadata::{Expect, MemoryStore, SharedMetadata};
use magnetar_ledger::{Client, ClientConfig, Event, LedgerError, LedgerOptions, Writer};
use magnetar_proto_base::ids::{EntryId, LedgerId};
use magnetar_proto_bookkeeper::entry::{BodyHeader, Digest, DigestType};
use magnetar_proto_bookkeeper::v2::{self, Flags, Request, Response};
use magnetar_proto_bookkeeper::{BookieId, Code, master_key};
use magnetar_test_bookies::Bookies;
use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

pub(crate) struct Cluster {
    bookies: Bookies,
    pub(crate) client: Client,
}

impl Deref for Cluster {
    type Target = Bookies;

    fn deref(&self) -> &Bookies {
        &self.bookies
    }
}

impl DerefMut for Cluster {
    fn deref_mut(&mut self) -> &mut Bookies {
        &mut self.bookies
    }
}

impl Cluster {
    pub(crate) async fn start(count: usize) -> Self {
        Self::of(Bookies::start(count).await).await
    }

    pub(crate) async fn of(bookies: Bookies) -> Self {
        Self { client: Self::client(&bookies.metadata).await, bookies }
    }

    /// Deletes all data directories of a stopped bookie.
    pub(crate) fn lose_disk(&self, number: usize) {
        std::fs::remove_dir_all(self.dir_of(number)).expect("the bookie's directories can be removed");
    }

    /// Deletes a stopped bookie's data directories and its cookie in the metadata store.
    pub(crate) async fn wipe(&self, number: usize) {
        self.lose_disk(number);
        let cookie = magnetar_common::layout::cookie(&Bookies::id(number));
        self.metadata.delete(&cookie, Expect::Any).await.expect("the bookie's cookie can be deleted");
    }

    /// Finds `bytes` in a stopped bookie's entry logs, where they must occur only once, and corrupts one
    /// byte.
    pub(crate) fn damage(&self, number: usize, bytes: &[u8]) {
        for file in
            std::fs::read_dir(self.dir_of(number).join("ledgers")).expect("the ledger directory is readable")
        {
            let path = file.expect("a file").path();
            let mut content = std::fs::read(&path).expect("the entry log is readable");
            if let Some(at) = content.windows(bytes.len()).position(|window| window == bytes) {
                content[at] ^= 1;
                std::fs::write(&path, content).expect("written");
                return;
            }
        }
        panic!("no entry log contains the bytes to corrupt");
    }

    pub(crate) async fn client(metadata: &SharedMetadata) -> Client {
        Self::client_with(metadata, ClientConfig::default()).await
    }

    pub(crate) async fn client_with(metadata: &SharedMetadata, config: ClientConfig) -> Client {
        Client::new(metadata.clone(), Environment::system(), config).await.expect("a client")
    }

    fn named(&self, id: &BookieId) -> &Bookie {
        self.running().find(|bookie| bookie.id() == id).expect("running")
    }

    /// Routes new client connections to the bookie through a fault-injecting proxy.
    pub(crate) async fn proxy(&self, bookie: usize) -> Proxy {
        self.proxy_before(self.bookie(bookie).id()).await
    }

    pub(crate) async fn proxy_before(&self, bookie: &BookieId) -> Proxy {
        Proxy::before(bookie, self.named(bookie).local_addr(), &self.metadata).await
    }

    /// Restores the metadata store from `backup`, while the bookies keep their data.
    pub(crate) async fn restore(&mut self, backup: SharedMetadata) {
        for number in 0..self.count() {
            self.stop(number).await;
        }
        self.client = Self::client(&backup).await;
        self.metadata = backup;
        for number in 0..self.count() {
            self.start_bookie(number).await;
        }
    }

    /// Copies every metadata key that is not attached to a lease, for use with [`restore`](Self::restore).
    pub(crate) async fn backup(&self) -> SharedMetadata {
        let backup: SharedMetadata = Arc::new(MemoryStore::new());
        for (key, value) in
            self.metadata.scan("/", None, usize::MAX).await.expect("the metadata store can be scanned")
        {
            if value.lease.is_none() {
                backup
                    .put(&key, value.bytes, Expect::Missing)
                    .await
                    .expect("the key can be copied to the backup");
            }
        }
        backup
    }

    /// Overwrites an entry on one bookie with a replica that has the same length but a wrong digest.
    pub(crate) async fn overwrite(&self, bookie: &BookieId, ledger: LedgerId, entry: u64) {
        let header =
            BodyHeader { ledger_id: ledger, entry_id: EntryId(entry), last_add_confirmed: None, length: 1 };
        self.add(bookie, &header, &payload(entry), b"something else").await;
    }

    /// Writes an entry directly to one bookie, bypassing the ledger client.
    pub(crate) async fn write_directly(&self, bookie: &BookieId, header: &BodyHeader, payload: &[u8]) {
        self.add(bookie, header, payload, payload).await;
    }

    async fn add(&self, bookie: &BookieId, header: &BodyHeader, payload: &[u8], sealed: &[u8]) {
        let mut socket =
            tokio::net::TcpStream::connect(self.named(bookie).local_addr()).await.expect("a connection");
        let sealed = Digest::new(DigestType::Crc32c, b"").seal(header, sealed);
        let mut out = BytesMut::new();
        let key = master_key(b"");
        v2::encode_add_header(&key, Flags::RECOVERY_WRITE, sealed.as_ref(), payload.len(), &mut out);
        out.extend_from_slice(payload);
        socket.write_all(&out).await.expect("sent");
        let mut answer = vec![0; socket.read_u32().await.expect("the bookie responds") as usize];
        socket.read_exact(&mut answer).await.expect("the response is complete");
        let answer = v2::decode_response(answer.into()).expect("the add response is valid");
        assert!(matches!(answer, Response::Add { code: Code::Ok, .. }), "{answer:?}");
    }

    /// Returns whether a bookie stores an entry. Reads directly from the bookie, bypassing the ledger client.
    pub(crate) async fn holds(&self, bookie: usize, ledger: LedgerId, entry: u64) -> bool {
        let mut socket =
            tokio::net::TcpStream::connect(self.bookie(bookie).local_addr()).await.expect("a connection");
        let mut out = BytesMut::new();
        let entry_id = Some(EntryId(entry));
        let read = Request::Read { ledger_id: ledger, entry_id, flags: Flags::NONE, master_key: None };
        v2::encode_request(&read, &mut out);
        socket.write_all(&out).await.expect("sent");
        let mut answer = vec![0; socket.read_u32().await.expect("the bookie responds") as usize];
        socket.read_exact(&mut answer).await.expect("the response is complete");
        let answer = v2::decode_response(answer.into()).expect("the read response is valid");
        matches!(answer, Response::Read { code: Code::Ok, .. })
    }

    /// Returns the running bookies that are in none of the ledger's ensembles.
    pub(crate) async fn spares_of(&self, ledger: LedgerId) -> Vec<BookieId> {
        let record = self.client.metadata(ledger).await.expect("metadata");
        let running = self.running().map(|bookie| bookie.id().clone());
        running.filter(|id| !record.segments.values().any(|ensemble| ensemble.contains(id))).collect()
    }

    /// Stops the bookie in the first slot of the ledger's last ensemble, and returns its index.
    pub(crate) async fn stop_first_of(&mut self, writer: &Writer) -> usize {
        let record = self.client.metadata(writer.id()).await.expect("metadata");
        let first = &record.last_segment().1[0];
        let number = (0..self.count())
            .find(|number| Bookies::id(*number) == *first)
            .expect("the bookie belongs to this cluster");
        self.stop(number).await;
        number
    }
}

pub(crate) fn options() -> LedgerOptions {
    LedgerOptions {
        ensemble: 3,
        write_quorum: 3,
        ack_quorum: 2,
        password: Bytes::new(),
        custom: BTreeMap::new(),
    }
}

pub(crate) fn payload(number: u64) -> Bytes {
    Bytes::from(format!("entry {number}"))
}

pub(crate) async fn append(writer: &mut Writer, numbers: std::ops::Range<u64>) {
    for number in numbers.clone() {
        assert_eq!(writer.append(payload(number)).expect("open"), EntryId(number));
    }
    confirmed(writer, numbers.end - 1).await;
}

pub(crate) async fn confirmed(writer: &mut Writer, last: u64) {
    loop {
        match writer.next().await {
            Event::Confirmed { last: confirmed } if confirmed.0 >= last => return,
            Event::Confirmed { .. } => {}
            Event::Failed(error) => panic!("{error}"),
        }
    }
}

pub(crate) async fn failure(writer: &mut Writer) -> LedgerError {
    loop {
        if let Event::Failed(error) = writer.next().await {
            return error;
        }
    }
}

pub(crate) async fn read_all(reader: &magnetar_ledger::Reader, last: u64) -> Vec<Bytes> {
    let mut all = Vec::new();
    while all.len() as u64 <= last {
        let entries = reader.read(EntryId(all.len() as u64), EntryId(last), 1 << 20).await.expect("entries");
        for (id, payload) in entries {
            assert_eq!(id.0, all.len() as u64);
            all.push(payload);
        }
    }
    all
}

pub(crate) fn payloads(count: u64) -> Vec<Bytes> {
    (0..count).map(payload).collect()
}
