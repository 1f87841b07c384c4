"""Three members of etcd and two brokers. The disk of one member hangs, a zone is cut off, or no server reaches any member."""

import json
import re
import shutil
import subprocess
import time
import unittest

from network.hosts import Cluster
from network.streams import streams_on
from stage import SOON, full_run_only, metric, wait_for


class Etcd(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.cluster = cls.enterClassContext(Cluster(members=3, brokers=2))

    def setUp(self):
        self.cluster.wait_until_fit()
        self.addCleanup(self.cluster.heal)

    def member_of(self, broker):
        """Returns the member from which a broker has received the most, after making sure that it is a follower."""
        sockets = self.cluster.spawn(broker.line("ss", "-tniOH dport = :2379"), "ip").communicate()[0]
        received = re.findall(r"([0-9.]+):2379\s.*?bytes_received:(\d+)", sockets)
        address, _ = max(received, key=lambda pair: int(pair[1]))
        member = next(host for host in self.cluster.members if host.address == address)

        def status(host):
            return json.loads(host.call("POST", "/v3/maintenance/status", {}, 2379)[1])

        own = status(member)["header"]["member_id"]
        heir = status(next(host for host in self.cluster.members if host is not member))["header"]["member_id"]
        member.call("POST", "/v3/maintenance/transfer-leadership", {"targetID": heir}, 2379)
        wait_for(lambda: status(member).get("leader") not in (None, own))
        return member

    @unittest.skipUnless(shutil.which("strace"), "a disk that hangs needs strace")
    def test_a_broker_follows_changes_although_its_member_has_stalled(self):
        owner, other = self.cluster.brokers
        topic = self.cluster.topic_on(owner, "stalled")
        policy = "/admin/v2/namespaces/public/default/messageTTL"
        self.cluster.admin(f"topics create-subscription {topic} -s s")
        self.assertEqual(owner.call("POST", policy, 1)[0], 204)
        producer = self.cluster.client.create_producer(topic)
        stall = "-o /dev/null -e trace=fsync,fdatasync -e inject=fsync,fdatasync:delay_enter=600s"
        tracer = self.cluster.spawn(f"-f -p {self.member_of(owner).process.pid} {stall}", "strace", subprocess.PIPE)
        self.addCleanup(tracer.kill)
        self.assertIn("attached", tracer.stderr.readline())
        wait_for(lambda: other.call("DELETE", policy)[0] == 204)
        producer.send(b"kept")
        expiry = time.monotonic() + 3
        wait_for(lambda: time.monotonic() > expiry)
        self.assertEqual(self.cluster.client.subscribe(topic, "s").receive(SOON * 1000).data(), b"kept")

        def has_current_view():
            return json.loads(owner.call("GET", "/admin/v2/broker-stats/fitness")[1])["viewAgeMs"] < 2_000

        wait_for(has_current_view)

    def test_clients_at_work_go_on_without_etcd_and_no_broker_steps_aside(self):
        brokers = self.cluster.brokers
        streams = streams_on(self, brokers[0])
        producers = [stream.producer(brokers) for stream in streams]

        def pass_messages():
            for stream, producer in zip(streams, producers, strict=True):
                stream.has_received(stream.send(producer))
            self.assertEqual([broker.call("GET", "/status.html")[0] for broker in brokers], [200, 200])

        pass_messages()
        self.cluster.cut(self.cluster.members, brokers + self.cluster.bookies)
        # This is longer than the lease together with the group's session timeout.
        end = time.monotonic() + 12
        wait_for(lambda: pass_messages() or time.monotonic() > end)
        self.assertEqual(metric(brokers[0].call("GET", "/metrics/")[1], 'magnetar_broker_lacks{lack="metadata"'), 1)
        self.cluster.heal()
        self.cluster.wait_until_fit()
        pass_messages()
        self.assertNotIn("stepped aside", (self.cluster.folder / "log").read_text().rpartition("lease has expired")[2])

    @full_run_only
    def test_a_zone_with_a_minority_of_etcd_does_not_take_its_partition_for_an_outage(self):
        cluster = self.cluster
        sick, healthy = cluster.brokers
        cluster.bookies.append(cluster.start(cluster.bookie_line(len(cluster.bookies))))
        streams = streams_on(self, sick)
        zone = [cluster.members[0], cluster.bookies[0], sick]
        cluster.cut(zone, [*cluster.members[1:], *cluster.bookies[1:], healthy])
        for stream in streams:
            stream.passes_a_message([healthy])
        wait_for(lambda: sick.call("GET", "/status.html")[0] == 503)
