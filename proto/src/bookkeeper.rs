//! Encodes and decodes BookKeeper's wire protocols (versions 2 and 3), entry layout and metadata records.

pub use magnetar_proto_bookkeeper::{BookieId, Code, InvalidBookieId, master_key};

/// Defines the bookie id, an opaque string that defaults to `host:port`.
pub mod bookie_id {
    pub use magnetar_proto_bookkeeper::bookie_id::{BookieId, InvalidBookieId};
}

/// Defines a bookie's response codes, and is the only place that maps them to their numbers in protocol versions 2
/// and 3.
pub mod code {
    pub use magnetar_proto_bookkeeper::code::Code;
}

/// Encodes and decodes the cookie, with which a bookie verifies that it still has the disks that it wrote to.
pub mod cookie {
    pub use magnetar_proto_bookkeeper::cookie::{Cookie, CookieError};
}

/// Defines the entry body that writers build, bookies store and readers verify, and derives keys from a ledger's
/// password.
pub mod entry {
    pub use magnetar_proto_bookkeeper::entry::{
        BodyHeader, DigestMismatch, DigestType, HEADER_BYTES, MASTER_KEY_BYTES, Sealed, master_key,
    };

    pub use crate::frozen::bookkeeper::Digest;
}

/// Splits a BookKeeper connection's bytes into frames.
pub mod frame {
    pub use magnetar_proto_bookkeeper::frame::{Decoder, FrameError, MAX_FRAME_SIZE, Next, Protocol};
}

/// Encodes and decodes the records that BookKeeper keeps in the metadata store: ledger metadata and bookie
/// registrations.
pub mod metadata_format {
    pub use magnetar_proto_bookkeeper::metadata_format::{
        BookieServiceInfoFormat, LedgerMetadata, LedgerMetadataError, LedgerMetadataFormat, LedgerState,
    };

    #[expect(deprecated, reason = "re-exports a deprecated item at its released path")]
    pub use crate::frozen::bookkeeper::BOOKIE_RPC_PROTOCOL;

    pub use magnetar_proto_bookkeeper::metadata_format::bookie_service_info_format;

    pub use magnetar_proto_bookkeeper::metadata_format::ledger_metadata_format;
}

/// Maps ledger ids to and from their keys in the metadata store.
pub mod paths {
    pub use magnetar_proto_bookkeeper::paths::{ROOT, ledger_path, parse_ledger_path};
}

/// Defines the keys and records below `/ledgers/underreplication`, in the format of BookKeeper's auditor and
/// replication workers.
pub mod underreplication {
    pub use magnetar_proto_bookkeeper::underreplication::{
        LAYOUT, Mark, base, delay_path, disable_path, encode_lock, layout_path, leader_path, lock_path,
        mark_path, marks_path, parse_mark_path,
    };
}

/// Implements BookKeeper's protocol version 2, the fixed binary layouts that Pulsar's brokers use on the data path.
pub mod v2 {
    pub use magnetar_proto_bookkeeper::v2::{
        Flags, MasterKey, PacketError, Request, Response, decode_request, decode_response, encode_add_header,
        encode_batch_read_header, encode_read_header, encode_request, encode_response,
    };
}

/// Provides the protobuf messages of BookKeeper's protocol version 3, generated from `schema/bookkeeper.proto`, and
/// helpers for their headers and framing.
pub mod v3 {
    pub use magnetar_proto_bookkeeper::v3::{
        AddRequest, AddResponse, AuthMessage, BkPacketHeader, ForceLedgerRequest, ForceLedgerResponse,
        GetBookieInfoRequest, GetBookieInfoResponse, GetListOfEntriesOfLedgerRequest,
        GetListOfEntriesOfLedgerResponse, HIGH_PRIORITY, OperationType, ProtocolVersion, ReadLacRequest,
        ReadLacResponse, ReadRequest, ReadResponse, Request, Response, StartTlsRequest, StartTlsResponse,
        StatusCode, WriteLacRequest, WriteLacResponse, decode_request, decode_response, encode,
        request_header, response_header,
    };

    pub use magnetar_proto_bookkeeper::v3::add_request;

    pub use magnetar_proto_bookkeeper::v3::read_request;
}
