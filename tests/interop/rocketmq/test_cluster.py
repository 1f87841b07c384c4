"""Producers and consumers on three brokers. MAGNETAR_CHAOS_ROUNDS asks for more kills than two."""

import collections
import contextlib
import itertools
import json
import os
import random
import signal
import string
import struct
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor

import pulsar
from site_of_rocketmq import Client, Refused, Stage, decode, wait_for

KINDS = ("plain", "delayed", "committed", "rolled-back", "asked-committed", "asked-rolled-back")


def is_committed(body):
    return "rolled-back" not in body


class Cluster(unittest.TestCase):
    def setUp(self):
        self.on = on = self.enterContext(Stage())
        etcd = on.etcd()
        self.bookie = on.bookie(etcd, "b0")
        quorums = "--ensemble 1 --write-quorum 1 --ack-quorum 1"
        self.line = f"broker {etcd} --bind 127.0.0.1 --broker-port 0 --http-port 0 --rocketmq-port 0 --rocketmq-check-interval 4 --lease 3 {quorums}"
        self.brokers = [on.serve(self.line) for _ in range(3)]
        on.connect(self.brokers[0])
        self.clients = [self.enterContext(Client(broker)) for broker in self.brokers]
        self.clients[0].create("t")

    def owner_of(self, topic):
        owner = self.on.run(f"admin topics lookup {topic}")
        return next(broker for broker in self.brokers if broker.told["broker"] in owner)

    def test_members_locks_offsets_and_check_backs_are_the_same_at_every_broker(self):
        first, second, third = self.clients
        for client in self.clients:
            client.join(consumers=["g"])
        self.assertEqual(len(json.loads(first.request(38, consumerGroup="g")[1])["consumerIdList"]), 3)
        wait_for(lambda: first.join(consumers=["g"]) or any(code == 40 for code, *_ in first.asked))
        self.assertEqual([client.send("t", "x")["queueOffset"] for client in self.clients], ["0", "1", "2"])
        second.commit("t", 2)
        self.assertEqual((first.lock("t", "ada"), second.lock("t", "bob"), third.offset("t")), (True, False, 2))
        for client in self.clients:
            first.send_half("t", "half", first_check=1)
            ((_, fields), *_) = wait_for(client.check_backs)
            client.decide(fields, False)
            client.request(35, producerGroup="p")
        self.on.admin("namespaces unload public/default")
        self.assertEqual((second.lock("t", "bob"), third.lock("t", "ada"), first.bodies("t")), (False, True, ["x"] * 3))

    def test_a_tool_finds_a_message_once_at_the_listed_broker_and_knows_its_consumers(self):
        by_address = {broker.told["rocketmq"]: client for broker, client in zip(self.brokers, self.clients, strict=True)}
        self.clients[0].send("t", "x", KEYS="order")
        for client in self.clients:
            route = json.loads(client.request(105, topic="t")[1])["brokerDatas"]
            bodies = [by_address[broker["brokerAddrs"]["0"]].request(12, accepted=(0, 22), topic="t", key="order")[1] for broker in route]
            self.assertEqual([len(list(decode(body))) for body in bodies], [1, 0])
            listed = json.loads(client.request(106)[1])["brokerAddrTable"]["magnetar"]["brokerAddrs"]["0"]
            self.assertEqual(f"127.0.0.1:{int.from_bytes(bodies[0][68:72])}", listed)
        # messageTrackDetail needs the group before its first commit, and the listed broker in the message that it has pulled.
        client.create("tracked", 8)
        for queue in range(8):
            client.send("tracked", "x", queue)
            pulled = client.request(11, topic="tracked", queueId=queue, consumerGroup="g", queueOffset=0, maxMsgNums=1, sysFlag=4, subscription="*")[1]
            self.assertEqual(f"127.0.0.1:{int.from_bytes(pulled[68:72])}", listed)
        self.assertEqual(json.loads(client.request(300, topic="tracked")[1])["groupList"], ["g"])

    def test_the_first_burst_of_a_topics_delayed_messages_is_accepted(self):
        client = self.clients[0]
        # The race needs messages that arrive while others write the topic's policies, so there are many topics.
        for topic in string.ascii_uppercase:
            client.create(topic)
            fields = {"topic": topic, "queueId": "0", "producerGroup": "p", "properties": "TIMER_DELAY_MS\x01100\x02"}
            header = json.dumps({"code": 10, "extFields": fields, "flag": 0, "opaque": 0}).encode()
            client.socket.sendall((struct.pack(">II", 5 + len(header), len(header)) + header + b"x") * 200)
            remarks = collections.Counter()
            for _ in range(200):
                length, header_length = struct.unpack(">II", client.stream.read(8))
                remarks[json.loads(client.stream.read(length - 4)[:header_length]).get("remark")] += 1
            self.assertEqual(remarks, {None: 200})

    def test_a_repeated_commit_is_not_confirmed_before_the_offset_is_durable(self):
        for offset in range(3):
            self.clients[0].send("t", "x")
            self.clients[0].commit("t", offset)
        commits = []
        with ThreadPoolExecutor() as pool:
            self.bookie.send_signal(signal.SIGSTOP)
            try:
                for client in self.clients[:2]:
                    commits.append(pool.submit(client.commit, "t", 3))
                    with self.assertRaises(TimeoutError, msg=f"commit {len(commits)} was confirmed"):
                        commits[-1].result(timeout=0.5)
            finally:
                self.bookie.send_signal(signal.SIGCONT)
        for commit in commits:
            commit.result()
        self.assertEqual(self.clients[2].offset("t"), 3)

    def test_the_producers_of_all_brokers_take_turns_at_check_backs(self):
        waiting = [client for client in self.clients if not client.check_backs()]
        for _ in range(30):
            self.clients[0].send_half("t", "half", first_check=1)

        def all_were_asked():
            waiting[:] = [client for client in waiting if not client.check_backs()]
            return not waiting

        wait_for(all_were_asked)

    def test_a_broker_that_shuts_down_serves_its_producers_until_they_have_left(self):
        leaving, producer = self.brokers[0], self.enterContext(Client(self.brokers[0]))

        def routed_to():
            brokers = json.loads(producer.request(105, topic="t")[1])["brokerDatas"]
            return {address for broker in brokers for address in broker["brokerAddrs"].values()}

        producer.send("t", "before")
        self.assertIn(leaving.told["rocketmq"], routed_to())
        leaving.terminate()
        wait_for(lambda: leaving.told["rocketmq"] not in routed_to())
        producer.send("t", "after")
        self.assertRaises(Refused, producer.pull, "t")
        producer.__exit__()
        self.assertEqual((leaving.wait(20), self.clients[1].bodies("t")), (0, ["before", "after"]))

    def test_a_delayed_message_of_a_recreated_topic_survives_an_etcd_outage(self):
        self.clients[0].send("t", "old", TIMER_DELAY_MS=1)
        wait_for(lambda: self.clients[0].bodies("t"))
        releasing = self.brokers.index(self.owner_of("__rocketmq_delayed"))
        other = self.clients[releasing - 1]
        other.request(215, topic="t")
        other.create("t")
        other.send("t", "new", TIMER_DELAY_MS=1000)
        self.on.etcd_process.send_signal(signal.SIGSTOP)
        # Each send waits until a read from etcd has timed out, and the release's read times out meanwhile.
        for _ in range(2):
            self.assertRaises(Refused, other.send, "unknown", "x")
        self.on.etcd_process.send_signal(signal.SIGCONT)

        def delivered():
            with contextlib.suppress(Refused):
                return other.bodies("t")

        self.assertEqual(wait_for(delivered), ["new"])

    def test_clients_go_on_at_every_broker_while_etcd_is_unavailable(self):
        def use_every_broker():
            for client in self.clients:
                offset = int(client.send("t", "x")["queueOffset"])
                self.assertEqual(wait_for(lambda: client.bodies("t", offset=offset)), ["x"])  # noqa: B023
                self.assertTrue(client.lock("t", "ada"))
                client.decide(client.send_half("t", "half"), True)
                client.send("t", "delayed", TIMER_DELAY_MS=1)
                wait_for(lambda: client.bodies("t", offset=offset) == ["x", "half", "delayed"])  # noqa: B023
                popped = client.pop("t", "poppers")
                self.assertEqual(len(popped), 3)
                for message in popped:
                    client.acknowledge("t", message.offset, "poppers")
                client.commit("t", offset)

        # The first round changes policies, which empties the brokers' caches.
        for _ in range(2):
            use_every_broker()
        first = self.clients[0]
        self.assertTrue(first.lock("t", "bob", "leaving"))
        self.on.etcd_process.send_signal(signal.SIGSTOP)
        # The end of a lock and a group's first offset must wait for etcd, and must not hold up the queue.
        first.request(42, {"consumerGroup": "leaving", "clientId": "bob", "mqSet": [{"topic": "t", "brokerName": "magnetar", "queueId": 0}]})
        first.request(11, topic="t", queueId=0, consumerGroup="new", queueOffset=0, commitOffset=1, sysFlag=5)
        wait_for(lambda: (self.on.folder / "log").read_text().count("the broker's lease has expired") >= len(self.brokers))
        use_every_broker()

    def test_a_topic_accepts_messages_while_an_unsubscribe_and_a_seek_wait_for_etcd(self):
        leaving, seeking = (self.on.client.subscribe("shared", name) for name in ("leaving", "seeking"))
        producer = self.on.client.create_producer("shared")
        producer.send(b"before")
        pool = self.enterContext(ThreadPoolExecutor())
        self.on.etcd_process.send_signal(signal.SIGSTOP)
        self.addCleanup(self.on.etcd_process.send_signal, signal.SIGCONT)
        requests = [pool.submit(leaving.unsubscribe), pool.submit(seeking.seek, pulsar.MessageId.earliest)]
        for _ in range(20):
            producer.send(b"meanwhile")
            self.assertFalse(any(request.done() for request in requests), "the send has waited for etcd")

    def test_kills_lose_no_acknowledged_message_and_show_no_rolled_back_one(self):
        acknowledged, stop, numbers = [], threading.Event(), itertools.count()

        def answer_check_backs(client):
            for body, fields in client.check_backs():
                # A decision fails while the owner of its log is being replaced.
                with contextlib.suppress(Refused):
                    client.decide(fields, is_committed(body))

        def send(client):
            kind = random.choice(KINDS)
            body = f"{kind}-{next(numbers)}"
            if kind == "plain":
                client.send("t", body)
            elif kind == "delayed":
                client.send("t", body, TIMER_DELAY_MS=random.randrange(1, 3_000))
            else:
                half = client.send_half("t", body, first_check=1)
            acknowledged.append(body)
            if kind in ("committed", "rolled-back"):
                client.decide(half, is_committed(body))
            answer_check_backs(client)

        def produce():
            while not stop.is_set():
                with contextlib.suppress(OSError, Refused), Client(random.choice(self.brokers)) as client:
                    for _ in range(20):
                        send(client)

        def progress():
            wanted = len(acknowledged) + 100
            wait_for(lambda: len(acknowledged) >= wanted)

        rounds = int(os.environ.get("MAGNETAR_CHAOS_ROUNDS", "2"))
        with ThreadPoolExecutor() as pool:
            producers = [pool.submit(produce) for _ in range(3)]
            try:
                progress()
                for topic in itertools.islice(itertools.cycle(["t-partition-0", "__rocketmq_half", "__rocketmq_delayed"]), rounds):
                    owner = self.owner_of(topic)
                    owner.kill()
                    self.brokers = [broker for broker in self.brokers if broker is not owner] + [self.on.serve(self.line)]
                    self.on.connect(self.brokers[0])
                    progress()
            finally:
                stop.set()
        for producer in producers:
            producer.result()
        client, expected = self.enterContext(Client(self.brokers[0])), set(filter(is_committed, acknowledged))
        wait_for(lambda: answer_check_backs(client) or expected <= set(client.bodies("t")), lambda: expected - set(client.bodies("t")), 120)
        stored = client.bodies("t")
        self.assertEqual([body for body in stored if not is_committed(body)], [])
        self.assertEqual([body for body, count in collections.Counter(stored).items() if count > 1], [])
