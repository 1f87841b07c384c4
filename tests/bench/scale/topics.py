"""Names the topics, and remembers which of their messages the cluster has acknowledged."""

import zlib


class Topics:
    """A topic is a number. Each tenant has one namespace, with a range of consecutive topics."""

    def __init__(self, count: int, tenants: int) -> None:
        self.count = count
        self.per_tenant = -(-count // tenants)
        self.tenants = -(-count // self.per_tenant)
        # A step publishes at most one message to a topic. Bit N is set once the topic has acknowledged its message N.
        self.acknowledged = bytearray(count)

    @staticmethod
    def tenant(number: int) -> str:
        return f"tenant-{number:05}"

    def namespace(self, tenant: int) -> str:
        return f"{self.tenant(tenant)}/events"

    def name(self, topic: int) -> bytes:
        """All names have the same length, so that the client can fill them into prebuilt frames."""
        return b"persistent://tenant-%05d/events/topic-%08d" % (topic // self.per_tenant, topic)

    def created(self) -> list[int]:
        return [topic for topic, messages in enumerate(self.acknowledged) if messages]

    def sample(self, count: int, bundles: dict[str, list[range]] | None = None) -> list[int]:
        """Chooses created topics evenly from all tenants. `bundles` restricts them to these hashes of each namespace."""
        chosen = []
        for index in range(self.per_tenant):
            for topic in range(index, self.count, self.per_tenant):
                if self.acknowledged[topic] and (bundles is None or self.is_in(topic, bundles)):
                    chosen.append(topic)
                    if len(chosen) == count:
                        return sorted(chosen)
        return sorted(chosen)

    def is_in(self, topic: int, bundles: dict[str, list[range]]) -> bool:
        bundle_hash = zlib.crc32(self.name(topic))
        return any(bundle_hash in hashes for hashes in bundles.get(self.namespace(topic // self.per_tenant), []))
