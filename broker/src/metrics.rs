//! `/metrics`, in Prometheus's format, under Pulsar's names where the meaning is the same.
