//! Defines the `admin transactions` commands.

use crate::admin::verb::{Arg, Verb, get, option, post};

const MOST: Arg =
    option("most-sig-bits", Some('m'), "First number of the transaction's id, which is its coordinator")
        .required();
const LEAST: Arg = option("least-sig-bits", Some('l'), "Second number of the transaction's id").required();

pub(super) const VERBS: &[Verb] = &[
    get(
        "list",
        "/admin/v3/transactions/slowTransactions/0",
        &[],
        "List the open transactions of Pulsar and Kafka clients",
    ),
    get(
        "transaction-metadata",
        "/admin/v3/transactions/transactionMetadata/{most-sig-bits}/{least-sig-bits}",
        &[MOST, LEAST],
        "Show the role, the age and the topics of an open transaction",
    ),
    post(
        "abort-transaction",
        "/admin/v3/transactions/abortTransaction/{most-sig-bits}/{least-sig-bits}",
        &[MOST, LEAST],
        "Abort an open transaction, so that the readers of its topics continue",
    ),
    get(
        "coordinators-list",
        "/admin/v3/transactions/coordinators",
        &[],
        "Show the broker of each transaction coordinator",
    ),
    get(
        "coordinator-stats",
        "/admin/v3/transactions/coordinatorStats",
        &[],
        "Show the number of open transactions of each coordinator",
    ),
];
