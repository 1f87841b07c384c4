//! Defines the records of bundle owners and of the leader, in Pulsar's JSON format.

use std::collections::BTreeMap;

use magnetar_broker_metadata::namespace::{Others, StoreError};
use magnetar_broker_topic::TopicStats;
use serde::{Deserialize, Serialize};

use crate::balance::{BrokerRecord, BundleStats, Listener};
use crate::lookup::Owner;

/// A bundle's ownership record, which is stored under an ephemeral key.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct BundleOwner {
    pub(super) native_url: String,
    pub(super) native_url_tls: Option<String>,
    pub(super) http_url: String,
    pub(super) http_url_tls: Option<String>,
    /// Whether the bundle is being unloaded. Lookups then wait for the next owner.
    pub(super) disabled: bool,
    pub(super) advertised_listeners: BTreeMap<String, Listener>,
    #[serde(flatten)]
    pub(super) others: Others,
}

impl BundleStats {
    /// Returns the load of one topic.
    pub fn of_topic(topic: &TopicStats) -> Self {
        BundleStats {
            topics: 1,
            producer_count: topic.publishers.len() as u64,
            consumer_count: topic.subscriptions.values().map(|s| s.consumers.len() as u64).sum(),
            msg_rate_in: topic.msg_rate_in,
            msg_rate_out: topic.msg_rate_out,
            msg_throughput_in: topic.msg_throughput_in,
            msg_throughput_out: topic.msg_throughput_out,
            ..BundleStats::default()
        }
    }

    pub fn add(&mut self, topic: &BundleStats) {
        self.topics += topic.topics;
        self.producer_count += topic.producer_count;
        self.consumer_count += topic.consumer_count;
        self.msg_rate_in += topic.msg_rate_in;
        self.msg_rate_out += topic.msg_rate_out;
        self.msg_throughput_in += topic.msg_throughput_in;
        self.msg_throughput_out += topic.msg_throughput_out;
    }
}

/// The value of the leader key, which identifies the broker that assigns bundles.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct LeaderRecord {
    pub(super) broker_id: String,
    pub(super) service_url: String,
}

impl BrokerRecord {
    /// Returns the broker's default addresses.
    pub fn addresses(&self) -> Owner {
        Owner {
            broker_url: self.pulsar_service_url.clone(),
            http_url: self.web_service_url.clone(),
            broker_url_tls: self.pulsar_service_url_tls.clone(),
            http_url_tls: self.web_service_url_tls.clone(),
        }
    }

    /// Returns the broker's addresses for the named advertised listener, or its default addresses for `None`.
    pub(super) fn owner(&self, listener: Option<&str>) -> Result<Owner, StoreError> {
        pick(self.addresses(), &self.advertised_listeners, listener)
    }

    /// Returns the broker's addresses for a lookup redirect. The HTTP URLs are always the default ones,
    /// because brokers follow the redirect on behalf of clients.
    pub(super) fn redirect_addresses(&self, listener: Option<&str>) -> Result<Owner, StoreError> {
        let Owner { http_url, http_url_tls, .. } = self.addresses();
        Ok(Owner { http_url, http_url_tls, ..self.owner(listener)? })
    }

    pub(super) fn bundle_owner(&self) -> BundleOwner {
        BundleOwner {
            native_url: self.pulsar_service_url.clone(),
            http_url: self.web_service_url.clone(),
            native_url_tls: self.pulsar_service_url_tls.clone(),
            http_url_tls: self.web_service_url_tls.clone(),
            advertised_listeners: self.advertised_listeners.clone(),
            ..BundleOwner::default()
        }
    }
}

impl BundleOwner {
    pub(super) fn owner(&self, listener: Option<&str>) -> Result<Owner, StoreError> {
        let usual = Owner {
            broker_url: self.native_url.clone(),
            http_url: self.http_url.clone(),
            broker_url_tls: self.native_url_tls.clone(),
            http_url_tls: self.http_url_tls.clone(),
        };
        pick(usual, &self.advertised_listeners, listener)
    }
}

/// Returns the addresses of the named listener, or `usual` if no listener is named. A listener without HTTP
/// URLs uses the default ones.
fn pick(
    usual: Owner,
    listeners: &BTreeMap<String, Listener>,
    name: Option<&str>,
) -> Result<Owner, StoreError> {
    let Some(name) = name.filter(|name| !name.is_empty()) else { return Ok(usual) };
    let none = || {
        let reason = format!(
            "the topic's broker has no advertised listener '{name}'; use a name from its --listeners"
        );
        StoreError::Invalid(reason)
    };
    let listener = listeners.get(name).ok_or_else(none)?;
    let broker_url_tls = listener.broker_service_url_tls.clone();
    let broker_url = listener.broker_service_url.clone().or(broker_url_tls.clone()).ok_or_else(none)?;
    Ok(Owner {
        broker_url,
        http_url: listener.broker_http_url.clone().unwrap_or(usual.http_url),
        broker_url_tls,
        http_url_tls: listener.broker_https_url.clone().or(usual.http_url_tls),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_from_a_java_broker_is_parsed_and_preserved() {
        let json = r#"{"nativeUrl":"pulsar://h:6650","nativeUrlTls":null,"httpUrl":"http://h:8080","httpUrlTls":null,
            "disabled":false,"advertisedListeners":{"out":{"brokerServiceUrl":"pulsar://x:1","brokerHttpUrl":null}},"new":1}"#;
        let record: BundleOwner = serde_json::from_str(json).expect("an owner");
        assert_eq!(record.owner(None).expect("an owner").broker_url, "pulsar://h:6650");
        let out = record.owner(Some("out")).expect("an owner");
        assert_eq!((out.broker_url.as_str(), out.http_url.as_str()), ("pulsar://x:1", "http://h:8080"));
        assert!(record.owner(Some("other")).is_err());
        assert_eq!(record.others["new"], 1);
    }
    #[test]
    fn a_lookup_returns_the_http_address_of_the_listener() {
        let listener = Listener {
            broker_service_url: Some("pulsar://x:1".into()),
            broker_http_url: Some("http://x:2".into()),
            ..Listener::default()
        };
        let record = BrokerRecord {
            web_service_url: "http://h:8080".into(),
            advertised_listeners: [("out".to_owned(), listener)].into(),
            ..BrokerRecord::default()
        };
        let http = |owner: Result<Owner, StoreError>| owner.expect("an owner").http_url;
        assert_eq!(http(record.bundle_owner().owner(Some("out"))), "http://x:2");
        assert_eq!(
            http(record.redirect_addresses(Some("out"))),
            "http://h:8080",
            "brokers call each other at their default addresses"
        );
    }
}
