"""Starts real processes with the rendered arguments, environment and files, and sends messages through them."""

import base64
import contextlib
import http.client
import json
import re
import socket
import ssl
import struct
import unittest

import confluent_kafka
import pika
import pulsar
from chart import (
    EXTERNAL,
    SECURED,
    SMALL_CLUSTER,
    TIMEOUT,
    VALUE_SETS,
    find,
    matches,
    of_kind,
    render,
)
from host import BINARY, full_run_only
from pods import DOMAIN, Pods
from waiting import wait_for


class Deployment(unittest.TestCase):
    """Starts the objects once for all tests of a subclass, with the Secrets that the shared values name."""

    @classmethod
    def start(cls, objects):
        pods = cls.pods = cls.enterClassContext(Pods(objects))
        pods.issue_requested_certificates()
        pods.issue_for_etcd("etcd-tls")
        pods.generate_credentials()
        has_own_certificate = of_kind(objects, "Certificate")
        cls.authority = (pods.folder if has_own_certificate else pods.secret("magnetar-admin-credentials")) / "ca.crt"
        keys = pods.secret("token-keys")
        pods.magnetar(f"token keys {keys} --algorithm ES256")
        pods.secret("prometheus-token").mkdir()
        for role, file in [("admin", pods.folder / "admin.jwt"), ("prometheus", pods.secret("prometheus-token/token"))]:
            file.write_text(pods.magnetar(f"token create {role} --key {keys}/private.key --algorithm ES256").strip())
        cls.token = (pods.folder / "admin.jwt").read_text()
        pods.start()

    def magnetar(self, line):
        is_tls = any(scheme in line for scheme in ("+ssl://", "+quic://", "https://"))
        return self.pods.magnetar(line + (f" --tls-ca {self.authority} --token-file admin.jwt" if is_tls else ""))

    def assert_delivers(self, topic, url, admin_url):
        self.magnetar(f"admin topics create-subscription {topic} -s readers --admin-url {admin_url}")
        self.magnetar(f"client produce {topic} -m hello --service-url {url}")
        self.assertIn("hello", self.magnetar(f"client consume {topic} -s readers -n 1 --service-url {url}"))

    def assert_needs_a_token(self, url):
        line = f"client produce refused -m hello --tls-ca {self.authority} --service-url {url}"
        self.assertIn("authentication is required", self.pods.attempt(BINARY, *line.split()).stderr)

    def assert_kafka_delivers(self, brokers, is_secured):
        config = {"bootstrap.servers": brokers[0]}
        if is_secured:
            config |= {
                "security.protocol": "SASL_SSL",
                "ssl.ca.location": str(self.authority),
                "sasl.mechanism": "PLAIN",
                "sasl.username": "public/default",
                "sasl.password": f"token:{self.token}",
            }
        producer = confluent_kafka.Producer(config)

        def advertised():
            return {f"{each.host}:{each.port}" for each in producer.list_topics(timeout=TIMEOUT).brokers.values()}

        wait_for(lambda: advertised() == set(brokers), lambda: str(advertised()))
        producer.produce("records", b"hello")
        self.assertEqual(producer.flush(TIMEOUT), 0)
        with contextlib.closing(confluent_kafka.Consumer(config | {"group.id": "readers"})) as consumer:
            consumer.assign([confluent_kafka.TopicPartition("records", 0, 0)])
            self.assertEqual(consumer.poll(TIMEOUT).value(), b"hello")

    def curl(self, url, *flags):
        return self.pods.run("curl", "-sS", "--location-trusted", *flags, url)

    def brokers(self, admin_url):
        """Returns both brokers of a cluster. A broker can be ready shortly before the other one lists it."""

        def both():
            brokers = self.magnetar(f"admin brokers list standalone --admin-url {admin_url}").split()
            return len(brokers) == 2 and brokers

        return wait_for(both, lambda: "a broker is not listed")

    def move(self, topic, index, admin_url):
        """Makes one broker the owner of a topic."""
        (broker,) = (each for each in self.brokers(admin_url) if each.startswith(f"magnetar-broker-{index}."))
        bundle = self.magnetar(f"admin topics bundle-range {topic} --admin-url {admin_url}").strip()
        url = f"{admin_url}/admin/v2/namespaces/public/default/{bundle}/unload?destinationBroker={broker}"

        def is_moved():
            if broker in self.magnetar(f"admin topics lookup {topic} --admin-url {admin_url}"):
                return True
            self.curl(url, "-X", "PUT", "--cacert", str(self.authority), "--oauth2-bearer", self.token)
            return False

        wait_for(is_moved, lambda: f"{broker} does not own {topic}")

    def assert_external_listener_delivers(self, urls, admin_url, **options):
        """Connects to each of two brokers, and checks that the client follows a topic to the other one's Service."""
        for owner, other in [(0, 1), (1, 0)]:
            self.move("outside", owner, admin_url)
            service = self.pods.forwarders[urls[owner].partition("://")[2]]
            before = service.connections
            logger = pulsar.ConsoleLogger(pulsar.LoggerLevel.Error)
            client = pulsar.Client(urls[other], listener_name="external", logger=logger, **options)
            with contextlib.closing(client):
                consumer = client.subscribe("outside", f"readers-{owner}")
                client.create_producer("outside").send(b"hello")
                self.assertEqual(consumer.receive(TIMEOUT * 1000).data(), b"hello")
            self.assertGreater(service.connections, before)

    def assert_ingress_is_not_redirected(self):
        (rule,) = find(self.pods.objects, "Ingress", "magnetar")["spec"]["rules"]
        backend = rule["http"]["paths"][0]["backend"]["service"]
        ports = find(self.pods.objects, "Service", backend["name"])["spec"]["ports"]
        (port,) = (each["port"] for each in ports if each["name"] == backend["port"]["name"])
        self.magnetar(f"admin topics create-subscription behind -s readers --admin-url {self.ADMIN_URL}")
        # Both ways lead to broker 0.
        self.move("behind", 1, self.ADMIN_URL)
        flags = ["--cacert", str(self.authority), "--oauth2-bearer", self.token, "--max-redirs", "0"]
        path = "/admin/v2/persistent/public/default/behind/stats"
        url = f"https://{backend['name']}.{DOMAIN}:{port}{path}"
        self.assertIn("readers", self.curl(url, *flags, f"-HHost:{rule['host']}"))
        self.assertIn("readers", self.curl(f"https://broker-0.example.com:8443{path}", *flags))

    def assert_helm_test_shows_the_upgrade(self):
        done = self.pods.run_job(find(self.pods.objects, "Pod", "magnetar-test-upgrade"))
        self.assertEqual(done.returncode, 0, done.stdout)
        self.assertIn("The upgrade is finalised", done.stdout)

    def scrape(self, pod, endpoint):
        """Reads a pod's metrics as Prometheus would with this endpoint of a ServiceMonitor."""
        self.assertEqual(endpoint["scheme"], "https")
        tls = endpoint["tlsConfig"]

        def file(selector):
            return self.pods.secret(selector["name"]) / selector["key"]

        context = ssl.create_default_context(cafile=file(tls["ca"]["secret"]))
        headers = {}
        if "cert" in tls:
            context.load_cert_chain(file(tls["cert"]["secret"]), file(tls["keySecret"]))
        else:
            headers["authorization"] = f"Bearer {file(endpoint['authorization']['credentials']).read_text()}"
        address = (pod.address, pod.port(endpoint["port"]))
        with contextlib.closing(http.client.HTTPConnection(*address)) as connection:
            connection.sock = context.wrap_socket(socket.create_connection(address, TIMEOUT), server_hostname=tls["serverName"])
            connection.request("GET", endpoint["path"], headers=headers)
            return connection.getresponse().read().decode()

    def assert_scrapes_once(self, names):
        scraped = []
        for monitor in of_kind(self.pods.objects, "ServiceMonitor"):
            (endpoint,) = monitor["spec"]["endpoints"]
            for service in of_kind(self.pods.objects, "Service"):
                if matches(monitor["spec"]["selector"]["matchLabels"], service["metadata"]["labels"]):
                    self.assertIn(endpoint["port"], [port["name"] for port in service["spec"]["ports"]])
                    for pod in self.pods.selected(service["spec"]["selector"]):
                        self.assertIn("# TYPE", self.scrape(pod, endpoint))
                        scraped.append(pod.name)
        self.assertCountEqual(scraped, names)


