"""Client certificates: rules for their subjects, mapping rules, and their revocation."""

import json
import os
import ssl
import subprocess
import unittest
import urllib.error
import urllib.request

import certificates
import channels
import confluent_kafka as rdkafka
import pika
from stage import SOON, Stage, full_run_only, wait_for

NEW = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2"
AUTHORITY = "[ca]\ndefault_ca = own\n[own]\ndatabase = index.txt\ndefault_md = sha256\ndefault_crl_days = 30\n"
AUTHORITY += "crl_extensions = list\n[list]\nauthorityKeyIdentifier = keyid:always\n"


class Site(Stage):
    def __init__(self):
        super().__init__()
        self.flags = certificates.create(self) + " --tls-client-ca trusted.pem --auth-tls"
        self.trust("ca.pem")

    def issue(self, name, subject, authority="ca"):
        leaf = "-addext basicConstraints=critical,CA:FALSE"
        self.run(f"{NEW} -keyout {name}.key -out {name}.pem -subj '{subject}' -CA {authority}.pem -CAkey {authority}.key {leaf}", program="openssl")

    def trust(self, *files):
        (self.folder / "new.pem").write_text("".join((self.folder / name).read_text() for name in files))
        (self.folder / "new.pem").replace(self.folder / "trusted.pem")

    def revoke(self, name, signer="ca"):
        """Writes the revocation list NAME.crl with `openssl ca`."""
        if not (self.folder / "ca.cnf").exists():
            for file, text in (("ca.cnf", AUTHORITY), ("index.txt", "")):
                (self.folder / file).write_text(text)
        for step in (f"-revoke {name}.pem", f"-gencrl -out {name}.crl"):
            self.run(f"ca -config ca.cnf -cert {signer}.pem -keyfile {signer}.key {step}", program="openssl")

    def context(self, name):
        context = ssl.create_default_context(cafile=self.folder / "ca.pem")
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        context.load_cert_chain(self.folder / f"{name}.pem", self.folder / f"{name}.key")
        return context

    def status(self, name, path, body=None):
        request = urllib.request.Request(self.process.told["https"] + path, body and json.dumps(body).encode(), {"content-type": "application/json"})
        try:
            return urllib.request.urlopen(request, timeout=SOON, context=self.context(name)).status
        except urllib.error.HTTPError as refused:
            return refused.status

    def amqp(self, name):
        port = int(self.process.told["amqp-tls"].rsplit(":", 1)[1])
        login = pika.credentials.ExternalCredentials()
        return pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", port, credentials=login, ssl_options=pika.SSLOptions(self.context(name))))

    def produce(self, name, topic):
        """Returns the name of the error, or None."""
        files = {"ssl.ca.location": "ca.pem", "ssl.certificate.location": f"{name}.pem", "ssl.key.location": f"{name}.key"}
        settings = {setting: str(self.folder / file) for setting, file in files.items()}
        producer, errors = rdkafka.Producer(settings | {"bootstrap.servers": self.process.told["kafka-tls"], "security.protocol": "SSL"}), []
        producer.produce(topic, b"x", on_delivery=lambda error, _: errors.append(error and error.name()))
        producer.flush(SOON)
        return errors[0]


