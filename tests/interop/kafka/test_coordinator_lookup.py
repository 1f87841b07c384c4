"""A broker answers for a group that another broker coordinates, within the client's permissions."""

import os
import struct
import subprocess
import unittest

from site_of_kafka import Site, wait_for
from test_groups import commit_v2, string
from test_membership import start_cluster
from test_rights import plain
from wire import Peer, frame

TOPIC_AUTHORIZATION_FAILED = 29
GROUP_AUTHORIZATION_FAILED = 30
# librdkafka's producer sends this many requests for a group's coordinator.
LOOKUP_ATTEMPTS = 3


def connect(on: Site, broker: subprocess.Popen[str], role: str | None = None) -> Peer:
    on.bootstrap = broker.told["kafka"]
    peer = Peer(on)
    if role:
        login = f"\0shop/eu\0token:{on.token_of(role)}".encode()
        peer.ask(frame(17, 1, string("PLAIN")))
        peer.ask(frame(36, 0, struct.pack(">i", len(login)) + login))
    return peer


def find_coordinator(peer: Peer, group: str) -> int:
    """Returns the error code."""
    return int.from_bytes(peer.ask(frame(10, 0, string(group)))[4:6])


def fetch_offset(peer: Peer, group: str, topic: str) -> tuple[int, int]:
    """Returns the offset of partition 0 and its error code."""
    response = peer.ask(frame(9, 1, string(group) + struct.pack(">i", 1) + string(topic) + struct.pack(">ii", 1, 0)))
    return int.from_bytes(response[-12:-4], signed=True), int.from_bytes(response[-2:])


@unittest.skipUnless("MAGNETAR_ETCD" in os.environ, "a cluster needs etcd")
class Lookup(unittest.TestCase):
    def test_relayed_offsets_need_permission_on_the_group_and_the_topic(self) -> None:
        on = self.enterContext(Site())
        on.run("token keys . --algorithm HS256")
        on.token = on.token_of("root")
        on.variables["MAGNETAR_TOKEN_FILE"] = "root.jwt"
        on.login = plain(on.token, "public/default")
        brokers = start_cluster(on, "--auth-token-secret secret.key --superusers root --auth-own-token root.jwt")
        on.connect(brokers[0])
        on.admin("tenants create shop")
        on.admin("namespaces create shop/eu")
        on.login = plain(on.token)
        on.create("t")
        for role, resource, name in (("both", "group", "g"), ("both", "topic", "t"), ("grouped", "group", "g"), ("reader", "topic", "t")):
            on.admin(f"rules add shop/eu --role {role} --operation read --resource {resource} --name {name}")
        # One of the two brokers relays.
        for offset, broker in enumerate(brokers, 1):
            allowed = connect(on, broker, "both")
            wait_for(lambda peer=allowed, offset=offset: find_coordinator(peer, "g") == 0 and commit_v2(peer, "g", "t", offset) == 0)
            for role, code in (("grouped", TOPIC_AUTHORIZATION_FAILED), ("reader", GROUP_AUTHORIZATION_FAILED)):
                denied = connect(on, broker, role)
                wait_for(lambda peer=denied, code=code: commit_v2(peer, "g", "t", 99) == code)
                self.assertEqual(fetch_offset(denied, "g", "t"), (-1, code))
                # A null list asks for the offsets of all topics. The response has no topic.
                self.assertEqual(denied.ask(frame(9, 2, string("g") + struct.pack(">i", -1)))[4:8], bytes(4))
            self.assertEqual(fetch_offset(allowed, "g", "t"), (offset, 0))

    def test_a_lookup_after_a_raise_outlasts_the_lease_of_a_killed_broker(self) -> None:
        on = self.enterContext(Site())
        staying, killed = start_cluster(on, "--lease 14s")
        on.connect(staying)
        on.admin("brokers raise-coordinators 32")
        peer = connect(on, staying)
        killed.kill()
        killed.wait()
        for number in range(32):
            self.assertTrue(any(find_coordinator(peer, f"g{number}") == 0 for _ in range(LOOKUP_ATTEMPTS)), number)
