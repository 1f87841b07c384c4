//! Parses and validates the names of tenants, namespaces and topics.
//!
//! A full name is `persistent://tenant/namespace/local`. `local` alone means
//! `persistent://public/default/local`, and `tenant/namespace/local` means a persistent topic.
//! `…-partition-N` is partition N of the topic without that suffix. A local name may contain '/', so the
//! legacy form with a cluster between tenant and namespace is not recognised, and its cluster is read as the
//! namespace. The rules follow Pulsar's `TopicName`, except that Pulsar reads every four-part name as the
//! legacy form.
//!
//! `topic://tenant/namespace/local` is a scalable topic, and `segment://tenant/namespace/local/0000-7fff-3`
//! is its segment 3, which covers that range of key hashes. Both are persistent, and share policies, grants
//! and schemas with the regular name. See [`TopicName::whole`].

use magnetar_proto_base::checksum;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

/// The characters that Java's `URLEncoder` percent-encodes. Spaces are excluded here and replaced by '+'
/// afterwards.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'*').remove(b' ');
/// Maximum length of a topic's local name, in bytes. A longer name would not fit into every path that
/// contains it.
const LOCAL_BYTES_MAX: usize = 4096;
/// The tenant in which the brokers keep their own topics.
pub const SYSTEM_TENANT: &str = "pulsar";
const PARTITION_SUFFIX: &str = "-partition-";

/// Encodes a topic or cursor name as one component of a metadata key or REST path. The result is identical to
/// that of Java's `URLEncoder`, so that Magnetar and Pulsar brokers find each other's records.
pub fn encode(text: &str) -> String {
    utf8_percent_encode(text, ENCODED).to_string().replace(' ', "+")
}

/// Reverses [`encode`]. Returns `None` if the decoded bytes are not UTF-8.
pub fn decode(text: &str) -> Option<String> {
    let spaces = text.replace('+', " ");
    Some(percent_decode_str(&spaces).decode_utf8().ok()?.into_owned())
}

/// The error for an invalid tenant, namespace, topic or other resource name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{name:?} is not a valid {what}: {reason}")]
pub struct InvalidName {
    name: String,
    what: &'static str,
    reason: &'static str,
}

/// Whether a topic's messages are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Domain {
    /// Messages are stored in ledgers.
    Persistent,
    /// Messages are not stored, so consumers that are not connected miss them.
    NonPersistent,
}

impl Domain {
    /// Returns the domain as it appears in topic names and paths.
    pub fn as_str(self) -> &'static str {
        match self {
            Domain::Persistent => "persistent",
            Domain::NonPersistent => "non-persistent",
        }
    }
}

impl FromStr for Domain {
    type Err = InvalidName;

    fn from_str(text: &str) -> Result<Self, InvalidName> {
        match text {
            "persistent" => Ok(Domain::Persistent),
            "non-persistent" => Ok(Domain::NonPersistent),
            _ => Err(invalid(text, "topic domain", "use persistent or non-persistent")),
        }
    }
}

/// The kind of topic that a name refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Form {
    /// A non-partitioned topic, a partitioned topic, or one partition.
    Regular,
    /// A scalable topic, which consists of segments and has no log of its own.
    Scalable,
    /// One segment of a scalable topic.
    Segment,
}

/// A validated namespace name of the form `tenant/namespace`. Cheap to clone.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NamespaceName {
    full: Arc<str>,
    tenant_bytes: usize,
}

/// A validated, fully qualified topic name. Cheap to clone.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TopicName {
    full: Arc<str>,
    domain: Domain,
    form: Form,
    namespace: NamespaceName,
}

fn scheme(domain: Domain, form: Form) -> &'static str {
    match form {
        Form::Regular => domain.as_str(),
        Form::Scalable => "topic",
        Form::Segment => "segment",
    }
}

fn descriptor(first: u16, last: u16, id: u64) -> String {
    format!("{first:04x}-{last:04x}-{id}")
}

