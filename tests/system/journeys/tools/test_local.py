"""`magnetar local` runs a cluster, scales both layers without losing a message, and signals only its own processes."""

import contextlib
import os
import pathlib
import random
import re
import signal
import socket
import threading
import unittest

import confluent_kafka as rdkafka
import pika
from stage import SOON, Stage, wait_for

PORTS = 40


def reserve_ports(stage, count=PORTS):
    """Holds consecutive ports on which a server can still listen, and returns the first."""
    while True:
        first = random.randrange(62000, 65000, PORTS)
        with contextlib.suppress(OSError), contextlib.ExitStack() as held:
            for port in range(first, first + count):
                # Without SO_REUSEADDR, this fails for a port that another test holds.
                with socket.socket() as probe:
                    probe.bind(("127.0.0.1", port))
                holder = held.enter_context(socket.socket())
                holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                holder.bind(("127.0.0.1", port))
            stage.enter_context(held.pop_all())
            return first


class Local(unittest.TestCase):
    maxDiff = None

    def setUp(self):
        self.on = on = self.enterContext(Stage())
        self.base = reserve_ports(on)
        on.variables |= {"MAGNETAR_ETCD": os.environ["MAGNETAR_ETCD"], "MAGNETAR_BROKER_LEASE": "30"}
        self.addCleanup(on.attempt, "local stop")

    def start(self, flags=""):
        ready = self.on.run(f"local start {flags}").splitlines()[-1]
        addresses = dict(word.split("=") for word in ready.split() if "=" in word)
        self.on.variables |= {"MAGNETAR_ADMIN_URL": addresses["http"], "MAGNETAR_CLIENT_SERVICE_URL": addresses["broker"]}
        return addresses

    def status(self):
        """Returns the second column of both tables: the state of each process, and the broker of each topic."""
        rows = [line.split() for line in self.on.attempt("local status").stdout.splitlines() if line]
        return {row[0]: row[1] for row in rows if not row[0].isupper()}

    def failure(self, line, **variables):
        done = self.on.attempt(line, **variables)
        self.assertEqual((done.returncode, done.stderr.count("\n")), (1, 1), done)
        return done.stderr

    def processes(self):
        """Returns the ids of the processes that name the cluster's directory."""
        found = []
        for path in pathlib.Path("/proc").glob("[0-9]*/cmdline"):
            with contextlib.suppress(OSError):
                if any(word in path.read_text(errors="replace") for word in [f"{self.on.folder}/cluster/", f"etcd://127.0.0.1:{self.base}"]):
                    found.append(path.parent.name)
        return found

    def test_both_layers_are_scaled_and_restarted_without_losing_a_message(self):
        on = self.on
        addresses = self.start(f"--port-base {self.base}")
        for protocol in ["amqp", "rocketmq", "openwire"]:
            socket.create_connection(addresses[protocol].split(":"), SOON).close()
        on.admin("topics create-partitioned-topic orders -p 4")
        on.admin("topics create-subscription orders -s billing")
        on.run("client produce orders -m before -n 8")
        producer = rdkafka.Producer({"bootstrap.servers": addresses["kafka"]})
        producer.produce("orders", "kafka")
        self.assertEqual(producer.flush(SOON), 0)
        del producer

        watch = on.spawn("local watch")
        self.assertIn("NAME", watch.stdout.readline())
        self.assertIn("broker-3 ready", on.run("local add broker"))
        owner = self.status()["orders-partition-0"]
        consumer = on.spawn("client consume orders -s billing -n 17")
        # The lines of both commands are read without a timeout.
        for process in [watch, consumer]:
            watchdog = threading.Timer(5 * SOON, process.kill)
            watchdog.start()
            self.addCleanup(watchdog.cancel)
        first = consumer.stdout.readline()
        self.assertIn(f"orders-partition-0 moved from {owner} to broker-", on.run(f"local remove broker {owner[-1]}"))
        on.run("client produce orders -m after -n 8")
        self.assertEqual(sorted([first, *consumer.stdout]), ["after\n"] * 8 + ["before\n"] * 8 + ["kafka\n"])
        self.assertRegex(next(line for line in watch.stdout if f" {owner}" in line and "Z orders-partition-0" in line), "moved|left")
        watch.kill()

        self.start()
        on.run("client produce orders -m kept -n 8")
        self.assertIn("nothing was changed", on.run("local remove bookie 1 --dry-run"))
        self.assertEqual(self.status()["bookie-1"], "running")
        self.assertIn("bookie-1 was removed", on.run("local remove bookie 1"))
        self.assertFalse((on.folder / "cluster/bookie-1").exists())
        self.assertIn("run `magnetar local add bookie` first", self.failure("local remove bookie"))
        self.assertIn("bookie-1 ready", on.run("local add bookie"))

        members = {name: state for name, state in self.status().items() if not name.startswith("orders")}
        self.assertEqual((len(members), set(members.values())), (7, {"running"}))
        on.run("local stop")
        self.assertEqual((self.processes(), on.attempt("local status").returncode), ([], 3))
        self.start()
        self.assertEqual(on.run("client consume orders -s billing -n 8"), "kept\n" * 8)
        self.assertLessEqual(members.items(), self.status().items())

    def test_later_members_and_restarts_keep_the_settings_of_the_first_start(self):
        on = self.on
        on.run("token keys . --algorithm HS256")
        on.token_of("root")
        security = {"AUTH_TOKEN_SECRET": on.folder / "secret.key", "SUPERUSERS": "root", "AUTH_OWN_TOKEN": on.folder / "root.jwt"}
        on.run(f"local start --port-base {self.base} --pulsar-only", **{f"MAGNETAR_BROKER_{name}": str(value) for name, value in security.items()})
        added = dict(word.split("=") for word in on.run("local add broker").split() if "=" in word)
        self.assertIn("HTTP 401", on.attempt(f"admin tenants list --admin-url {added['http']}").stderr)
        self.assertIn("runs with other settings", self.failure("local start", MAGNETAR_BROKER_ACK_QUORUM="9"))
        on.run("local stop")
        self.start()
        self.assertIn("HTTP 401", on.attempt("admin tenants list").stderr)

    def test_a_failed_start_names_its_cause_and_leaves_no_process(self):
        start = f"local start --port-base {self.base}"
        self.assertIn("there is no local cluster", self.failure("local status"))
        self.assertIn("install it with", self.failure(start, MAGNETAR_ETCD="", PATH=str(self.on.folder)))
        with socket.create_server(("127.0.0.1", self.base + 20)):
            self.assertIn(f"port {self.base + 20}, the kafka port of broker-1, is in use", self.failure(start))
        self.assertRegex(self.failure(start, MAGNETAR_BROKER_ACK_QUORUM="9"), r"broker-1 did not start.*--ack-quorum 9 is invalid.*broker-1.log")
        self.assertEqual(self.processes(), [])
        self.assertIn("keeps the ports", self.failure(f"local start --port-base {self.base + 1}"))

    def test_a_crashed_process_is_restarted_and_its_reused_pid_is_left_alone(self):
        on = self.on
        self.assertNotIn("kafka", on.run(f"local start --pulsar-only --port-base {self.base}"))
        pid_file = on.folder / "cluster/bookie-2.pid"
        os.kill(int(pid_file.read_text()), signal.SIGKILL)
        wait_for(lambda: len(self.processes()) == 6)
        other = on.spawn("600", program="sleep")
        pid_file.write_text(str(other.pid))
        self.assertRegex(on.attempt("local status").stdout, r"(?m)^bookie-2 +\S+ +- .*\nbookie-3 +\S+ +\d+ ")
        self.start()
        self.assertEqual(on.attempt("local status").returncode, 0)
        on.run("local stop")
        pid_file.write_text(str(other.pid))
        on.run("local stop")
        self.assertEqual((other.poll(), self.processes()), (None, []))

    def test_the_controller_keeps_a_broker_with_a_transient_queue_and_a_pool_that_a_tenant_names(self):
        on = self.on
        self.start(f"--port-base {self.base}")
        added = on.run("local add broker")
        host, port = re.search(r" amqp=(\S+):(\d+)", added).groups()
        channel = self.enterContext(pika.BlockingConnection(pika.ConnectionParameters(host, int(port)))).channel()
        channel.queue_declare("jobs")
        self.assertIn("the transient queue jobs", on.run("local remove broker 3 --dry-run"))
        on.run("local autoscale broker --min 2 --max 3 --shrink-after 0s")
        wait_for(lambda: "broker-3 must stay: the transient queue jobs" in on.run("admin pools sizing"))
        channel.queue_delete("jobs")
        channel.connection.close()
        on.run("local autoscale broker --min 2 --max 4 --shrink-after 0s")
        wait_for(lambda: "broker-3" not in self.status())

        on.run("local autoscale broker --pool gold --min 1 --max 1")
        on.run("admin tenants create shop")
        wait_for(lambda: on.attempt("admin tenants set-broker-pool shop --pool gold").returncode == 0)
        on.run("local autoscale broker --pool gold --min 0 --max 0")
        wait_for(lambda: "must stay: shop still uses the pool" in on.run("admin pools sizing"))
