"""Runs RabbitMQ from the folder that MAGNETAR_RABBITMQ names."""

import contextlib
import os
import pathlib
import signal
import subprocess
import sys
import types
import urllib.error

from site_of_amqp import Stage, password_of, wait_for

HOME = pathlib.Path(os.environ["MAGNETAR_RABBITMQ"])


def rabbitmqadmin(on, user, line):
    (script,) = HOME.glob("lib/rabbitmq/plugins/rabbitmq_management-*/priv/www/cli/rabbitmqadmin")
    port = on.http.rsplit(":", 1)[1]
    return on.run(f"{script} -H 127.0.0.1 -P {port} -u {user} -p {password_of(user)} -f raw_json {line}", program=sys.executable)


class Rabbit(Stage):
    """One node, whose administrator is `admin`."""

    def start(self):
        amqp, http, epmd, distribution = (self.closed_port() for _ in range(4))
        settings = [f"listeners.tcp.default = 127.0.0.1:{amqp}", "management.tcp.ip = 127.0.0.1", f"management.tcp.port = {http}"]
        settings += ["default_user = admin", f"default_pass = {password_of('admin')}", "distribution.listener.interface = 127.0.0.1"]
        (self.folder / "rabbitmq.conf").write_text("\n".join(settings) + "\n")
        (self.folder / "plugins").write_text("[rabbitmq_management,rabbitmq_consistent_hash_exchange].")
        places = {"CONFIG_FILE": "rabbitmq.conf", "ENABLED_PLUGINS_FILE": "plugins", "MNESIA_BASE": "data", "LOG_BASE": "logs"}
        self.variables |= {f"RABBITMQ_{name}": str(self.folder / place) for name, place in places.items()}
        self.variables |= {"RABBITMQ_NODENAME": "rabbit@localhost", "RABBITMQ_DIST_PORT": str(distribution), "ERL_EPMD_PORT": str(epmd)}
        self.variables |= {"PATH": f"{HOME}/bin:{os.environ['PATH']}", "LANG": "C.UTF-8", "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": "+sbwt none +sbwtdcpu none +sbwtdio none"}
        # Erlang would otherwise start its name server as a daemon, which outlives the test.
        self.spawn("-address 127.0.0.1", HOME / "bin/epmd")
        log = self.enter_context(open(self.folder / "log", "w"))  # noqa: SIM115
        server = subprocess.Popen([HOME / "bin/rabbitmq-server"], env=self.variables, cwd=self.folder, stdout=log, stderr=log, start_new_session=True)
        self.enter_context(server)
        self.callback(os.killpg, server.pid, signal.SIGKILL)
        self.http, self.process = f"http://127.0.0.1:{http}", types.SimpleNamespace(told={"amqp": f"127.0.0.1:{amqp}"})
        wait_for(self.is_ready, (self.folder / "log").read_text, 180)
        return self

    def is_ready(self):
        with contextlib.suppress(urllib.error.URLError, ConnectionError):
            return self.call("admin", "GET", "/api/health/checks/protocol-listener/amqp")[0] == 200
