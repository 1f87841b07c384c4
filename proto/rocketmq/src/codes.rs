//! Lists the codes of requests and of responses.

pub mod request {
    pub const SEND: i32 = 10;
    pub const PULL: i32 = 11;
    pub const FIND_BY_KEY: i32 = 12;
    pub const GET_OFFSET: i32 = 14;
    pub const STORE_OFFSET: i32 = 15;
    pub const UPDATE_TOPIC: i32 = 17;
    pub const BROKER_STATISTICS: i32 = 28;
    pub const OFFSET_BY_TIME: i32 = 29;
    pub const END_OFFSET: i32 = 30;
    pub const START_OFFSET: i32 = 31;
    pub const START_TIME: i32 = 32;
    pub const FIND_BY_ID: i32 = 33;
    pub const HEARTBEAT: i32 = 34;
    pub const LEAVE: i32 = 35;
    pub const SEND_BACK: i32 = 36;
    pub const END_TRANSACTION: i32 = 37;
    pub const MEMBERS: i32 = 38;
    /// The broker asks a producer for the outcome of a half message.
    pub const CHECK_BACK: i32 = 39;
    /// The broker tells a consumer that its group has changed.
    pub const MEMBERS_CHANGED: i32 = 40;
    pub const LOCK: i32 = 41;
    pub const UNLOCK: i32 = 42;
    pub const CHECK_FILTER: i32 = 46;
    pub const PUT_NAME_SERVER_SETTING: i32 = 100;
    pub const GET_NAME_SERVER_SETTING: i32 = 101;
    pub const DELETE_NAME_SERVER_SETTING: i32 = 102;
    pub const ROUTE: i32 = 105;
    pub const CLUSTER: i32 = 106;
    pub const UPDATE_GROUP: i32 = 200;
    pub const TOPIC_STATISTICS: i32 = 202;
    pub const CONSUMER_CONNECTIONS: i32 = 203;
    pub const TOPIC_LIST: i32 = 206;
    pub const DELETE_GROUP: i32 = 207;
    pub const GROUP_PROGRESS: i32 = 208;
    pub const DELETE_TOPIC: i32 = 215;
    pub const DELETE_ROUTE: i32 = 216;
    pub const RESET_OFFSETS: i32 = 222;
    pub const GROUPS_OF_TOPIC: i32 = 300;
    /// A tool asks the broker, and the broker asks a consumer, for the consumer's state.
    pub const CONSUMER_STATUS: i32 = 307;
    /// The same as [`SEND`], with single letters as the names of the fields.
    pub const SEND_SHORT: i32 = 310;
    pub const SEND_BATCH: i32 = 320;
    pub const REPLY: i32 = 324;
    pub const REPLY_SHORT: i32 = 325;
    /// The broker passes a reply on to the client that waits for it.
    pub const DELIVER_REPLY: i32 = 326;
    pub const TOPIC_SETTINGS: i32 = 351;
    pub const GROUP_SETTINGS: i32 = 352;
    pub const LITE_PULL: i32 = 361;
    pub const RECALL: i32 = 370;
    pub const ASSIGNMENT: i32 = 400;
    pub const SET_CONSUME_MODE: i32 = 401;
    pub const POP: i32 = 200_050;
    pub const ACKNOWLEDGE: i32 = 200_051;
    pub const HIDE: i32 = 200_053;
}

pub mod response {
    pub const SUCCESS: i32 = 0;
    pub const ERROR: i32 = 1;
    pub const UNKNOWN_REQUEST: i32 = 3;
    pub const ILLEGAL_MESSAGE: i32 = 13;
    pub const NOT_AVAILABLE: i32 = 14;
    pub const NO_PERMISSION: i32 = 16;
    pub const NO_TOPIC: i32 = 17;
    pub const NOTHING_NEW: i32 = 19;
    pub const PULL_AGAIN: i32 = 20;
    pub const OFFSET_MOVED: i32 = 21;
    pub const NOT_FOUND: i32 = 22;
    pub const INVALID_FILTER: i32 = 23;
    pub const NO_SUBSCRIPTION: i32 = 24;
    pub const OUTDATED_SUBSCRIPTION: i32 = 25;
    pub const NO_GROUP: i32 = 26;
    pub const GROUP_OFFLINE: i32 = 206;
    pub const POLLING_TIMEOUT: i32 = 210;
}
