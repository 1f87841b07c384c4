"""Logins with keys from an OpenID Connect provider and from files that OpenSSL wrote."""

import base64
import http.server
import json
import threading
import unittest

from site_of_kafka import Site

TENANTS = "/admin/v2/tenants"


class Provider(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        page = self.server.pages.get(self.path)
        self.send_response(404 if page is None else 200)
        self.end_headers()
        self.wfile.write(json.dumps(page).encode())

    def log_message(self, *_):
        pass


class Identity(unittest.TestCase):
    def setUp(self):
        self.on = self.enterContext(Site())

    def new_key(self, name):
        """Makes a pair of keys in the folder `name`, and returns the public one as a JWK."""
        self.on.run(f"token keys {name}")
        point = (self.on.folder / name / "public.key").read_bytes()[-64:]
        x, y = (base64.urlsafe_b64encode(half).decode().rstrip("=") for half in (point[:32], point[32:]))
        return {"kty": "EC", "crv": "P-256", "x": x, "y": y}

    def status(self, key, flags=""):
        token = self.on.run(f"token create root --key {key}/private.key {flags}").strip()
        return self.on.open(TENANTS, token=token).status

    def provider(self):
        """Returns the issuer's URL and the pages that it serves."""
        server = self.enterContext(http.server.ThreadingHTTPServer(("127.0.0.1", 0), Provider))
        threading.Thread(target=server.serve_forever, daemon=True).start()
        self.addCleanup(server.shutdown)
        issuer = f"http://127.0.0.1:{server.server_port}"
        server.pages = {"/.well-known/openid-configuration": {"issuer": issuer, "jwks_uri": f"{issuer}/keys"}}
        return issuer, server.pages

    def test_an_issuer_url_is_enough_to_find_the_keys(self):
        issuer, pages = self.provider()
        pages["/keys"] = {"keys": [self.new_key("key")]}
        self.on.broker(f"standalone --auth-token-issuer {issuer} --auth-token-audience us --superusers root")
        self.assertEqual(self.status("key", f"--audience us --issuer {issuer}"), 200)
        self.assertEqual(self.status("key", "--audience us --issuer another"), 401)

    def test_a_new_key_works_at_once_and_an_outage_is_retriable(self):
        issuer, pages = self.provider()
        old, new, _ = (self.new_key(name) for name in ("old", "new", "unknown"))
        pages["/keys"] = {"keys": [old]}
        self.on.broker(f"standalone --auth-token-jwks {issuer}/keys --auth-token-audience us --superusers root")
        self.assertEqual(self.status("old", "--audience us"), 200)
        pages["/keys"] = {"keys": [new]}
        self.assertEqual(self.status("new", "--audience us"), 200)
        pages.clear()
        self.assertEqual(self.status("unknown", "--audience us"), 503)
        self.assertEqual(self.status("new", "--audience us"), 200)

    def test_every_key_of_a_pem_file_counts(self):
        pem = ""
        for name in ("first", "second"):
            self.new_key(name)
            pem += self.on.run(f"pkey -pubin -inform der -in {name}/public.key", program="openssl")
        (self.on.folder / "keys.pem").write_text(pem)
        self.on.broker("standalone --auth-token-public-key keys.pem --superusers root")
        self.assertEqual([self.status("first"), self.status("second")], [200, 200])

    def test_a_self_signed_authority_as_the_servers_certificate_is_explained(self):
        self.on.run(
            "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout tls.key -out tls.pem -subj /CN=localhost "
            "-addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:TRUE",
            program="openssl",
        )
        self.on.broker("standalone --tls-cert tls.pem --tls-key tls.key --broker-tls-port 0 --https-port 0")
        done = self.on.attempt(f"admin tenants list --tls-ca tls.pem --admin-url {self.on.process.told['https']}")
        self.assertIn("CA:FALSE", done.stderr)
