"""The metrics have the expiry of each certificate that a process uses."""

import json
import re
import shlex
import unittest

import certificates
from certificates import self_signed
from stage import Stage, scrape, wait_for

DAY = 86_400
TLS_PORTS = "--broker-tls-port 0 --https-port 0"


def days(text, name="expiry"):
    """Returns the metric in whole days, by file and kind."""
    samples = re.findall(rf'^magnetar_certificate_{name}_seconds{{file=(".*"),kind="(\w+)"}} (\S+)$', text, re.MULTILINE)
    found = {(json.loads(file), kind): round(float(seconds) / DAY) for file, kind, seconds in samples}
    assert len(found) == len(samples), samples
    return found


class Certificates(unittest.TestCase):
    def setUp(self):
        self.on = self.enterContext(Stage())

    def test_the_expiry_is_that_of_the_contents_in_use_even_without_a_handshake(self):
        on = self.on
        name = 'o"w\\n.pem'
        own = on.folder / name
        own.write_text(self_signed(30, days_old=60))
        (on.folder / "ca.pem").write_text(self_signed(5) + self_signed(400) + self_signed(50))
        on.broker(f"standalone --tls-cert {shlex.quote(name)} --tls-key {shlex.quote(name)} --tls-client-ca ca.pem {TLS_PORTS}")
        for path in ("/metrics", "/metrics/summary"):
            self.assertEqual(days(on.text(path)), {(name, "own"): 30, ("ca.pem", "authority"): 400})
        self.assertEqual(days(scrape(on.process), "lifetime")[name, "own"], 90)
        without_key = self_signed(700).split("-----BEGIN PRIVATE")[0]
        for case, contents, left in (
            ("renewed", self_signed(90), 90),
            ("unusable", without_key, 90),
            ("a chain", self_signed(80) + self_signed(20) + without_key, 20),
            ("expired", self_signed(-3, days_old=10), -3),
        ):
            own.write_text(contents)
            self.assertEqual(days(scrape(on.process))[name, "own"], left, case)

    def test_a_bookie_reports_its_certificate(self):
        on = self.on
        (on.folder / "own.pem").write_text(self_signed(30))
        bookie = on.bookie(on.etcd(), "b0", "--tls-cert own.pem --tls-key own.pem")
        self.assertEqual(days(scrape(bookie)), {("own.pem", "own"): 30})

    def test_the_certificates_for_another_cluster_and_a_mirrors_source_are_reported_and_follow_their_files(self):
        on = self.on
        on.broker(f"standalone {certificates.create(on)} --kafka-port 0 --kafka-tls-port 0")
        files = [on.folder / name for name in ("replication.pem", "mirror.pem")]
        for file in files:
            file.write_text(self_signed(30))
        nowhere = f"127.0.0.1:{on.closed_port()}"
        far = {
            "serviceUrlTls": f"https://{nowhere}",
            "brokerServiceUrlTls": f"pulsar+ssl://{nowhere}",
            "brokerClientTlsEnabled": True,
            "brokerClientTrustCertsFilePath": "ca.pem",
            "brokerClientCertificateFilePath": str(files[0]),
            "brokerClientKeyFilePath": str(files[0]),
        }
        on.admin(f"clusters create far --url http://{nowhere} --broker-url pulsar://{nowhere}")
        on.text("/admin/v2/clusters/far", far)
        on.admin("tenants create two --allowed-clusters standalone,far")
        on.admin("namespaces create two/sites")
        on.admin("namespaces set-clusters two/sites --clusters standalone,far")
        on.send("two/sites/t", ["x"])
        on.admin("namespaces create two/mirror")
        tls = f"--source-tls-ca {on.folder}/ca.pem --source-tls-cert {files[1]} --source-tls-key {files[1]}"
        on.run(f"migrate start --from kafka+ssl://{on.process.told['kafka-tls']} {tls} --namespace two/mirror")

        def days_left():
            found = days(scrape(on.process))
            return [found.get((str(file), "own")) for file in files]

        wait_for(lambda: days_left() == [30, 30], days_left)
        for file in files:
            file.write_text(self_signed(90))
        self.assertEqual(days_left(), [90, 90])
