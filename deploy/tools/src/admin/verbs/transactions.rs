//! Defines the `admin transactions` commands.

use super::NAMESPACE;
use crate::admin::verb::{Arg, Verb, get, option, post};

const MOST: Arg =
    option("most-sig-bits", Some('m'), "First number of the transaction's id, which is its coordinator")
        .required();
const LEAST: Arg = option("least-sig-bits", Some('l'), "Second number of the transaction's id").required();
const XID: Arg = option("xid", None, "The branch's xid, as `transactions list-xa` shows it").required();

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
    get(
        "list-xa",
        "/admin/v3/transactions/xa/{namespace}",
        &[NAMESPACE],
        "List the XA branches in doubt of a namespace",
    ),
    post(
        "commit-xa",
        "/admin/v3/transactions/xa/{namespace}/commit",
        &[NAMESPACE, XID],
        "Commit a prepared XA branch in place of its transaction manager",
    )
    .query(&[("xid", "xid")]),
    post(
        "rollback-xa",
        "/admin/v3/transactions/xa/{namespace}/rollback",
        &[NAMESPACE, XID],
        "Roll back a prepared XA branch in place of its transaction manager",
    )
    .query(&[("xid", "xid")]),
    post(
        "forget-xa",
        "/admin/v3/transactions/xa/{namespace}/forget",
        &[NAMESPACE, XID],
        "Remove a decided XA branch from the list",
    )
    .query(&[("xid", "xid")]),
];