class Standalone(Deployment):
    def test_helm_test_and_kubectl_exec_use_the_generated_credentials(self):
        self.start(render(VALUE_SETS["standalone"]))
        self.assert_helm_test_shows_the_upgrade()
        self.assertIn("public", self.pods.execute(self.pods.pods["magnetar-standalone-0"], "admin tenants list").stdout)


class InsecureStandalone(Deployment):
    def test_clients_need_no_credentials_under_any_name_of_the_service(self):
        self.start(render({"mode": "standalone", "insecure": True}))
        self.assert_delivers("orders", "pulsar://magnetar:6650", "http://magnetar:8080")
        self.magnetar(f"admin tenants list --admin-url http://magnetar.{DOMAIN}:8080")
        self.assert_helm_test_shows_the_upgrade()


class GeneratedCluster(Deployment):
    ADMIN_URL = "https://magnetar:8443"

    @classmethod
    def setUpClass(cls):
        cls.start(render(VALUE_SETS["generated"] | SMALL_CLUSTER))

    def test_tokens_work_beside_the_generated_credentials(self):
        self.assert_delivers("orders", "pulsar+ssl://magnetar:6651", self.ADMIN_URL)

    def test_clients_outside_verify_the_external_hosts(self):
        self.assert_external_listener_delivers(
            [f"pulsar+ssl://broker-{index}.example.com:6651" for index in range(2)],
            self.ADMIN_URL,
            authentication=pulsar.AuthenticationToken(self.token),
            tls_trust_certs_file_path=str(self.authority),
            tls_validate_hostname=True,
        )
        self.assert_kafka_delivers([f"broker-{index}.example.com:9093" for index in range(2)], is_secured=True)

    def test_the_ingress_leads_to_the_https_port(self):
        self.assert_ingress_is_not_redirected()

    def test_a_listed_client_logs_in_with_its_secret(self):
        self.magnetar(f"admin namespaces grant-permission public/default --role billing --actions produce --admin-url {self.ADMIN_URL}")
        self.pods.magnetar(f"client produce bills -m hello --credentials {self.pods.secret('magnetar-billing-credentials')}")

    def test_the_service_monitors_read_the_metrics_with_a_generated_certificate(self):
        self.assert_scrapes_once([name for name in self.pods.pods if "etcd" not in name])

    def test_helm_test_shows_the_upgrade(self):
        self.assert_helm_test_shows_the_upgrade()

    def test_the_tools_need_no_flags_in_a_pod(self):
        for name, line in [("magnetar-broker-0", "admin upgrade status"), ("magnetar-bookie-0", "bookie rebalance")]:
            done = self.pods.execute(self.pods.pods[name], line)
            self.assertEqual(done.returncode, 0, done.stdout)

    def test_the_servers_present_renewed_certificates_without_a_restart(self):
        def presented():
            return [ssl.get_server_certificate(address) for address in [("magnetar", 8443), ("magnetar-bookie", 8000)]]

        before = presented()
        self.pods.run_credentials(find(self.pods.objects, "CronJob", "magnetar-renew"))
        wait_for(lambda: not set(presented()) & set(before), lambda: "a server still has its old certificate")
        self.assert_delivers("renewed", "pulsar+ssl://magnetar:6651", self.ADMIN_URL)


