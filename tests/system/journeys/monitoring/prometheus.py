"""A real Prometheus with the shipped configuration and rules, and the systems that it watches."""

import json
import os
import re
import subprocess
import urllib.error
import urllib.parse
import urllib.request

import yaml
from stage import ROOT, SOON, wait_for

SHIPPED = ROOT / "deploy/monitoring"
RULES = (SHIPPED / "alerts.yaml").read_text()
LISTENERS = "--kafka-port 0 --amqp-port 0 --rocketmq-port 0"


def quick_rules(waits=False):
    """Returns the shipped rules, in which a minute lasts two seconds and nothing lasts over twenty.

    Without `waits`, an alert fires at the first evaluation that finds its condition.
    """

    def shorten(duration):
        minutes = int(duration[1]) * (60 if duration[2] == "h" else 1)
        return f"{min(2 * minutes, 20)}s"

    rules = RULES if waits else re.sub(r" +for: .*\n", "", RULES)
    return re.sub(r"\b(\d+)([mh])\b", shorten, rules)


class Prometheus:
    """Runs deploy/monitoring/prometheus.yaml with other targets and intervals."""

    def __init__(self, on, brokers, bookies=(), rules=RULES, interval="1s", path=None):
        self.on = on
        config = yaml.safe_load((SHIPPED / "prometheus.yaml").read_text())
        config["global"] = {"scrape_interval": interval, "scrape_timeout": interval, "evaluation_interval": "500ms"}
        for job in config["scrape_configs"]:
            del job["static_configs"]
            job["file_sd_configs"] = [{"files": [f"{job['job_name']}.json"]}]
            if path:
                job["metrics_path"] = path
        self.address = f"127.0.0.1:{on.closed_port()}"
        self.folder = on.folder / f"prometheus-{self.address.split(':')[1]}"
        self.folder.mkdir()
        (self.folder / "alerts.yaml").write_text(rules)
        (self.folder / "prometheus.yaml").write_text(json.dumps(config))
        self.watch(brokers, bookies)
        flags = f"--config.file {self.folder}/prometheus.yaml --storage.tsdb.path {self.folder}/tsdb --web.listen-address {self.address}"
        on.spawn(flags, os.environ["MAGNETAR_PROMETHEUS"], subprocess.DEVNULL)

    def watch(self, brokers, bookies=()):
        self.targets = len(brokers) + len(bookies)
        for job, processes in (("magnetar-brokers", brokers), ("magnetar-bookies", bookies)):
            targets = [process.told["http"].removeprefix("http://") for process in processes]
            (self.folder / f"{job}.json").write_text(json.dumps([{"targets": targets}]))

    def ask(self, path, **parameters):
        """Returns the data of an answer, or nothing while Prometheus starts."""
        url = f"http://{self.address}/api/v1/{path}?{urllib.parse.urlencode(parameters)}"
        try:
            with urllib.request.urlopen(url, timeout=SOON) as response:
                return json.load(response)["data"]
        except urllib.error.HTTPError as refusal:
            with refusal:
                assert refusal.status == 503, (parameters, refusal.read())
        except OSError:
            pass
        return {}

    def query(self, expression):
        """Returns the labels and the value of each series."""
        return [(series["metric"], float(series["value"][1])) for series in self.ask("query", query=expression).get("result", [])]

    def wait_until_ready(self):
        """Waits until each target has been scraped, and each rule has been evaluated after that."""
        wait_for(lambda: len(self.query("up == 1")) == self.targets, lambda: self.ask("targets"))
        for _ in range(2):
            before = self.group()["lastEvaluation"]
            wait_for(lambda before=before: self.group()["lastEvaluation"] != before)

    def group(self):
        (group,) = self.ask("rules")["groups"]
        for rule in group["rules"]:
            assert rule["health"] != "err", rule
        return group

    def alerts(self, states=("firing",)):
        """Returns the labels of the alerts in these states, by their names without the common prefix."""
        found = {}
        for rule in self.group()["rules"]:
            for alert in rule["alerts"]:
                if alert["state"] in states:
                    found.setdefault(rule["name"].removeprefix("Magnetar"), []).append(alert["labels"])
        return found
