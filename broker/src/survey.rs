//! The state of the whole cluster in an answer of bounded size: totals, the largest topics, bookies, and what needs attention.

pub use magnetar_broker_admin::survey::{
    Alert, Bookie, BookieState, Broker, Overview, Row, Sort, Storage, Summary, Usage,
};
