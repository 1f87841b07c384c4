"""The scenario in which a cluster grows and shrinks by itself under load. Each back end of the controller runs it."""

import types
import typing

from decisions import decisions_in
from keyed_load import PARTITIONS, Backlog, Kafka, Pulsar
from mixed_load import Amqp, OpenWire, RocketMq, Transactions
from stage import Stage
from waiting import SOON, wait_for

# The quiet traffic is a load of about 1 in all, and ten times as much is one of about 5. The backlog passes the disks' target
# within a minute. A busy machine must not add a bookie, or keep one, because of its latency.
LIMITS = {
    "broker": {"min": 2, "max": 4, "load": 1.5, "growAfterSeconds": 3, "shrinkAfterSeconds": 5},
    "bookie": {"min": 4, "max": 5, "diskPercent": 40, "latencyMs": 10_000, "forecastSeconds": 15, "growAfterSeconds": 3, "shrinkAfterSeconds": 5},
}
# The servers' flags, with which the use of the disks rises and falls quickly.
SETTINGS = {
    "broker": {"ledger-age-max": "10s"},
    "bookie": {"capacity": "128MiB", "gc-grace": "1s", "open-ledger-grace": "2"},
}
QUIET_PAUSE = 0.2
PHASE_SECONDS = 5 * SOON


class Platform(typing.Protocol):
    """A running cluster with `LIMITS` and `SETTINGS`, and without credentials."""

    # The first broker's addresses, named as in its ready line. The controller never removes that broker.
    addresses: dict[str, str]

    def admin(self, line: str) -> None:
        """Runs `magnetar admin`."""

    def sizes(self) -> dict[str, int]:
        """Lets the platform do its work, and counts the servers of each role that run or have left data behind."""

    def controller_log(self) -> str: ...

    def restart_controller(self) -> None:
        """Kills the controller with SIGKILL, and starts it again."""


class Scenario:
    def __init__(self, platform: Platform):
        self.platform = platform
        self.decisions = decisions_in(platform.controller_log())

    def until(self, what, condition):
        """Waits for a condition on the sizes, and meanwhile kills the controller whenever it has logged a decision."""

        def holds():
            if (decisions := decisions_in(self.platform.controller_log())) != self.decisions:
                self.decisions = decisions
                self.platform.restart_controller()
            sizes = self.platform.sizes()
            assert all(sizes[role] in range(each["min"], each["max"] + 1) for role, each in LIMITS.items()), sizes
            return condition(sizes)

        wait_for(holds, lambda: f"{what}\n{self.platform.controller_log()[-4000:]}", PHASE_SECONDS)

    def run(self):
        smallest = {role: limits["min"] for role, limits in LIMITS.items()}
        brokers = [types.SimpleNamespace(told=self.platform.addresses)]
        for kind in (Pulsar, Backlog):
            self.platform.admin(f"topics create-partitioned-topic {kind.topic} -p {PARTITIONS}")
        with Stage() as on:
            loads = [kind(on, lambda: brokers) for kind in (Pulsar, Kafka, Transactions, Amqp, RocketMq, OpenWire)]
            set_pause(loads, QUIET_PAUSE)
            self.until("every load flows", lambda _: all(load.received for load in loads))
            assert self.platform.sizes() == smallest, self.decisions

            set_pause(loads, QUIET_PAUSE / 10)
            self.until("ten times the traffic adds brokers", lambda sizes: sizes["broker"] > smallest["broker"])

            backlog = Backlog(on, lambda: brokers)
            self.until("a growing backlog adds bookies", lambda sizes: sizes["bookie"] > smallest["bookie"])
            # New ledgers then use the new bookie, so its drain has data to move.
            stored = backlog.attempted
            self.until("the backlog grows further", lambda _: backlog.attempted > stored + 500)

            backlog.release()
            loads.append(backlog)
            set_pause(loads, QUIET_PAUSE)
            self.until("both layers shrink back", lambda sizes: sizes == smallest)

            for load in loads:
                load.finish()
                load.check_order()


def set_pause(loads, seconds):
    for load in loads:
        load.pause = seconds