class Certificates(unittest.TestCase):
    def setUp(self):
        self.on = on = self.enterContext(Site())
        on.issue("root", "/CN=root")
        on.variables |= {"MAGNETAR_TLS_CA": "ca.pem", "MAGNETAR_TLS_CERT": "root.pem", "MAGNETAR_TLS_KEY": "root.key"}

    def start(self, flags):
        self.on.broker(f"standalone {self.on.flags} {flags}")
        self.on.variables["MAGNETAR_ADMIN_URL"] = self.on.process.told["https"]

    def test_a_rule_names_the_common_name_or_the_whole_subject(self):
        on = self.on
        self.start("--superusers root --kafka-tls-port 0")
        on.issue("staff", "/O=Lee, Inc./OU=staff/CN=ann")
        on.issue("student", "/OU=students/CN=ann")
        on.admin("topics create payroll")
        rule = "rules add public/default --operation write --resource topic --name payroll --role"
        on.admin(rf"{rule} 'CN=ann,OU=staff,O=Lee\, Inc.'")
        self.assertEqual([on.produce(name, "payroll") for name in ("staff", "student")], [None, "TOPIC_AUTHORIZATION_FAILED"])
        on.admin(f"{rule} ann")
        self.assertIsNone(on.produce("student", "payroll"))
        on.admin(f"{rule} 'CN=ann, OU=students' --deny")
        self.assertEqual([on.produce(name, "payroll") for name in ("staff", "student")], [None, "TOPIC_AUTHORIZATION_FAILED"])
        check = "access check public/default --operation write --resource topic --name payroll --role"
        self.assertEqual([on.admin(f"{check} CN=ann,OU={unit}")["allowed"] for unit in ("students", "guests")], [False, True])

    def test_a_rule_that_would_match_nothing_is_refused(self):
        self.start("--superusers root")
        for rule, reason in (
            ("--role User:ann --operation read --resource topic", "no User: before it"),
            ("--role /O=Acme/CN=ann --operation read --resource topic", "subject in this notation"),
            ("--role ann --operation read --resource topic --host 0.0.0.0", "no client has this address"),
            ("--role ann --operation read --resource namespace", "would never apply"),
        ):
            self.assertIn(reason, self.on.attempt(f"admin rules add public/default {rule} --name '*' --deny").stderr)

    def test_mapping_rules_replace_the_common_name(self):
        on = self.on
        on.issue("operator", "/OU=Ops/CN=Ann")
        on.issue("namesake", "/OU=Guests/CN=ann@ops")
        self.start("--superusers ann@ops --auth-tls-principal-rules RULE:^CN=(\\\\w+),OU=(\\\\w+)$/$1@$2/L,RULE:(.*),OU=Guests/guest/")
        self.assertEqual([on.status(name, "/admin/v2/tenants") for name in ("operator", "namesake", "root")], [200, 403, 401])

    def test_a_subject_is_not_split_into_several_superusers(self):
        refused = self.on.attempt(f"standalone {self.on.flags} --superusers CN=ops,O=Acme --auth-tls-principal-rules DEFAULT")
        self.assertIn("would not be one subject", refused.stderr)

    def test_a_revocation_or_a_removed_authority_ends_only_its_connections(self):
        on = self.on
        on.run(f"{NEW} -keyout partner.key -out partner.pem -subj /CN=partner", program="openssl")
        on.trust("ca.pem", "partner.pem")
        self.start("--superusers root --amqp-tls-port 0")
        names = {"first": "ca", "second": "ca", "guest": "partner"}
        for name, authority in names.items():
            on.issue(name, "/CN=root", authority)
        connections = {name: on.amqp(name) for name in (*names, "root")}
        on.revoke("first")
        on.revoke("second")
        for name, files in (("first", "partner.pem first.crl"), ("second", "partner.pem first.crl second.crl"), ("guest", "second.crl")):
            on.trust("ca.pem", *files.split())
            ended = connections.pop(name)
            wait_for(lambda ended=ended: channels.is_closed(ended))
            self.assertEqual([other for other, connection in connections.items() if channels.is_closed(connection)], [])
            self.assertRaises(OSError, on.status, name, "/admin/v2/tenants")

    def test_a_list_counts_with_a_renewed_key_and_another_encoding_of_the_name(self):
        on = self.on
        (on.folder / "printable.cnf").write_text("[req]\ndistinguished_name = name\nstring_mask = nombstr\n[name]\n")
        on.run(f"{NEW} -config printable.cnf -addext subjectKeyIdentifier=hash -keyout renewed.key -out renewed.pem -subj /CN=ca", program="openssl")
        on.issue("lost", "/CN=root")
        on.revoke("lost", "renewed")
        on.trust("ca.pem", "lost.crl")
        self.start("--superusers root")
        self.assertEqual(on.status("root", "/admin/v2/tenants"), 200)
        self.assertRaises(OSError, on.status, "lost", "/admin/v2/tenants")

    def test_a_list_of_an_unknown_authority_stops_a_start_but_not_the_other_lists_of_a_running_server(self):
        on = self.on
        self.start("--superusers root")
        on.run(f"{NEW} -keyout partner.key -out partner.pem -subj /CN=partner", program="openssl")
        on.issue("guest", "/CN=guest", "partner")
        on.revoke("guest", "partner")
        on.issue("lost", "/CN=root")
        on.revoke("lost")
        on.trust("ca.pem", "guest.crl", "lost.crl")
        self.assertRaises(OSError, on.status, "lost", "/admin/v2/tenants")
        self.assertEqual(on.status("root", "/admin/v2/tenants"), 200)
        reason = 'trusted.pem: the revocation list of "CN=partner" matches no authority'
        wait_for(lambda: reason in (on.folder / "log").read_text())
        self.assertIn(reason, on.attempt(f"standalone --data-dir other --broker-port 0 --http-port 0 --superusers root {on.flags}").stderr)
        self.assertIn(reason, on.attempt("admin tenants list", MAGNETAR_TLS_CA="trusted.pem").stderr)

    def test_the_command_line_refuses_a_revoked_server(self):
        on = self.on
        self.start("--superusers root")
        on.revoke("server")
        (on.folder / "revoked.pem").write_text((on.folder / "ca.pem").read_text() + (on.folder / "server.crl").read_text())
        on.run("admin tenants list")
        self.assertIn("Revoked", on.attempt("admin tenants list", MAGNETAR_TLS_CA="revoked.pem").stderr)

    @full_run_only
    @unittest.skipUnless(os.environ.get("MAGNETAR_ETCD"), "MAGNETAR_ETCD is not set")
    def test_a_revoked_member_of_etcd_is_refused(self):
        on = self.on
        clients, peers = f"https://127.0.0.1:{on.closed_port()}", f"http://127.0.0.1:{on.closed_port()}"
        urls = f"--listen-client-urls {clients} --advertise-client-urls {clients} --listen-peer-urls {peers}"
        on.spawn(f"{urls} --cert-file server.pem --key-file server.key", os.environ["MAGNETAR_ETCD"], subprocess.DEVNULL)
        doctor = f"doctor --metadata etcd:{clients} --metadata-ca trusted.pem --admin-url http://127.0.0.1:{on.closed_port()}"
        wait_for(lambda: "runs version" in on.attempt(doctor).stdout)
        on.revoke("server")
        on.trust("ca.pem", "server.crl")
        findings = on.attempt(doctor).stdout
        self.assertRegex(findings, r"FAIL +etcd .*Revoked")
        self.assertRegex(findings, r"the version of member \S+ is unknown: .*Revoked")
