"""An open cluster on three hosts is secured with `magnetar credentials`, and then grows, renews and revokes."""

import os
import socket
import ssl
import time
import unittest
import urllib.error
import urllib.request

from network.hosts import Host
from network.secured import SharedHosts
from stage import BINARY, SOON, wait_for

MESSAGES = [f"salary-{number}" for number in range(50)]
ADMIN = "--credentials credentials/admin"


class SecuredCluster(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        on = cls.on = cls.enterClassContext(SharedHosts())
        cls.first = on.hosts[0]
        on.start_etcd(has_tls=False)
        # An earlier release is open without being asked.
        earlier = os.environ.get("MAGNETAR_BIN_6ced01a4")
        on.start_servers("" if earlier else "--insecure", earlier or BINARY)
        on.run(f"admin --admin-url http://{cls.first}:8080 topics create-subscription payroll -s billing")
        on.run(f"client --service-url pulsar://{cls.first}:6650 produce payroll -m " + " -m ".join(MESSAGES))

        on.run("credentials create credentials " + " ".join(host.address for host in on.hosts))
        for host in on.hosts:
            on.copy_credentials(host)
        open_etcd = on.metadata.replace("etcd://", "etcd:http://").replace(",", ",http://")
        cls.beside_open_etcd = [
            on.attempt(cls.first.line(BINARY, f"broker {etcd} --credentials {cls.first.name}"), program="ip")
            for etcd in (open_etcd, "--metadata etcd:http://127.0.0.1:2379")
        ]
        on.set_peer_schemes(["http", "https"])
        began = time.monotonic()
        on.stop_all()
        on.start_etcd(has_tls=True)
        on.start_servers("--credentials {}")
        on.run(f"client {ADMIN} produce payroll -m after")
        print(f"TOOK {time.monotonic() - began:.1f} s from the stop of the open cluster to a publish in the secured one")
        on.set_peer_schemes(["https"], on.tls(cls.first.name))

    def status(self, url, folder):
        """Returns the status of a response, or None if the connection is refused."""
        try:
            with urllib.request.urlopen(url, timeout=SOON, context=self.on.tls(folder)) as response:
                return response.status
        except urllib.error.HTTPError as refusal:
            with refusal:
                return refusal.status
        except OSError:
            return None

    def served_certificate(self, port):
        connection = socket.create_connection((self.first.address, port), SOON)
        with self.on.tls(self.first.name).wrap_socket(connection, server_hostname=self.first.address) as secure:
            return secure.getpeercert(binary_form=True)

    def test_the_messages_of_the_open_cluster_are_kept(self):
        received = self.on.run(f"client {ADMIN} consume payroll -s billing -n {len(MESSAGES) + 1}")
        self.assertEqual(received.split(), [*MESSAGES, "after"])
        self.on.run(f"bookie under-replicated {self.on.metadata} --credentials {self.first.name}")

    def test_a_server_with_credentials_refuses_an_open_etcd(self):
        for start in self.beside_open_etcd:
            self.assertEqual(start.returncode, 1)
            self.assertRegex(start.stderr, "serves clients without credentials.*--insecure")

    def test_the_first_administrator_logs_in_with_the_generated_password(self):
        login = f"{ADMIN} --user admin --password-file"
        self.assertIn("public", self.on.run(f"admin {login} credentials/admin/admin-password tenants list"))
        self.assertIn("401", self.on.attempt(f"admin {login} credentials/admin/host tenants list").stderr)
        in_plain_text = self.on.attempt(f"admin {login} credentials/admin/admin-password --admin-url http://{self.first}:8080 tenants list")
        self.assertIn("only with TLS", in_plain_text.stderr)

    def test_etcd_and_the_bookies_serve_only_servers(self):
        on = self.on
        on.run("credentials add-client credentials ann")
        read = {"key": "Lw=="}
        self.assertIsNotNone(on.ask_etcd("kv/range", read, on.tls(self.first.name)))
        for folder in (None, "credentials/ann", "credentials/admin"):
            self.assertIsNone(on.ask_etcd("kv/range", read, on.tls(folder)), folder)
        # This command first asks every bookie's main port.
        check = f"bookie rebalance --dry-run {on.metadata} --credentials {self.first.name}"
        on.run(check)
        refused = on.attempt(f"{check} --tls-cert credentials/ann/tls.crt --tls-key credentials/ann/tls.key")
        self.assertIn("none of them responds", refused.stdout + refused.stderr)
        statuses = [self.status(f"https://{self.first}:8000/metrics", folder) for folder in (None, "credentials/ann", "credentials/admin")]
        self.assertEqual(statuses, [401, 403, 200])

    def test_a_renewed_certificate_is_served_without_a_restart(self):
        on = self.on
        on.run(f"credentials renew credentials {self.first}")
        on.copy_credentials(self.first)
        renewed = ssl.PEM_cert_to_DER_cert((on.folder / self.first.name / "tls.crt").read_text())
        for port in (6651, 8443, 8000, 2379):
            self.assertEqual(self.served_certificate(port), renewed, port)
        on.run(f"client {ADMIN} produce other -m renewed")

    def test_a_server_is_added_with_one_command_and_refused_everywhere_once_it_is_revoked(self):
        on, added = self.on, Host(13)
        on.run(f"credentials add-server credentials {added}")
        on.copy_credentials(added)
        line = on.bookie_line(added, f"--credentials {added.name}")
        self.assertIn("add-server", on.attempt(added.line(BINARY, f"{line} --advertise elsewhere"), program="ip").stderr)
        bookie = on.serve(added.line(BINARY, line), program="ip")
        wait_for(lambda: added.address in on.run(f"admin {ADMIN} bookies list-bookies"))
        bookie.terminate()
        bookie.wait(SOON)
        on.run(f"bookie forget {added}:3181 {on.metadata} --credentials {self.first.name}")

        urls = [f"https://{self.first}:{path}" for path in ("8443/admin/v2/tenants", "8000/metrics", "2379/version")]
        self.assertEqual([self.status(url, added.name) for url in urls], [200, 200, 200])
        on.run(f"credentials renew credentials {added}")
        on.run(f"credentials revoke credentials {added}")
        for host in on.hosts:
            on.copy_credentials(host)
        self.assertEqual([self.status(url, added.name) for url in urls], [None, None, None])
        self.assertEqual([self.status(url, self.first.name) for url in urls], [200, 200, 200])