class SecuredStandalone(Deployment):
    @classmethod
    def setUpClass(cls):
        cls.start(render(VALUE_SETS["secured-standalone"]))

    def test_clients_outside_use_pulsar_https_and_kafka(self):
        self.assert_delivers("orders", "pulsar+ssl://broker-0.example.com:6651", "https://broker-0.example.com:8443")
        self.assert_kafka_delivers(["broker-0.example.com:9093"], is_secured=True)

    def test_a_client_without_a_token_is_refused(self):
        self.assert_needs_a_token("pulsar+ssl://broker-0.example.com:6651")

    def test_the_service_monitor_reads_the_metrics(self):
        self.assert_scrapes_once(["magnetar-standalone-0"])

    def test_helm_test_shows_the_upgrade(self):
        self.assert_helm_test_shows_the_upgrade()


class SecuredCluster(Deployment):
    ADMIN_URL = f"https://magnetar.{DOMAIN}:8443"

    @classmethod
    def setUpClass(cls):
        cls.start(render(VALUE_SETS["secured"]))

    def test_a_message_is_delivered_over_tls(self):
        self.assert_delivers("orders", f"pulsar+ssl://magnetar.{DOMAIN}:6651", self.ADMIN_URL)

    def test_a_message_is_delivered_over_quic(self):
        self.assert_delivers("quick", f"pulsar+quic://magnetar-broker-1.magnetar-broker.{DOMAIN}:6651", self.ADMIN_URL)

    def test_a_client_without_a_token_is_refused(self):
        self.assert_needs_a_token(f"pulsar+ssl://magnetar.{DOMAIN}:6651")

    def test_a_client_without_tls_is_refused(self):
        url = f"pulsar://magnetar-broker-0.magnetar-broker.{DOMAIN}:6650"
        done = self.pods.attempt(BINARY, *f"client produce a -m a --token-file admin.jwt --service-url {url}".split())
        self.assertIn("TLS", done.stderr)

    def test_pulsar_clients_outside_reach_each_broker_through_its_load_balancer(self):
        self.assert_external_listener_delivers(
            [f"pulsar+ssl://broker-{index}.example.com:6651" for index in range(2)],
            self.ADMIN_URL,
            authentication=pulsar.AuthenticationToken(self.token),
            tls_trust_certs_file_path=str(self.authority),
        )

    def test_kafka_clients_outside_reach_each_broker_through_its_load_balancer(self):
        self.assert_kafka_delivers([f"broker-{index}.example.com:9093" for index in range(2)], is_secured=True)

    def test_helm_test_shows_the_upgrade(self):
        self.assert_helm_test_shows_the_upgrade()

    def test_the_probes_need_no_credentials(self):
        for pod in self.pods.pods.values():
            self.assertTrue(self.pods.passes(pod, "startupProbe") and self.pods.passes(pod, "livenessProbe"), pod.name)

    def test_requests_from_outside_and_through_the_ingress_are_not_redirected(self):
        self.assert_ingress_is_not_redirected()

    def test_each_bookie_has_its_zone_as_its_rack(self):
        # The admin API does not show the rack that a bookie reports, so this reads the registrations in etcd.
        keys = {"key": b"/ledgers/available/", "range_end": b"/ledgers/available0"}
        query = json.dumps({name: base64.b64encode(key).decode() for name, key in keys.items()})
        tls = self.pods.secret("etcd-tls")
        flags = ["--cacert", f"{tls}/ca.crt", "--cert", f"{tls}/tls.crt", "--key", f"{tls}/tls.key", "--data", query]
        found = json.loads(self.curl(f"https://magnetar-etcd-0.magnetar-etcd.{DOMAIN}:2379/v3/kv/range", *flags))["kvs"]
        registrations = b"".join(base64.b64decode(each.get("value", "")) for each in found)
        self.assertEqual(re.findall(rb"/zone-\w", registrations), [b"/zone-a", b"/zone-b", b"/zone-c", b"/zone-a"])

    def test_the_service_monitors_read_the_metrics_of_each_broker_and_bookie(self):
        self.assert_scrapes_once([name for name in self.pods.pods if "etcd" not in name])


