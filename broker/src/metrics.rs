//! Keeps the released path of the metrics module, which has no public items. `/metrics` uses Prometheus's
//! format, and Pulsar's metric names where the meaning is the same.
