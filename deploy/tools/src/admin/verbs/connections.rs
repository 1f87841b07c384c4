//! Defines the commands of `admin connections`.

use crate::admin::verb::{Arg, Verb, delete, get, option, positional};

const USER: Arg = option("of-user", None, "List only the connections of this user or role");
const PROTOCOL: Arg =
    option("protocol", None, "List only this protocol: pulsar, kafka, amqp, openwire, rocketmq or websocket");
const ID: Arg = positional("id", "Id of the connection, as `connections list` shows it");

pub(super) const VERBS: &[Verb] = &[
    get(
        "list",
        "/connections",
        &[USER, PROTOCOL],
        "list the connections of all brokers, with their users and rates",
    )
    .query(&[(USER.name, "user"), (PROTOCOL.name, "protocol")]),
    delete("close", "/connections/{id}", &[ID], "close a connection; its client may connect again"),
];
