//! Lists the examples and the groups of each help page. The everyday commands come first.

pub(super) struct Page {
    /// The full name of the command.
    pub(super) path: &'static str,
    /// The arguments that follow `path` in each example.
    pub(super) examples: &'static [&'static str],
    /// A short list of commands has no groups.
    pub(super) groups: &'static [Group],
}

pub(super) struct Group {
    pub(super) title: &'static str,
    /// The names of the commands, separated by spaces.
    pub(super) commands: &'static str,
    /// Whether each `set-…` also stands for a `get-…` and a `remove-…`.
    pub(super) has_policies: bool,
}

/// The titles of the groups that also take the policies of the table which no earlier group names.
pub(super) const LIMITS: &str = "Limits";
pub(super) const OTHER_POLICIES: &str = "Other policies";

const fn page(path: &'static str, examples: &'static [&'static str], groups: &'static [Group]) -> Page {
    Page { path, examples, groups }
}

const fn group(title: &'static str, commands: &'static str) -> Group {
    Group { title, commands, has_policies: false }
}

const fn policies(title: &'static str, commands: &'static str) -> Group {
    Group { title, commands, has_policies: true }
}

pub(super) const PAGES: &[Page] = &[
    page(
        "magnetar",
        &["standalone", "client produce orders -m hello", "admin topics stats orders"],
        &[
            group("Everyday", "standalone client admin apply doctor"),
            group("Run a cluster", "local broker bookie controller credentials"),
            group("Protect and move data", "backup migrate"),
            group("Measure and report", "perf bundle"),
            group("Set up the command line", "context token completions"),
        ],
    ),
    page(
        "magnetar credentials",
        &[
            "create ./credentials host-1 host-2 host-3",
            "add-server ./credentials host-4,10.0.0.4",
            "renew ./credentials",
        ],
        &[],
    ),
    page(
        "magnetar admin",
        &["topics create orders --partitions 4", "topics set-retention orders --time 7d --size 10G", "top"],
        &[
            group("Everyday", "topics readers namespaces tenants top usage"),
            group(
                "Queues, schemas and transactions",
                "queues exchanges scalable-topics schemas transactions",
            ),
            group("Access", "users rules access connections"),
            group("The cluster", "brokers bookies pools bundles clusters resourcegroups upgrade"),
        ],
    ),
    page(
        "magnetar admin topics",
        &["create orders --partitions 4", "set-retention orders --time 7d --size 10G", "why orders billing"],
        &[
            group("Everyday", "list create stats why delete"),
            policies("Keep messages", "set-retention set-message-ttl set-dead-letter-policy"),
            group(
                "Subscriptions",
                "subscriptions create-subscription unsubscribe reset-cursor peek-messages replay-dead-letters \
                 kafka-groups set-replicated-subscription-status",
            ),
            group("Skip or delete messages", "skip skip-by-id expire-messages clear-backlog truncate"),
            group(
                "Partitions",
                "update-partitioned-topic get-partitioned-topic-metadata list-partitioned-topics partitioned-stats \
                 create-partitioned-topic delete-partitioned-topic",
            ),
            group("Permissions", "permissions grant-permission revoke-permission"),
            group("Backlog quotas", "set-backlog-quota get-backlog-quotas remove-backlog-quota"),
            policies(LIMITS, "set-publish-rate set-dispatch-rate set-subscription-dispatch-rate"),
            policies(
                OTHER_POLICIES,
                "set-persistence set-offload-policies set-clusters \
                 set-schema-compatibility-strategy set-inactive-topic-policies set-subscription-expiration-time",
            ),
            group(
                "Maintenance",
                "unload compact compaction-status offload offload-status give-up-ledger terminate",
            ),
            group(
                "Details",
                "stats-internal views durability get-properties last-message-id lookup bundle-range",
            ),
        ],
    ),
    page(
        "magnetar admin namespaces",
        &["create shop/orders", "set-retention shop/orders --time 7d --size 10G"],
        &[
            group("Everyday", "list create topics policies delete deletion-status"),
            policies("Keep messages", "set-retention set-message-ttl set-dead-letter-policy"),
            group(
                "Permissions",
                "permissions grant-permission revoke-permission subscription-permission grant-subscription-permission \
                 revoke-subscription-permission open-subscription get-subscription-auth-mode set-subscription-auth-mode",
            ),
            group("Backlog quotas", "set-backlog-quota get-backlog-quotas remove-backlog-quota"),
            policies(
                LIMITS,
                "set-storage-quota set-publish-rate set-dispatch-rate set-subscription-dispatch-rate set-resource-group",
            ),
            policies(
                OTHER_POLICIES,
                "set-persistence set-offload-policies set-clusters \
                 set-schema-compatibility-strategy set-inactive-topic-policies set-subscription-expiration-time \
                 set-auto-scale-policy",
            ),
            group("Skip messages", "clear-backlog unsubscribe"),
            group("Properties", "set-property get-properties remove-property"),
            group("Pools", "get-pools set-broker-pool set-bookie-pool remove-broker-pool remove-bookie-pool"),
            group("Bundles", "bundles unload split-bundle"),
        ],
    ),
    page(
        "magnetar admin tenants",
        &["create shop --admin-roles shop-admins", "set-limits shop --max-storage-bytes 500G"],
        &[
            group("Everyday", "list create get update delete deletion-status"),
            group("Pools", "get-pools set-broker-pool set-bookie-pool remove-broker-pool remove-bookie-pool"),
            group("Limits", "set-limits get-limits remove-limits storage"),
        ],
    ),
    page(
        "magnetar admin brokers",
        &["status", "update-dynamic-config -c ttlDurationDefaultInSeconds -v 86400"],
        &[
            group("Everyday", "status list top healthcheck"),
            group("One broker", "leader-broker namespaces version shutdown"),
            group("Coordinators", "coordinators raise-coordinators"),
            group(
                "Settings",
                "list-dynamic-config get-all-dynamic-config update-dynamic-config delete-dynamic-config \
                 get-runtime-config get-internal-config",
            ),
        ],
    ),
    page(
        "magnetar admin bookies",
        &["status", "replicas --topic orders"],
        &[
            group("Everyday", "status replicas list-bookies"),
            group("Repair", "pause-recovery resume-recovery accept-loss"),
            group("Racks", "racks-placement get-bookie-rack set-bookie-rack delete-bookie-rack"),
        ],
    ),
    page(
        "magnetar admin clusters",
        &["list", "set-limits --max-topics 1000"],
        &[
            group("Everyday", "list get storage"),
            group("Limits", "set-limits get-limits remove-limits"),
            group("Geo-replication", "create update delete"),
        ],
    ),
    page(
        "magnetar admin scalable-topics",
        &["create events --segments 2", "stats events"],
        &[
            group("Everyday", "list create stats delete migrate"),
            group(
                "Subscriptions",
                "subscriptions create-subscription delete-subscription seek clear-backlog",
            ),
            group("Segments", "get-metadata segment-stats split-segment merge-segments rebucket-segment"),
            policies("Scaling", "set-auto-scale-policy"),
            group("Permissions", "permissions grant-permission revoke-permission"),
        ],
    ),
    page(
        "magnetar admin queues",
        &["declare invoices", "bind invoices amq.topic --routing-key invoice.#"],
        &[
            group("Everyday", "list get declare delete"),
            group("Bindings", "bindings bind unbind"),
            group("Messages", "move purge"),
        ],
    ),
    page("magnetar admin exchanges", &["declare billing --type topic"], &[]),
    page("magnetar admin readers", &["list orders", "reset orders billing --since 2h"], &[]),
    page("magnetar admin users", &["list", "get till"], &[]),
    page(
        "magnetar admin rules",
        &["add shop/orders --role till --operation write --resource topic --name placed"],
        &[],
    ),
    page("magnetar admin access", &["show --role till"], &[]),
    page("magnetar admin connections", &["list"], &[]),
    page("magnetar admin schemas", &["get orders"], &[]),
    page(
        "magnetar admin transactions",
        &["list"],
        &[
            group("Transactions", "list transaction-metadata abort-transaction"),
            group("XA branches", "list-xa commit-xa rollback-xa forget-xa"),
            group("Coordinators", "coordinators-list coordinator-stats"),
        ],
    ),
    page("magnetar admin pools", &["list", "sizing"], &[]),
    page("magnetar admin bundles", &["list"], &[]),
    page("magnetar admin resourcegroups", &["create cheap --byte-publish-rate 10M"], &[]),
    page("magnetar admin upgrade", &["status"], &[]),
    page(
        "magnetar bookie",
        &[
            "--metadata etcd://etcd:2379 --journal-dir journal --ledger-dir ledgers",
            "drain b3 --metadata etcd://etcd:2379",
        ],
        &[
            group("Restart, add and remove bookies", "safe-to-stop drain forget rebalance"),
            group("Recover", "under-replicated readmit restore-mode"),
            group("Check a bookie's files", "inspect verify repair"),
        ],
    ),
    page(
        "magnetar backup",
        &["create", "list"],
        &[
            group("Everyday", "create list restore schedule"),
            group("Maintenance", "verify prune delete detach"),
            group("Definitions without messages", "export import"),
        ],
    ),
    page("magnetar migrate", &["plan --from kafka://old:9092"], &[]),
    page(
        "magnetar client",
        &["produce orders -m hello", "consume orders -s billing", "browse orders --last 10"],
        &[],
    ),
    page("magnetar local", &["start", "add broker", "watch", "remove bookie 1"], &[]),
    page("magnetar perf", &["produce orders --size 1K --duration 30s"], &[]),
    page(
        "magnetar context",
        &["set live --admin-url http://broker:8080 --service-url pulsar://broker:6650", "use live"],
        &[],
    ),
    page("magnetar token", &["keys keys", "create root --key keys/private.key"], &[]),
];
