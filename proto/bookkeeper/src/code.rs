//! Defines a bookie's response codes, and is the only place that maps them to their numbers in protocol
//! versions 2 and 3.

use super::v3::StatusCode;

/// The status code in a bookie's response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Code {
    /// The request succeeded.
    Ok,
    /// The bookie has never stored an entry of the ledger or fenced it. Clients treat this as proof of
    /// absence.
    NoLedger,
    /// The bookie does not have the entry. Clients treat this as proof of absence.
    NoEntry,
    /// The request is malformed or unsupported.
    BadRequest,
    /// The request failed. The client cannot conclude anything about what the bookie stores.
    Io,
    /// The master key is wrong, or the client is not authenticated.
    Unauthorized,
    /// The bookie does not support the request's protocol version.
    BadVersion,
    /// The ledger is fenced, so the bookie rejects further entries from its writer.
    Fenced,
    /// The bookie is read-only and rejects adds.
    ReadOnly,
    /// The bookie is overloaded and did not start the request.
    TooManyRequests,
    /// The bookie has lost data and does not yet know which, so it cannot prove that an entry is absent.
    UnknownLedgerState,
}

impl Code {
    /// Returns the code's number in protocol version 2. `UnknownLedgerState` is sent as an I/O error, because
    /// Apache's client closes the connection on its own number. The quorum logic treats both codes alike.
    pub(crate) const fn to_v2(self) -> i32 {
        match self {
            Self::Ok => 0,
            Self::NoLedger => 1,
            Self::NoEntry => 2,
            Self::BadRequest => 100,
            Self::Io | Self::UnknownLedgerState => 101,
            Self::Unauthorized => 102,
            Self::BadVersion => 103,
            Self::Fenced => 104,
            Self::ReadOnly => 105,
            Self::TooManyRequests => 106,
        }
    }

    /// Converts a protocol version 2 number to a code. An unknown number becomes [`Code::Io`], which proves
    /// nothing about stored data.
    pub(crate) const fn from_v2(number: i32) -> Self {
        match number {
            0 => Self::Ok,
            1 => Self::NoLedger,
            2 => Self::NoEntry,
            100 => Self::BadRequest,
            102 => Self::Unauthorized,
            103 => Self::BadVersion,
            104 => Self::Fenced,
            105 => Self::ReadOnly,
            106 => Self::TooManyRequests,
            107 => Self::UnknownLedgerState,
            _ => Self::Io,
        }
    }

    /// Returns the equivalent status code of protocol version 3.
    pub const fn to_v3(self) -> StatusCode {
        match self {
            Self::Ok => StatusCode::Eok,
            Self::NoLedger => StatusCode::Enoledger,
            Self::NoEntry => StatusCode::Enoentry,
            Self::BadRequest => StatusCode::Ebadreq,
            Self::Io => StatusCode::Eio,
            Self::Unauthorized => StatusCode::Eua,
            Self::BadVersion => StatusCode::Ebadversion,
            Self::Fenced => StatusCode::Efenced,
            Self::ReadOnly => StatusCode::Ereadonly,
            Self::TooManyRequests => StatusCode::Etoomanyrequests,
            Self::UnknownLedgerState => StatusCode::Eunknownledgerstate,
        }
    }

    /// Converts a protocol version 3 status number to a code. An unknown number becomes [`Code::Io`], as in
    /// version 2.
    pub fn from_v3(number: i32) -> Self {
        match StatusCode::try_from(number) {
            Ok(StatusCode::Eok) => Self::Ok,
            Ok(StatusCode::Enoledger) => Self::NoLedger,
            Ok(StatusCode::Enoentry) => Self::NoEntry,
            Ok(StatusCode::Ebadreq) => Self::BadRequest,
            Ok(StatusCode::Eio) | Err(_) => Self::Io,
            Ok(StatusCode::Eua) => Self::Unauthorized,
            Ok(StatusCode::Ebadversion) => Self::BadVersion,
            Ok(StatusCode::Efenced) => Self::Fenced,
            Ok(StatusCode::Ereadonly) => Self::ReadOnly,
            Ok(StatusCode::Etoomanyrequests) => Self::TooManyRequests,
            Ok(StatusCode::Eunknownledgerstate) => Self::UnknownLedgerState,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL: [Code; 11] = [
        Code::Ok,
        Code::NoLedger,
        Code::NoEntry,
        Code::BadRequest,
        Code::Io,
        Code::Unauthorized,
        Code::BadVersion,
        Code::Fenced,
        Code::ReadOnly,
        Code::TooManyRequests,
        Code::UnknownLedgerState,
    ];

    #[test]
    fn every_code_survives_version_3() {
        for code in ALL {
            assert_eq!(Code::from_v3(code.to_v3() as i32), code);
        }
    }

    #[test]
    fn every_code_but_unknown_ledger_state_round_trips_in_version_2() {
        for code in ALL {
            let expected = if code == Code::UnknownLedgerState { Code::Io } else { code };
            assert_eq!(Code::from_v2(code.to_v2()), expected);
        }
    }

    #[test]
    fn an_unknown_number_is_never_a_proof_of_absence() {
        assert_eq!(Code::from_v2(3), Code::Io);
        assert_eq!(Code::from_v3(9999), Code::Io);
    }
}
