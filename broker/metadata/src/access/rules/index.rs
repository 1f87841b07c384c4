//! Indexes this broker's copies of the rules, so that the time of a decision hardly depends on their number. No IO.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::ops::Bound;
use std::sync::{Arc, LazyLock};

use magnetar_common::topic_name::NamespaceName;
use parking_lot::RwLock;

use super::patterns::{CompiledGrant, PatternGrant};
use super::rule::{Effect, Match, Operation, Resource, Rule, WILDCARD};
use crate::namespace::{PolicyChanges, StoreError};
use crate::records::{RecordType, Update, key_of};

static EMPTY: LazyLock<NamespaceRules> = LazyLock::new(NamespaceRules::default);

#[derive(Default)]
pub(in crate::access) struct RuleIndex(RwLock<HashMap<NamespaceName, NamespaceRules>>);

/// The rules of one namespace. No count in it is zero.
#[derive(Default)]
pub(in crate::access) struct NamespaceRules {
    /// The rules by [`place_of`], which keeps together those that apply to the same request.
    rules: BTreeMap<Box<str>, Arc<Rule>>,
    /// Number of rules for each length of a prefix.
    prefix_lengths: BTreeMap<(Resource, usize), usize>,
    allowed: BTreeMap<String, usize>,
    denied: BTreeMap<(String, Resource, Operation), usize>,
    patterns: HashMap<String, (Arc<PatternGrant>, CompiledGrant)>,
    /// The keys of the records that cannot be read. Any of them may deny something.
    unreadable: BTreeSet<String>,
}

/// A request for an operation on one name, or on all names if that is `None`.
pub(in crate::access) struct Question<'a> {
    pub(in crate::access) principals: &'a [&'a str],
    /// Whether the client is a user of another tenant, to which a rule for all allows nothing.
    pub(in crate::access) is_foreign: bool,
    pub(in crate::access) host: Option<IpAddr>,
    pub(in crate::access) resource: Resource,
    pub(in crate::access) name: Option<&'a str>,
    pub(in crate::access) operation: Operation,
}

/// Returns the start of the places of the rules with this name and effect. No name or role contains a zero byte.
fn name_place(resource: Resource, matching: Match, name: &str, effect: Effect) -> String {
    format!("{}{}{name}\0{}", resource as u8, matching as u8, effect as u8)
}

fn client_place(name_place: &str, principal: &str, host: Option<IpAddr>) -> String {
    match host {
        Some(host) => format!("{name_place}{principal}\0{host}\0"),
        None => format!("{name_place}{principal}\0\0"),
    }
}

fn place_of(rule: &Rule) -> String {
    let name_place = name_place(rule.resource, rule.matching, &rule.name, rule.effect);
    format!("{}{}", client_place(&name_place, &rule.principal, rule.host), rule.operation as u8)
}

fn count<K: Ord>(counts: &mut BTreeMap<K, usize>, key: K, change: isize) {
    let count = counts.remove(&key).unwrap_or(0).saturating_add_signed(change);
    if count > 0 {
        counts.insert(key, count);
    }
}

impl RuleIndex {
    /// Declares the records. Each change of one makes the open sessions check their permissions again.
    pub(in crate::access) fn record_types(self: &Arc<Self>, changes: &PolicyChanges) -> Vec<RecordType> {
        let [for_rules, for_damage, for_patterns] = [(); 3].map(|()| (Arc::clone(self), changes.clone()));
        let rules = RecordType::observed(move |update| {
            for_rules.0.on_rule(&update)?;
            for_rules.1.note();
            Ok(())
        });
        let on_unreadable = move |namespace: &NamespaceName, key: &str| {
            for_damage.0.change(namespace, |rules| _ = rules.unreadable.insert(key.to_owned()));
            for_damage.1.note();
        };
        let patterns = RecordType::observed(move |update| {
            for_patterns.0.on_patterns(update)?;
            for_patterns.1.note();
            Ok(())
        });
        vec![rules.reporting_unreadable(on_unreadable), patterns]
    }

    pub(in crate::access) fn read<T>(
        &self,
        namespace: &NamespaceName,
        read: impl FnOnce(&NamespaceRules) -> T,
    ) -> T {
        read(self.0.read().get(namespace).unwrap_or(&EMPTY))
    }

    pub(super) fn namespaces(&self) -> Vec<NamespaceName> {
        let mut namespaces = Vec::from_iter(self.0.read().keys().cloned());
        namespaces.sort_unstable();
        namespaces
    }

    fn change(&self, namespace: &NamespaceName, change: impl FnOnce(&mut NamespaceRules)) {
        let mut all = self.0.write();
        let rules = all.entry(namespace.clone()).or_default();
        change(rules);
        if rules.is_empty() && rules.unreadable.is_empty() {
            all.remove(namespace);
        }
    }

    fn on_rule(&self, update: &Update<'_, Rule>) -> Result<(), String> {
        if let Some(rule) = &update.after {
            rule.check()?;
            update.check_key(&key_of::<Rule>(update.namespace, &rule.id()))?;
        }
        self.change(update.namespace, |rules| {
            rules.unreadable.remove(update.key);
            if let Some(rule) = &update.before {
                rules.remove(rule);
            }
            if let Some(rule) = &update.after {
                rules.add(Arc::clone(rule));
            }
        });
        Ok(())
    }

