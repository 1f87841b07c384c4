//! Maps virtual hosts to namespaces, and names queues and exchanges in errors. No IO.

use magnetar_broker_metadata::access::{Caller, home_of};
pub use magnetar_broker_metadata::definitions::RESERVED_PREFIX;
use magnetar_common::topic_name::NamespaceName;

pub use crate::catalog::{queue_of, topic_of};
use crate::error::{ErrorCode, QueueError};

/// Returns the namespace that the caller knows as the virtual host `/`.
pub fn home_namespace(caller: &Caller) -> NamespaceName {
    home_of(caller).cloned().unwrap_or_else(NamespaceName::default_namespace)
}

/// Returns `home` for `/`, the namespace `NAME` of the same tenant for `NAME`, and `TENANT/NAME` for itself. A leading
/// slash is ignored.
pub fn namespace_of(virtual_host: &str, home: &NamespaceName) -> Option<NamespaceName> {
    match virtual_host.strip_prefix('/').unwrap_or(virtual_host) {
        "" => Some(home.clone()),
        name if name.contains('/') => name.parse().ok(),
        name => NamespaceName::new(home.tenant(), name).ok(),
    }
}

/// Returns the shortest name that [`namespace_of`] maps to the namespace.
pub fn virtual_host_from<'a>(namespace: &'a NamespaceName, home: &NamespaceName) -> &'a str {
    if namespace == home {
        "/"
    } else if namespace.tenant() == home.tenant() {
        namespace.local()
    } else {
        namespace.as_str()
    }
}

/// Returns the name of a virtual host for a client without a home namespace. Errors and metrics use it.
pub fn virtual_host_of(namespace: &NamespaceName) -> &str {
    virtual_host_from(namespace, &NamespaceName::default_namespace())
}

/// Returns a phrase such as `queue 'q' in vhost '/'`.
pub fn describe(kind: &str, name: &str, namespace: &NamespaceName) -> String {
    format!("{kind} '{name}' in vhost '{}'", virtual_host_of(namespace))
}

pub fn not_found(kind: &str, name: &str, namespace: &NamespaceName) -> QueueError {
    ErrorCode::NotFound.because(format_args!("no {}", describe(kind, name, namespace)))
}

/// Fails for a name or a key that a frame could not carry back to a client.
pub fn check_short(what: &str, text: &str) -> Result<(), QueueError> {
    if text.len() > usize::from(u8::MAX) || text.contains('\0') {
        return Err(
            ErrorCode::Refused.because(format_args!("{what} must have at most 255 bytes, and no zero byte"))
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use magnetar_common::topic_name::TopicName;

    use super::*;

    #[test]
    fn every_queue_has_a_plain_topic_of_its_own() {
        let namespace = NamespaceName::default_namespace();
        let names = [
            "jobs",
            "a+b c",
            "a/b",
            "a%2Fb",
            "a\tb",
            "a-partition-0",
            "a-partition-0-partition-1",
            "__x",
            "..",
        ];
        let topics = names.map(|name| topic_of(&namespace, name).unwrap());
        assert_eq!(topics[0].local(), "jobs");
        assert_eq!(
            std::collections::BTreeSet::from_iter(topics.iter().map(TopicName::as_str)).len(),
            names.len()
        );
        for (name, topic) in names.iter().zip(&topics) {
            assert_eq!(queue_of(topic).as_deref(), Some(*name));
            assert_eq!((topic.partition(), topic.as_str().parse().as_ref()), (None, Ok(topic)));
        }
    }

    #[test]
    fn a_virtual_host_maps_to_a_namespace_and_back() {
        for (home, host, namespace) in [
            ("public/default", "/", "public/default"),
            ("public/default", "shop", "public/shop"),
            ("public/default", "acme/eu", "acme/eu"),
            ("acme/eu", "/", "acme/eu"),
            ("acme/eu", "us", "acme/us"),
            ("acme/eu", "public/default", "public/default"),
        ] {
            let home = home.parse().unwrap();
            let found = namespace_of(host, &home).unwrap();
            assert_eq!((found.as_str(), virtual_host_from(&found, &home)), (namespace, host));
        }
        assert_eq!(namespace_of("a b", &NamespaceName::default_namespace()), None);
    }
}