class NodePorts(Deployment):
    def test_clients_outside_reach_each_broker_through_its_node_ports(self):
        self.start(render(VALUE_SETS["node-ports"] | SMALL_CLUSTER))
        self.assert_external_listener_delivers(
            ["pulsar://nodes.example.com:30650", "pulsar://nodes.example.com:30652"], f"http://magnetar.{DOMAIN}:8080"
        )
        self.assert_kafka_delivers(["nodes.example.com:30651", "nodes.example.com:30653"], is_secured=False)
        topics = self.magnetar("admin topics list public/default --admin-url http://nodes.example.com:30751")
        self.assertIn("outside", topics)
        self.assert_amqp_delivers("nodes.example.com:30850", "nodes.example.com:30851")
        for address in ("nodes.example.com:30950", "nodes.example.com:30951"):
            self.assertIn(address, self.rocketmq_route(address, "outside"))

    def assert_amqp_delivers(self, sender, receiver):
        with pika.BlockingConnection(pika.URLParameters(f"amqp://{sender}")) as connection:
            channel = connection.channel()
            channel.queue_declare("jobs", durable=True)
            channel.confirm_delivery()
            channel.basic_publish("", "jobs", b"hello")
        with pika.BlockingConnection(pika.URLParameters(f"amqp://{receiver}")) as connection:
            self.assertEqual(next(connection.channel().consume("jobs", inactivity_timeout=TIMEOUT))[2], b"hello")

    def rocketmq_route(self, address, topic):
        """Returns the response to GET_ROUTEINFO_BY_TOPIC, which has the addresses that a client connects to next."""
        request = {"code": 105, "language": "JAVA", "version": 0, "opaque": 1, "flag": 0, "extFields": {"topic": topic}}
        header = json.dumps(request).encode()
        host, port = address.split(":")
        with socket.create_connection((host, int(port)), TIMEOUT) as connection, connection.makefile("rb") as response:
            connection.sendall(struct.pack(">II", 4 + len(header), len(header)) + header)
            return response.read(int.from_bytes(response.read(4), "big")).decode(errors="replace")