/// Splits a segment's local name into its topic's local name and the segment id. Accepts only the canonical
/// spelling.
fn split_segment(local: &str) -> Option<(&str, u64)> {
    let (topic, text) = local.rsplit_once('/')?;
    let mut parts = text.splitn(3, '-');
    let mut hash = || u16::from_str_radix(parts.next()?, 16).ok();
    let first = hash()?;
    let last = hash()?;
    let id = parts.next()?.parse().ok()?;
    (first <= last && text == descriptor(first, last, id)).then_some((topic, id))
}

fn invalid(name: &str, what: &'static str, reason: &'static str) -> InvalidName {
    InvalidName { name: name.to_owned(), what, reason }
}

/// Validates a single name component, such as a tenant, a cluster or a namespace without its tenant. `what`
/// names the component in the error.
pub fn check_part(name: &str, what: &'static str) -> Result<(), InvalidName> {
    let allowed = |character: char| character.is_ascii_alphanumeric() || "-=:._".contains(character);
    if !name.is_empty() && name.chars().all(allowed) {
        Ok(())
    } else {
        Err(invalid(name, what, "use only letters, digits and - = : . _"))
    }
}

impl NamespaceName {
    /// Validates a tenant and a local namespace name, and joins them.
    pub fn new(tenant: &str, namespace: &str) -> Result<Self, InvalidName> {
        check_part(tenant, "tenant")?;
        check_part(namespace, "namespace")?;
        Ok(Self { full: format!("{tenant}/{namespace}").into(), tenant_bytes: tenant.len() })
    }

    /// Returns the namespace `public/default`.
    pub fn default_namespace() -> Self {
        Self { full: "public/default".into(), tenant_bytes: "public".len() }
    }

    /// Returns the tenant part of the name.
    pub fn tenant(&self) -> &str {
        &self.full[..self.tenant_bytes]
    }

    /// Returns the namespace name without the tenant.
    pub fn local(&self) -> &str {
        &self.full[self.tenant_bytes + 1..]
    }

    /// Returns the full name, `tenant/namespace`.
    pub fn as_str(&self) -> &str {
        &self.full
    }
}

impl FromStr for NamespaceName {
    type Err = InvalidName;

    fn from_str(text: &str) -> Result<Self, InvalidName> {
        match text.split_once('/') {
            Some((tenant, namespace)) => Self::new(tenant, namespace),
            None => Err(invalid(text, "namespace", "use the form tenant/namespace")),
        }
    }
}

impl fmt::Display for NamespaceName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.full)
    }
}

impl fmt::Debug for NamespaceName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.full)
    }
}

impl TopicName {
    /// Builds the name of a regular topic from its parts, and validates the local name.
    pub fn new(domain: Domain, namespace: NamespaceName, local: &str) -> Result<Self, InvalidName> {
        let full = [domain.as_str(), "://", namespace.as_str(), "/", local].concat();
        if local.is_empty() || local.len() > LOCAL_BYTES_MAX || local.contains(char::is_control) {
            return Err(invalid(
                &full,
                "topic name",
                "the part after the namespace must have 1 to 4096 printable characters",
            ));
        }
        Ok(Self { full: full.into(), domain, form: Form::Regular, namespace })
    }

    /// Builds and validates a topic name for any scheme: `persistent`, `non-persistent`, `topic` or
    /// `segment`.
    pub fn of_scheme(scheme: &str, namespace: NamespaceName, local: &str) -> Result<Self, InvalidName> {
        let wrong = |reason| invalid(&format!("{scheme}://{namespace}/{local}"), "topic name", reason);
        let (form, topic) = match scheme {
            "topic" => (Form::Scalable, local),
            "segment" => {
                let reason = "a segment name must end with its hash range and id, as in /0000-ffff-0";
                (Form::Segment, split_segment(local).ok_or_else(|| wrong(reason))?.0)
            }
            _ => {
                let reason = "it must start with persistent://, non-persistent:// or topic://";
                let domain = scheme.parse().map_err(|_| wrong(reason))?;
                return Self::new(domain, namespace, local);
            }
        };
        let regular = Self::new(Domain::Persistent, namespace.clone(), topic)?;
        if regular.partition().is_some() {
            return Err(wrong("a scalable topic's name must not end in -partition-N"));
        }
        Ok(regular.in_form(form, local))
    }

