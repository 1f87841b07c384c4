"""Counts the bytes that cross zones for each byte published, with and without racks for brokers and clients.

Start it with the Python of `./tests/run`. MAGNETAR_BIN names the binary. It needs `ss`.

Each of three zones has a broker, a bookie, a producer, and one member of each of three groups. One more reader in each zone
reads its broker's partitions from the bookies afterwards, as an offloader would. The kernel counts the bytes between brokers
and bookies, and the clients count the records that they exchange with a broker of another zone.
"""

import itertools
import os
import pathlib
import re
import subprocess
import sys
from collections import Counter

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1] / "interop/kafka"))
from confluent_kafka import Consumer
from confluent_kafka.admin import NewTopic
from site_of_kafka import SOON, Site, wait_for

ZONES: str = "abc"
PARTITIONS: int = 48
RECORDS: int = 30_000
VALUE: bytes = os.urandom(1024)


def bookie_traffic(zone_of_pid: dict[int, str], zone_of_port: dict[int, str]) -> Counter[str]:
    """Returns the bytes that brokers have sent to the bookies of other zones, and received from them."""
    crossed: Counter[str] = Counter()
    for line in subprocess.run(["ss", "-tinpOH"], capture_output=True, text=True, check=True).stdout.splitlines():
        pid, port = re.search(r"pid=(\d+)", line), int(line.split()[4].rsplit(":", 1)[1])
        if pid and int(pid[1]) in zone_of_pid and port in zone_of_port and zone_of_pid[int(pid[1])] != zone_of_port[port]:
            for direction, count in re.findall(r"bytes_(acked|received):(\d+)", line):
                crossed[direction] += int(count)
    return crossed


def measure(on: Site, has_racks: bool) -> dict[str, int]:
    etcd = on.etcd()
    for zone in ZONES:
        on.bookie(etcd, zone, f"--rack /{zone}")
    zone_of_port = {on.ports[zone][0]: zone for zone in ZONES}
    zone_of_pid, zone_of_listener = {}, {}
    for zone in ZONES:
        on.port = None
        on.broker(f"broker {etcd} --rack /{zone}" if has_racks else f"broker {etcd}")
        zone_of_pid[on.process.pid] = zone_of_listener[on.port] = zone
    admin = on.kafka_admin()
    admin.create_topics([NewTopic("orders", PARTITIONS, 3)])["orders"].result(SOON)
    wait_for(lambda: all(partition.leader >= 0 for partition in admin.list_topics("orders", SOON).topics["orders"].partitions.values()))
    cluster = admin.list_topics("orders", SOON)
    zone_of = {number: zone_of_listener[cluster.brokers[partition.leader].port] for number, partition in cluster.topics["orders"].partitions.items()}
    print("partitions in each zone:", dict(Counter(zone_of.values())), file=sys.stderr)

    members: list[tuple[str, Consumer]] = []
    for group, zone in itertools.product(range(3), ZONES):
        members.append((zone, on.consumer(f"group-{group}", group_protocol="consumer", client_rack=zone if has_racks else "")))
        members[-1][1].subscribe(["orders"])
    wait_for(lambda: all([not member.poll(0.01) and len(member.assignment()) == PARTITIONS // 3 for _, member in members]))  # noqa: C419

    crossed = dict.fromkeys(("producers", "to bookies", "consumers", "from bookies"), 0)
    before = bookie_traffic(zone_of_pid, zone_of_port)
    for zone in ZONES:
        # A rack-aware producer (KIP-1123) sends records without keys to the leaders in its zone.
        targets = [number for number in zone_of if zone_of[number] == zone or not has_racks]
        chosen = [targets[number % len(targets)] for number in range(RECORDS // 3)]
        on.produce("orders", [{"value": VALUE, "partition": number} for number in chosen])
        crossed["producers"] += len(VALUE) * sum(zone_of[number] != zone for number in chosen)
    received = 0
    while received < 3 * RECORDS:
        for zone, member in members:
            messages = member.consume(10_000, 0.01)
            received += len(messages)
            crossed["consumers"] += len(VALUE) * sum(zone_of[message.partition()] != zone for message in messages)
    written = bookie_traffic(zone_of_pid, zone_of_port)
    crossed["to bookies"] = written["acked"] - before["acked"]

    on.admin("topics unload orders")
    assert sum(len(on.read("orders", partition=number)) for number in zone_of) == RECORDS
    crossed["from bookies"] = bookie_traffic(zone_of_pid, zone_of_port)["received"] - written["received"]
    return crossed


def main() -> None:
    for has_racks in (False, True):
        with Site() as on:
            crossed = {name: count / (RECORDS * len(VALUE)) for name, count in measure(on, has_racks).items()}
        parts = ", ".join(f"{name} {count:.3f}" for name, count in crossed.items())
        print(f"{'with' if has_racks else 'without'} racks: {parts}; total {sum(crossed.values()):.2f}", flush=True)


if __name__ == "__main__":
    main()