    fn on_patterns(&self, update: Update<'_, PatternGrant>) -> Result<(), String> {
        let mut compiled = None;
        if let Some(grant) = &update.after {
            update.check_key(&key_of::<PatternGrant>(update.namespace, &grant.principal))?;
            compiled = Some((Arc::clone(grant), grant.compile()?));
        }
        self.change(update.namespace, |rules| {
            if let Some(grant) = &update.before {
                rules.patterns.remove(&grant.principal);
            }
            if let Some(compiled) = compiled {
                rules.patterns.insert(compiled.0.principal.clone(), compiled);
            }
        });
        Ok(())
    }
}

impl NamespaceRules {
    pub(super) fn add(&mut self, rule: Arc<Rule>) {
        if self.rules.insert(place_of(&rule).into(), Arc::clone(&rule)).is_none() {
            self.tally(&rule, 1);
        }
    }

    pub(super) fn remove(&mut self, rule: &Rule) {
        if self.rules.remove(&*place_of(rule)).is_some() {
            self.tally(rule, -1);
        }
    }

    fn tally(&mut self, rule: &Rule, change: isize) {
        if rule.matching == Match::Prefix {
            count(&mut self.prefix_lengths, (rule.resource, rule.name.len()), change);
        }
        match rule.effect {
            Effect::Allow => count(&mut self.allowed, rule.principal.clone(), change),
            Effect::Deny => {
                count(&mut self.denied, (rule.principal.clone(), rule.resource, rule.operation), change)
            }
        }
    }

    pub(in crate::access) fn is_empty(&self) -> bool {
        self.rules.is_empty() && self.patterns.is_empty()
    }

    pub(in crate::access) fn check_readable(&self) -> Result<(), StoreError> {
        let Some(key) = self.unreadable.first() else { return Ok(()) };
        let reason = "the rule may deny this request; an administrator can delete it with `magnetar admin rules remove`";
        Err(StoreError::Corrupt { key: key.clone(), reason: reason.into() })
    }

    pub(super) fn all(&self) -> Vec<Arc<Rule>> {
        self.rules.values().cloned().collect()
    }

    pub(super) fn pattern_grants(&self) -> impl Iterator<Item = &Arc<PatternGrant>> {
        self.patterns.values().map(|(grant, _)| grant)
    }

    pub(in crate::access) fn patterns_of(&self, principals: &[&str]) -> impl Iterator<Item = &CompiledGrant> {
        principals.iter().filter_map(|principal| self.patterns.get(*principal)).map(|(_, compiled)| compiled)
    }

    pub(in crate::access) fn allows_anything(&self, principals: &[&str], is_foreign: bool) -> bool {
        let everyone = (!is_foreign).then_some(&WILDCARD);
        principals.iter().chain(everyone).any(|principal| self.allowed.contains_key(*principal))
    }

    pub(in crate::access) fn denies_some_name(&self, question: &Question<'_>) -> bool {
        let is_denied = |principal: &&str| {
            let has = |operation| {
                self.denied.contains_key(&((*principal).to_owned(), question.resource, operation))
            };
            has(Operation::All) || has(question.operation)
        };
        !self.denied.is_empty() && question.principals.iter().chain([&WILDCARD]).any(is_denied)
    }

    /// Returns whether a rule for this name or one of its prefixes allows the operation to any role.
    pub(in crate::access) fn allows_anyone(
        &self,
        resource: Resource,
        name: &str,
        operation: Operation,
    ) -> bool {
        let places = self.name_places(resource, name, Effect::Allow);
        places
            .iter()
            .any(|place| self.below(place).any(|rule| rule.operation.covers(Effect::Allow, operation)))
    }

    /// Returns a rule with this effect that applies to the question.
    pub(in crate::access) fn find(&self, question: &Question<'_>, effect: Effect) -> Option<Arc<Rule>> {
        let Question { principals, is_foreign, host, resource, name, operation } = *question;
        let everyone = (effect == Effect::Deny || !is_foreign).then_some(&WILDCARD);
        let mut places = name.map_or_else(Vec::new, |name| self.name_places(resource, name, effect));
        places.push(name_place(resource, Match::Literal, WILDCARD, effect));
        places.retain(|place| self.below(place).next().is_some());
        for place in &places {
            for principal in principals.iter().chain(everyone) {
                for host in [None].into_iter().chain(host.map(Some)) {
                    let place = client_place(place, principal, host);
                    if let Some(rule) =
                        self.below(&place).find(|rule| rule.operation.covers(effect, operation))
                    {
                        return Some(Arc::clone(rule));
                    }
                }
            }
        }
        None
    }

    /// Returns the places of the rules for a name and its prefixes.
    fn name_places(&self, resource: Resource, name: &str, effect: Effect) -> Vec<String> {
        // Kafka's group ids may contain a zero byte. Only the part before it can be the prefix of a rule.
        let valid = name.split('\0').next().unwrap_or_default();
        let mut places = Vec::new();
        if valid == name {
            places.push(name_place(resource, Match::Literal, name, effect));
        }
        for (&(_, length), _) in self.prefix_lengths.range((resource, 0)..=(resource, valid.len())) {
            if let Some(prefix) = valid.get(..length) {
                places.push(name_place(resource, Match::Prefix, prefix, effect));
            }
        }
        places
    }

    fn below<'a>(&'a self, start: &'a str) -> impl Iterator<Item = &'a Arc<Rule>> {
        let following = self.rules.range::<str, _>((Bound::Included(start), Bound::Unbounded));
        following.take_while(move |(place, _)| place.starts_with(start)).map(|(_, rule)| rule)
    }
}
