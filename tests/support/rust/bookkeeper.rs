//! Provides a blocking, single-connection client for version 2 of BookKeeper's protocol.

use anyhow::{Context, Result, ensure};
use bytes::{BufMut, Bytes, BytesMut};
use magnetar_proto_base::ids::{EntryId, LedgerId};
use magnetar_proto_bookkeeper::code::Code;
use magnetar_proto_bookkeeper::entry::{BodyHeader, Digest, DigestType};
use magnetar_proto_bookkeeper::frame::Decoder;
use magnetar_proto_bookkeeper::v2::{Flags, Request, Response, decode_response, encode_request};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

/// The master key of every ledger.
const KEY: [u8; 20] = [7; 20];

/// Read timeout. Long enough for any response from a debug build on a busy machine.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

const FRAME_BYTES_MAX: usize = 8 << 20;

/// A blocking connection to a bookie.
pub struct Connection {
    stream: TcpStream,
    buffer: BytesMut,
    decoder: Decoder,
}

impl Connection {
    /// Connects to the bookie at `address`.
    pub fn connect(address: SocketAddr) -> Result<Self> {
        let stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        Ok(Self { stream, buffer: BytesMut::new(), decoder: Decoder::new(FRAME_BYTES_MAX) })
    }

    /// Sends requests without waiting for their responses.
    pub fn send(&mut self, requests: &[Request]) -> Result<()> {
        let mut out = BytesMut::new();
        for request in requests {
            encode_request(request, &mut out);
        }
        Ok(self.stream.write_all(&out)?)
    }

    /// Receives the next response.
    pub fn receive(&mut self) -> Result<Response> {
        loop {
            if let Some(frame) = self.decoder.decode(&mut self.buffer)? {
                return Ok(decode_response(frame)?);
            }
            let mut piece = [0; 64 << 10];
            let read = self.stream.read(&mut piece)?;
            ensure!(read > 0, "the bookie closed the connection");
            self.buffer.extend_from_slice(&piece[..read]);
        }
    }

    /// Sends one request and waits for its response.
    pub fn ask(&mut self, request: Request) -> Result<Response> {
        self.send(&[request])?;
        self.receive()
    }

    /// Reads an entry. Returns its body, or the bookie's error code.
    pub fn read(&mut self, ledger: u64, entry: u64) -> Result<Result<Bytes, Code>> {
        match self.ask(read(ledger, Some(entry), Flags::NONE))? {
            Response::Read { code: Code::Ok, body, .. } => Ok(Ok(body.context("a body")?)),
            Response::Read { code, .. } => Ok(Err(code)),
            other => anyhow::bail!("unexpected response to a read: {other:?}"),
        }
    }
}

/// Returns an entry body: a header with a CRC32C digest, followed by `payload`.
pub fn body(ledger: u64, entry: u64, payload: &[u8]) -> Bytes {
    let header = BodyHeader {
        ledger_id: LedgerId(ledger),
        entry_id: EntryId(entry),
        last_add_confirmed: entry.checked_sub(1).map(EntryId),
        length: payload.len() as u64,
    };
    let mut out = BytesMut::from(Digest::new(DigestType::Crc32c, b"").seal(&header, payload).as_ref());
    out.put_slice(payload);
    out.freeze()
}

/// Returns a regular add request for the entry that [`body`] builds.
pub fn add(ledger: u64, entry: u64, payload: &[u8]) -> Request {
    Request::Add {
        master_key: KEY,
        body: body(ledger, entry, payload),
        ledger_id: LedgerId(ledger),
        entry_id: EntryId(entry),
        flags: Flags::NONE,
    }
}

/// Returns a read request. With [`Flags::RECOVERY_READ`] it also fences the ledger.
pub fn read(ledger: u64, entry: Option<u64>, flags: Flags) -> Request {
    let ledger_id = LedgerId(ledger);
    let entry_id = entry.map(EntryId);
    Request::Read { ledger_id, entry_id, flags, master_key: flags.fencing.then_some(KEY) }
}
