"""A cluster whose servers each have a network namespace, and the faults of its network. It needs a private namespace."""

import itertools
import json
import os
import subprocess
import urllib.error
import urllib.request
import zlib

from stage import BINARY, SOON, Stage, wait_for

NFT = os.environ.get("MAGNETAR_NFT", "nft")
LISTENERS = "--kafka-port 9092 --amqp-port 5672"


def system(*words, text=None):
    subprocess.run(words, input=text, text=True, check=True)


class Host:
    """A machine with its own address and one server."""

    def __init__(self, number):
        self.name, self.address = f"host{number}", f"10.77.0.{number}"
        self.id = f"{self.address}:8080"
        outside = f"netns add {self.name}\nlink add {self.name} type veth peer name eth0 netns {self.name}\n"
        system("ip", "-batch", "-", text=f"{outside}link set {self.name} master hub up\n")
        inside = f"link set lo up\naddr add {self.address}/24 dev eth0\nlink set eth0 up\n"
        system("ip", "-n", self.name, "-batch", "-", text=inside)
        self.filter("table inet faults { chain input { type filter hook input priority 0; }; }")

    def __repr__(self):
        return self.address

    def filter(self, rule):
        system("ip", "netns", "exec", self.name, NFT, rule)

    def line(self, program, arguments):
        """Returns the arguments with which `ip` runs a program on this host."""
        return f"netns exec {self.name} {program} {arguments}"

    def call(self, method, path, body=None, port=8080):
        """Returns the status and the text of a response."""
        data = None if body is None else json.dumps(body).encode()
        url = f"http://{self.address}:{port}{path}"
        request = urllib.request.Request(url, data, {"content-type": "application/json"}, method=method)
        try:
            response = urllib.request.urlopen(request, timeout=SOON)
        except urllib.error.HTTPError as refusal:
            response = refusal
        with response:
            return response.status, response.read().decode()


class Cluster(Stage):
    def __init__(self, members, brokers):
        super().__init__()
        system("ip", "-batch", "-", text="link add hub type bridge\naddr add 10.77.0.1/24 dev hub\nlink set hub up\n")
        self.numbers, self.names, self.filtered = itertools.count(10), itertools.count(), set()
        self.members = [Host(next(self.numbers)) for _ in range(members)]
        peers = ",".join(f"{host.name}=http://{host}:2380" for host in self.members)
        for host in self.members:
            flags = (
                f"--name {host.name} --initial-cluster {peers} --pre-vote --listen-client-urls http://{host}:2379 "
                f"--advertise-client-urls http://{host}:2379 --listen-peer-urls http://{host}:2380 "
                f"--initial-advertise-peer-urls http://{host}:2380"
            )
            host.process = self.spawn(host.line(os.environ["MAGNETAR_ETCD"], flags), "ip", subprocess.DEVNULL)
        self.metadata = "--metadata etcd://" + ",".join(f"{host}:2379" for host in self.members)
        wait_for(lambda: "holds no cluster" in self.attempt(f"bookie under-replicated {self.metadata}").stderr)
        self.bookies = [self.start(self.bookie_line(number)) for number in range(3)]
        self.brokers = [self.start_broker() for _ in range(brokers)]
        self.connect(self.brokers[0].process)

    def bookie_line(self, number):
        places = f"--journal-dir b{number}/journal --ledger-dir b{number}/ledgers"
        return f"bookie {self.metadata} --insecure {places} --journal-segment 8MiB --journal-limit 16MiB --memory 512MiB"

    def start(self, line):
        host = Host(next(self.numbers))
        host.process = self.serve(host.line(BINARY, line), program="ip")
        return host

    def start_broker(self, listeners=LISTENERS):
        return self.start(f"broker {self.metadata} --insecure --memory 1GiB {listeners}")

    def cut(self, these, those, verdict="drop"):
        """Makes the packets between two groups of hosts vanish. Their senders learn that only with `reject`."""
        for senders, receivers in ((these, those), (those, these)):
            for receiver in receivers:
                addresses = ", ".join(sender.address for sender in senders)
                receiver.filter(f"add rule inet faults input ip saddr {{ {addresses} }} meta l4proto tcp {verdict}")
                self.filtered.add(receiver)

    def heal(self):
        while self.filtered:
            self.filtered.pop().filter("flush chain inet faults input")

    def others(self, broker):
        return [other for other in self.brokers if other is not broker]

    def owner(self, topic, asked):
        status, text = asked.call("GET", f"/lookup/v2/topic/persistent/public/default/{topic}")
        return next((host for host in self.brokers if status == 200 and f"//{host}:" in text), None)

    def topic_on(self, broker, prefix, suffix=""):
        """Returns a new name, and moves the bundle of its topic to the broker. Each broker has its own bundle for this."""
        quarter = self.brokers.index(broker)
        names = (f"{prefix}-{number}" for number in self.names)
        name = next(name for name in names if zlib.crc32(f"persistent://public/default/{name}{suffix}".encode()) >> 30 == quarter)
        bundle = f"0x{quarter << 30:08x}_0x{min((quarter + 1) << 30, 0xFFFFFFFF):08x}"

        def has_arrived():
            owner = self.owner(name + suffix, broker)
            if owner not in (None, broker):
                owner.call("PUT", f"/admin/v2/namespaces/public/default/{bundle}/unload?destinationBroker={broker.id}")
            return owner is broker

        wait_for(has_arrived)
        return name

    def alerts(self, asked):
        overview = json.loads(asked.call("GET", "/admin/v2/broker-stats/overview")[1])
        return [alert["what"] for alert in overview["alerts"]]

    def wait_until_fit(self):
        def is_fit(broker):
            is_ready = broker.call("GET", "/admin/v2/brokers/ready")[0] == 200
            return is_ready and not any(alert.startswith(("Broker", "Every broker")) for alert in self.alerts(broker))

        wait_for(lambda: all(is_fit(broker) for broker in self.brokers), lambda: self.alerts(self.brokers[0]))
