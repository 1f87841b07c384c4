"""A server without authentication serves only its own machine, and one with `--credentials` needs nothing else."""

import http.client
import os
import socket
import ssl
import unittest

import pika
from stage import SOON, Stage

PORTS = "--broker-port 0 --http-port 0"
TLS_PORTS = f"{PORTS} --broker-tls-port 0 --https-port 0"
WEBSOCKET = {"Connection": "Upgrade", "Upgrade": "websocket", "Sec-WebSocket-Version": "13", "Sec-WebSocket-Key": "A" * 22 + "=="}


def status(url, path, host, **headers):
    connection = http.client.HTTPConnection(url.removeprefix("http://"), timeout=SOON)
    connection.request("GET", path, headers={"Host": host, "Origin": f"http://{host}", **headers})
    answer = connection.getresponse().status
    connection.close()
    return answer


class Closed(unittest.TestCase):
    def setUp(self):
        self.on = self.enterContext(Stage())

    def assert_refused(self, line, *parts, **variables):
        process = self.on.spawn(line, **variables)
        self.assertEqual(process.stdout.readline(), "", "the server has started")
        said = process.stderr.read()
        self.assertEqual((process.wait(SOON), said.count("\n")), (1, 1), said)
        for part in parts:
            self.assertIn(part, said)

    def test_beyond_loopback_every_role_needs_credentials_or_consent(self):
        etcd = f"--metadata etcd://127.0.0.1:{self.on.closed_port()}"
        with_data = self.on.serve(f"standalone {PORTS}")
        with_data.terminate()
        with_data.wait(SOON)
        for line in (f"standalone --bind 0.0.0.0 {PORTS}", f"broker {etcd}", f"bookie {etcd} --bind :: --journal-dir j --ledger-dir l"):
            self.assert_refused(line, "--credentials", "--insecure")

    def test_a_misspelt_security_variable_stops_the_start_and_another_one_does_not(self):
        for name in ("MAGNETAR_AUTH_ADMIN_PASSWORD", "MAGNETAR_STANDALONE_AUTH_ADMIN_PASWORD", "MAGNETAR_BROKER_CREDENTAILS",
                     "MAGNETAR_STANDALONE_TLS_REQUIRE", "magnetar_standalone_credentials", "MAGNETAR_AUTH_ENABLED",
                     "MAGNETAR_ADMIN_PASSWORD", "MAGNETAR_CREDENTIALS_DIR", "MAGNETAR_CONFIG"):
            with self.subTest(name):
                self.assert_refused(f"standalone {PORTS}", name, **{name: "a"})
        self.on.serve(f"standalone {PORTS}", MAGNETAR_STANDALONE_THREDS="2", MAGNETAR_AUTH_SERVICE_HOST="10.0.0.1", MAGNETAR_TLS_CA="a",
                      MAGNETAR_PASSWORD="a", MAGNETAR_KEY="a")
        self.on.serve(f"standalone --data-dir second {PORTS} --auth-admin-password admin.txt", MAGNETAR_AUTH_TOKEN="a")
        self.on.serve(f"standalone --data-dir third {PORTS} --insecure", MAGNETAR_AUTH_ENABLED="a")

    def test_a_page_whose_name_resolves_to_loopback_gets_no_answer(self):
        on = self.on
        etcd = on.etcd()
        names = "--allowed-hosts proxy.example"
        bookie = on.bookie(etcd, "one", names).told["http"]
        quorums = "--ensemble 1 --write-quorum 1 --ack-quorum 1"
        broker = on.broker(f"broker {etcd} {quorums} {names} --listeners outside=pulsar://outside.example:6650").http
        requests = [
            (broker, "/admin/v2/tenants", {}, 200),
            (broker, "/console/", {}, 200),
            (broker, "/metrics/", {}, 200),
            (broker, "/ws/v2/producer/persistent/public/default/t", WEBSOCKET, 101),
            (bookie, "/metrics", {}, 200),
        ]
        for url, path, headers, success in requests:
            hosts = ("page.example:8080", "localhost:8080", "10.0.0.7", "proxy.example")
            self.assertEqual([status(url, path, host, **headers) for host in hosts], [403, success, success, success], path)
        self.assertEqual(status(broker, "/admin/v2/tenants", "outside.example:8080"), 200)

    def test_a_standalone_creates_its_credentials_once_and_keeps_its_data(self):
        on = self.on
        line = f"standalone --data-dir data --credentials data/credentials {TLS_PORTS} --amqp-tls-port 0"
        first = on.serve(line)
        login = f"--credentials data/credentials --admin-url {first.told['https']}"
        on.run(f"admin {login} topics create orders")
        self.assertEqual(status(first.told["http"], "/admin/v2/tenants", "localhost"), 401)
        folder = on.folder / "data/credentials/admin"
        password = (folder / "admin-password").read_text().strip()
        first.terminate()
        first.wait(SOON)
        self.assertNotIn(password, first.stdout.read() + (on.folder / "log").read_text())

        second = on.serve(line)
        parameters = pika.URLParameters(f"amqps://admin:{password}@{second.told['amqp-tls']}")
        parameters.ssl_options = pika.SSLOptions(ssl.create_default_context(cafile=folder / "ca.crt"), "localhost")
        pika.BlockingConnection(parameters).close()
        self.assertIn("orders", on.run(f"admin --credentials {folder} --admin-url {second.told['https']} topics list public/default"))

    def test_no_port_without_tls_asks_for_a_password(self):
        server = self.on.serve(f"standalone --credentials credentials {TLS_PORTS} --amqp-port 0")
        paths = ("/status.html", "/admin/v2/brokers/ready", "/console/", "/admin/v2/sign-on")
        self.assertEqual([status(server.told["http"], path, "localhost") for path in paths], [200, 200, 401, 401])
        host, port = server.told["amqp"].rsplit(":", 1)
        with socket.create_connection((host, int(port)), SOON) as connection:
            connection.sendall(b"AMQP\x00\x00\x09\x01")
            reply = connection.makefile("rb").read()
        self.assertIn(b"requires TLS", reply)
        self.assertNotIn(b"PLAIN", reply)
        self.assertIn("amqp-tls", server.told)

    def test_the_first_password_does_not_return_once_its_user_is_deleted(self):
        on = self.on
        for command in ("users delete admin", "users list"):
            server = on.serve(f"standalone --credentials credentials {TLS_PORTS}")
            printed = on.run(f"admin --credentials credentials --admin-url {server.told['https']} {command}")
            server.terminate()
            server.wait(SOON)
        self.assertNotIn("admin", printed)

    def test_a_revoked_client_is_refused_and_the_wrong_folder_is_explained(self):
        on = self.on
        on.run("credentials create all localhost")
        on.run("credentials add-client all ann")
        self.assert_refused("standalone --credentials all", "name this server's folder")
        self.assert_refused("standalone --credentials all/ann", "a client's folder")
        server = on.serve(f"standalone --credentials all/localhost --superusers ann {TLS_PORTS}")
        on.run("credentials renew all ann")
        os.rename(on.folder / "all/ann", on.folder / "ann")
        tenants = f"admin --admin-url {server.told['https']} tenants list --credentials"
        on.run(f"{tenants} ann")
        on.run("credentials revoke all ann")
        self.assertEqual(on.attempt(f"{tenants} ann").returncode, 1)
        on.run(f"{tenants} all")
        self.assertRegex(on.run("credentials list all"), r"ann +client +revoked")