class AdvertisedToAll(Deployment):
    def test_clients_outside_need_no_listener_name_and_can_use_https(self):
        self.start(render(SECURED | SMALL_CLUSTER | {"external": EXTERNAL | {"advertiseToAll": True}}))
        admin_url = "https://broker-1.example.com:8443"
        hosts = [f"broker-{index}.example.com" for index in range(2)]
        self.assertCountEqual([each.split(":")[0] for each in self.brokers(admin_url)], hosts)
        self.assert_delivers("orders", f"pulsar+ssl://{hosts[0]}:6651", admin_url)
        # One of the two lookups reaches the broker that does not own the topic.
        self.magnetar(f"client produce orders -m again --service-url pulsar+ssl://{hosts[1]}:6651")


class OptionalTls(Deployment):
    def test_clients_choose_between_plaintext_and_tls(self):
        self.start(render(SMALL_CLUSTER | {"insecure": True, "tls": SECURED["tls"] | {"required": False}}))
        self.assert_delivers("plain", f"pulsar://magnetar.{DOMAIN}:6650", f"http://magnetar.{DOMAIN}:8080")
        self.assert_delivers("private", f"pulsar+ssl://magnetar.{DOMAIN}:6651", f"https://magnetar.{DOMAIN}:8443")


class FullEtcd(unittest.TestCase):
    def test_a_member_whose_database_is_full_stays_ready(self):
        # The rollout would stop a member that is not ready without waiting for the others.
        pods = self.enterContext(Pods(render(SMALL_CLUSTER | {"etcd": {"replicas": 1, "settings": {"quota-backend-bytes": 1}}})))
        pods.generate_credentials()
        etcd = pods.pods["magnetar-etcd-0"]
        # The bookie's first write raises the alarm.
        for pod in (etcd, pods.pods["magnetar-bookie-0"]):
            pod.process = pods.launch(pod, pod.spec["containers"][0])
        wait_for(lambda: "database is full" in pods.log("magnetar-bookie-0"), lambda: pods.log("magnetar-bookie-0"))
        wait_for(lambda: "NOSPACE" in pods.log(etcd.name), lambda: pods.log(etcd.name))
        self.assertTrue(pods.is_ready(etcd))


