//! Summarizes the whole cluster in a response of bounded size: totals, the largest topics, bookies and
//! alerts.

pub use magnetar_broker_admin::survey::{
    Alert, Bookie, BookieState, Broker, Overview, Row, Sort, Storage, Summary, Usage,
};