    /// Parses a topic name, and rejects the names of scalable topics and segments.
    pub fn regular(text: &str) -> Result<Self, InvalidName> {
        let topic: Self = text.parse()?;
        match topic.form {
            Form::Regular => Ok(topic),
            _ => Err(invalid(
                text,
                "topic name for this operation",
                "it must start with persistent:// or non-persistent://",
            )),
        }
    }

    fn in_form(&self, form: Form, local: &str) -> Self {
        let full = format!("{}://{}/{local}", scheme(self.domain, form), self.namespace);
        Self { full: full.into(), form, ..self.clone() }
    }

    /// Returns whether the name refers to a regular topic, a scalable topic or a segment.
    pub fn form(&self) -> Form {
        self.form
    }

    /// Returns the scheme, which is the part before `://`.
    pub fn scheme(&self) -> &'static str {
        scheme(self.domain, self.form)
    }

    /// Returns the component that precedes the tenant in this topic's admin REST paths.
    pub fn scheme_in_paths(&self) -> &'static str {
        if self.form == Form::Scalable { "scalable" } else { self.scheme() }
    }

    /// Returns the regular name under which a topic and all its partitions or segments store their policies,
    /// grants and schemas. A topic therefore keeps them when it becomes scalable.
    pub fn whole(&self) -> Self {
        let local = self.local();
        match self.form {
            Form::Regular => self.without_partition(),
            Form::Scalable => self.in_form(Form::Regular, local),
            Form::Segment => self.in_form(Form::Regular, split_segment(local).map_or(local, |parts| parts.0)),
        }
    }

    /// Returns the name of the scalable topic that this persistent name belongs to, or would belong to after
    /// a migration.
    pub fn scalable(&self) -> Self {
        self.in_form(Form::Scalable, self.whole().local())
    }

    /// Returns the name of this topic's segment `id`, which covers the key hashes `first..=last`.
    pub fn with_segment(&self, first: u16, last: u16, id: u64) -> Self {
        self.in_form(Form::Segment, &format!("{}/{}", self.whole().local(), descriptor(first, last, id)))
    }

    /// Returns the segment id, or `None` if this is not a segment.
    pub fn segment(&self) -> Option<u64> {
        Some(split_segment(self.local()).filter(|_| self.form == Form::Segment)?.1)
    }

    /// Returns the full name, including the scheme and any partition suffix.
    pub fn as_str(&self) -> &str {
        &self.full
    }

    /// Returns whether the topic is persistent or non-persistent.
    pub fn domain(&self) -> Domain {
        self.domain
    }

    /// Returns the namespace that contains the topic.
    pub fn namespace(&self) -> &NamespaceName {
        &self.namespace
    }

    /// Returns the local name, which is the part after the namespace.
    pub fn local(&self) -> &str {
        let before = self.scheme().len() + "://".len() + self.namespace.as_str().len() + "/".len();
        &self.full[before..]
    }

    /// Returns the partition index, or `None` if this is not a partition.
    pub fn partition(&self) -> Option<u32> {
        self.split_partition().map(|(_, partition)| partition)
    }

    /// Splits a partition's name into the full name of its topic and its index.
    fn split_partition(&self) -> Option<(&str, u32)> {
        // A search for the suffix would read the whole name of every topic that is not a partition.
        let count = self.full.bytes().rev().take_while(u8::is_ascii_digit).count();
        let (rest, digits) = self.full.split_at(self.full.len() - count);
        let base = rest.strip_suffix(PARTITION_SUFFIX)?;
        let canonical = digits == "0" || !digits.starts_with('0');
        let partition: u32 = if canonical { digits.parse().ok()? } else { return None };
        // Pulsar's Java brokers store the partition index in an i32.
        let partition = Some(partition).filter(|number| *number <= i32::MAX.unsigned_abs())?;
        // "-partition-3" alone is a topic of that name, not a partition of the topic "".
        (!base.ends_with('/')).then_some((base, partition))
    }

    /// Returns the name without its partition suffix, if it has one.
    pub fn without_partition(&self) -> Self {
        match self.split_partition() {
            Some((base, _)) => self.with_full_name(base),
            None => self.clone(),
        }
    }

    /// Returns the name of partition `number` of this topic.
    pub fn with_partition(&self, number: u32) -> Self {
        self.with_full_name(&[self.as_str(), PARTITION_SUFFIX, number.to_string().as_str()].concat())
    }

    fn with_full_name(&self, full: &str) -> Self {
        Self { full: full.into(), domain: self.domain, form: self.form, namespace: self.namespace.clone() }
    }

    /// Returns the name of the topic's managed ledger: `tenant/namespace/<scheme>/<encoded local>`.
    pub fn managed_ledger_name(&self) -> String {
        format!("{}/{}/{}", self.namespace, self.scheme(), encode(self.local()))
    }

    /// Reverses [`Self::managed_ledger_name`].
    pub fn of_managed_ledger(name: &str) -> Option<Self> {
        let parts = Vec::from_iter(name.splitn(4, '/'));
        let [tenant, namespace, scheme, local] = parts[..] else { return None };
        Self::of_scheme(scheme, NamespaceName::new(tenant, namespace).ok()?, &decode(local)?).ok()
    }

    /// Returns the hash that assigns the topic to a bundle, which is the CRC-32 (IEEE) of the full name. A
    /// scalable topic uses the hash of its regular name, so one broker serves both names.
    pub fn bundle_hash(&self) -> u32 {
        match self.form {
            Form::Scalable => self.whole().bundle_hash(),
            Form::Regular | Form::Segment => checksum::crc32(self.full.as_bytes()),
        }
    }
}