class WithoutEtcd(unittest.TestCase):
    def setUp(self):
        values = SMALL_CLUSTER | {"etcd": {"replicas": 1, "tlsSecretName": "etcd-tls"}}
        self.pods = self.enterContext(Pods(render(values)))
        self.pods.issue_for_etcd("etcd-tls")
        self.pods.generate_credentials()
        self.etcd = self.pods.pods["magnetar-etcd-0"]
        self.servers = [self.pods.pods[name] for name in ("magnetar-bookie-0", "magnetar-broker-0")]

    def launch(self, pod, *flags):
        pod.process = self.pods.launch(pod, pod.spec["containers"][0], flags)

    def until_logged(self, pod, words):
        def is_logged():
            self.assertIsNone(pod.process.poll(), self.pods.log(pod.name))
            return words in self.pods.log(pod.name)

        wait_for(is_logged, lambda: self.pods.log(pod.name))

    def until_ready(self, pod):
        wait_for(lambda: self.pods.is_ready(pod), lambda: self.pods.log(pod.name))

    @full_run_only
    def test_servers_wait_for_etcd_and_stop_on_sigterm_meanwhile(self):
        stopped = self.pods.pods["magnetar-broker-1"]
        for pod in [*self.servers, stopped]:
            self.launch(pod)
        for pod in [*self.servers, stopped]:
            self.until_logged(pod, "still waiting for the metadata store")
            self.assertIn(self.etcd.name, self.pods.log(pod.name))
        stopped.process.terminate()
        self.assertEqual(stopped.process.wait(TIMEOUT), 0)
        self.launch(self.etcd)
        for pod in self.servers:
            self.until_ready(pod)

    @full_run_only
    def test_servers_do_not_wait_with_settings_that_etcd_rejects(self):
        self.launch(self.etcd)
        self.until_ready(self.etcd)
        # This etcd has a certificate of its own, whose authority is not the generated one.
        other = "/etc/magnetar/credentials"
        bookie, broker = self.servers
        self.launch(bookie, f"--metadata-ca={other}/ca.crt")
        self.launch(broker, f"--metadata-cert={other}/tls.crt", f"--metadata-key={other}/tls.key")
        for pod in self.servers:
            self.assertEqual(pod.process.wait(TIMEOUT), 1, self.pods.log(pod.name))

    def test_a_server_says_what_it_waits_for(self):
        for pod in self.servers:
            self.launch(pod)
            self.until_logged(pod, "waiting for the metadata store")

    def test_a_server_does_not_wait_with_an_invalid_address(self):
        self.launch(self.servers[0], "--metadata=zk:127.0.0.1")
        self.assertEqual(self.servers[0].process.wait(TIMEOUT), 1)

    @full_run_only
    def test_servers_stay_alive_while_etcd_is_down(self):
        self.pods.start()
        self.etcd.process.kill()
        broker = self.servers[1]
        # The broker notices the outage when its lease ends.
        self.until_logged(broker, "lease")
        for pod in self.servers:
            self.assertTrue(self.pods.passes(pod, "livenessProbe"), pod.name)