impl FromStr for TopicName {
    type Err = InvalidName;

    fn from_str(text: &str) -> Result<Self, InvalidName> {
        let wrong = |reason| invalid(text, "topic name", reason);
        let (scheme, rest) = match text.split_once("://") {
            Some(parts) => parts,
            None if !text.contains('/') => {
                return Self::new(Domain::Persistent, NamespaceName::default_namespace(), text);
            }
            None => (Domain::Persistent.as_str(), text),
        };
        let mut parts = rest.splitn(3, '/');
        let (Some(tenant), Some(namespace), Some(local)) = (parts.next(), parts.next(), parts.next()) else {
            return Err(wrong("use the form persistent://tenant/namespace/topic"));
        };
        let namespace = NamespaceName::new(tenant, namespace)
            .map_err(|_| wrong("the tenant and namespace may contain only letters, digits and - = : . _"))?;
        Self::of_scheme(scheme, namespace, local)
    }
}

impl fmt::Display for TopicName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.full)
    }
}

impl fmt::Debug for TopicName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.full)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn parse(text: &str) -> TopicName {
        text.parse().expect("a topic name")
    }

    #[test]
    fn short_forms_are_completed() {
        assert_eq!(parse("a").as_str(), "persistent://public/default/a");
        assert_eq!(parse("t/n/a").as_str(), "persistent://t/n/a");
        assert_eq!(parse("non-persistent://t/n/a/b").local(), "a/b");
        assert_eq!(parse("t/n/a").namespace().tenant(), "t");
        assert_eq!(parse("t/n/a").namespace().local(), "n");
    }

    #[test]
    fn invalid_names_are_rejected() {
        for text in [
            "",
            "a/b",
            "t//a",
            "t/n/",
            "ftp://t/n/a",
            "persistent://a",
            "persistent://t/n",
            "t n/x/a",
            "a\nb",
        ] {
            assert!(text.parse::<TopicName>().is_err(), "{text:?}");
        }
    }

    #[test]
    fn partitions_know_their_topic() {
        let partition = parse("a-partition-12");
        assert_eq!(partition.partition(), Some(12));
        assert_eq!(partition.without_partition(), parse("a"));
        assert_eq!(parse("a").with_partition(12), partition);
        for text in [
            "a",
            "a-partition-",
            "a-partition-01",
            "a-partition-x",
            "-partition-1",
            "a-partition--1",
            "a-partition-2147483648",
        ] {
            assert_eq!(parse(text).partition(), None, "{text}");
            assert_eq!(parse(text).without_partition(), parse(text));
        }
    }

    #[test]
    fn segments_know_their_topic_and_share_its_regular_name() {
        let regular = parse("t/n/a/b");
        let scalable = parse("topic://t/n/a/b");
        let segment = scalable.with_segment(0x80, 0xffff, 12);
        assert_eq!(segment, parse("segment://t/n/a/b/0080-ffff-12"));
        assert_eq!((segment.segment(), segment.partition(), scalable.segment()), (Some(12), None, None));
        assert_eq!(segment.managed_ledger_name(), "t/n/segment/a%2Fb%2F0080-ffff-12");
        for name in [&regular, &regular.with_partition(1), &scalable, &segment] {
            assert_eq!((name.whole(), name.scalable()), (regular.clone(), scalable.clone()), "{name}");
        }
        assert_eq!(scalable.bundle_hash(), regular.bundle_hash());
        assert_eq!(
            parse("t/n/a/0000-ffff-0").segment(),
            None,
            "a regular topic may have a name that looks like a segment"
        );
    }

    #[test]
    fn a_segment_has_one_spelling_and_a_scalable_topic_is_no_partition() {
        let locals = ["a", "/0000-ffff-0", "a/0000-FFFF-0", "a/0-ffff-0", "a/0000-ffff-01", "a/0001-0000-0"];
        for local in locals.into_iter().chain(["a-partition-1/0000-ffff-0"]) {
            assert!(format!("segment://t/n/{local}").parse::<TopicName>().is_err(), "{local}");
        }
        assert!("topic://t/n/a-partition-1".parse::<TopicName>().is_err());
    }

    #[test]
    fn the_managed_ledger_name_is_one_path_component() {
        assert_eq!(parse("t/n/a/b c").managed_ledger_name(), "t/n/persistent/a%2Fb+c");
    }

    #[test]
    fn encoding_is_that_of_javas_url_encoder() {
        assert_eq!(encode("a/b c+d~e*f-g_h.i%é!'()"), "a%2Fb+c%2Bd%7Ee*f-g_h.i%25%C3%A9%21%27%28%29");
        assert_eq!(decode("a+b%20c%2B").as_deref(), Some("a b c+"));
        assert_eq!(decode("%ff"), None);
    }

    #[test]
    fn the_bundle_hash_is_the_crc32_of_the_whole_name() {
        // The expected value comes from Python: zlib.crc32(b"persistent://public/default/a-partition-0")
        assert_eq!(parse("a-partition-0").bundle_hash(), 0x948d_05fd);
    }

    proptest! {
        #[test]
        fn any_text_is_a_name_or_an_error(text in ".*") {
            if let Ok(name) = text.parse::<TopicName>() {
                prop_assert_eq!(name.as_str().parse::<TopicName>(), Ok(name.clone()));
                prop_assert_eq!(name.with_partition(3).without_partition(), name);
            }
        }

        #[test]
        fn parts_come_back_out_of_a_name(
            tenant in "[-=:._a-zA-Z0-9]{1,9}", namespace in "[-=:._a-zA-Z0-9]{1,9}", local in "[^\\p{Cc}]{1,20}", persistent: bool,
        ) {
            let domain = if persistent { Domain::Persistent } else { Domain::NonPersistent };
            let text = format!("{}://{tenant}/{namespace}/{local}", domain.as_str());
            let name: TopicName = text.parse().expect("a topic name");
            prop_assert_eq!(name.as_str(), &text);
            prop_assert_eq!((name.domain(), name.local()), (domain, local.as_str()));
            prop_assert_eq!((name.namespace().tenant(), name.namespace().local()), (&*tenant, &*namespace));
            let managed_ledger = name.managed_ledger_name();
            prop_assert_eq!(managed_ledger.split('/').count(), 4);
            prop_assert_eq!(managed_ledger.rsplit('/').next().and_then(decode), Some(local));
        }

        #[test]
        fn a_partition_keeps_its_number(number in 0..=i32::MAX.unsigned_abs()) {
            let partition = parse("a").with_partition(number);
            prop_assert_eq!(partition.partition(), Some(number));
            prop_assert_eq!(partition.as_str().parse::<TopicName>(), Ok(partition.clone()));
        }

        #[test]
        fn encoding_is_undone_by_decoding(text in ".*") {
            let encoded = encode(&text);
            prop_assert!(encoded.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.*+%".contains(&byte)));
            prop_assert_eq!(decode(&encoded), Some(text));
        }
    }
}
