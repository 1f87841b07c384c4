"""Clients that go on with a secret after it was changed, beside clients that have the new one, and clients that guess."""

import base64
import hashlib
import hmac
import struct
import sys
import unittest
from concurrent.futures import ThreadPoolExecutor

from stage import ROOT, Stage, password_of

sys.path += [str(ROOT / "tests/interop/rocketmq"), str(ROOT / "tests/interop/kafka")]
from site_of_rocketmq import Client, Refused
from wire import Peer, frame

ATTEMPTS = 40


class Logins(unittest.TestCase):
    """Each kind of login returns "accepted", "rejected" or "throttled"."""

    def setUp(self):
        self.on = on = self.enterContext(Stage()).with_users("--kafka-port 0 --rocketmq-port 0")
        on.bootstrap = on.process.told["kafka"]
        on.add_user("till", "--administrator")
        for secret in (password_of("till"), "the new secret"):
            (on.folder / "secret.txt").write_text(secret)
            on.admin("users update till --new-password-file secret.txt")
            on.admin("users set-access-key till door --secret-file secret.txt")

    def basic(self, secret):
        return {200: "accepted", 401: "rejected", 503: "throttled"}[self.on.call("till", "GET", "/admin/v2/clusters", password=secret)[0]]

    def signature(self, secret):
        with Client(self.on.process, secret, AccessKey="door") as client:
            try:
                client.request(106)
            except Refused as refused:
                return "throttled" if "too many" in refused.remark else "rejected"
        return "accepted"

    def scram(self, secret):
        peer, first = Peer(self.on), "n=till,r=nonce"
        peer.ask(frame(17, 1, b"\0\x0dSCRAM-SHA-256"))

        def send(text):
            return peer.ask(frame(36, 0, struct.pack(">i", len(text)) + text.encode()))

        response = send(f"n,,{first}")
        challenge = response[response.index(b"r=nonce"):].decode()
        fields = dict(field.split("=", 1) for field in challenge.split(","))
        key = hmac.digest(hashlib.pbkdf2_hmac("sha256", secret.encode(), base64.b64decode(fields["s"]), int(fields["i"])), b"Client Key", "sha256")
        last = f"c=biws,r={fields['r']}"
        mask = hmac.digest(hashlib.sha256(key).digest(), f"{first},{challenge},{last}".encode(), "sha256")
        response = send(f"{last},p={base64.b64encode(bytes(a ^ b for a, b in zip(key, mask, strict=True))).decode()}")
        if response is None:
            return "throttled"
        return "accepted" if response[4:6] == b"\0\0" else "rejected"

    def test_a_pool_with_the_former_secret_is_never_throttled_and_is_named_in_the_log(self):
        for log_in in (self.basic, self.scram, self.signature):
            with self.subTest(log_in.__name__), ThreadPoolExecutor(ATTEMPTS) as pool:
                self.assertEqual(set(pool.map(log_in, [password_of("till")] * ATTEMPTS)), {"rejected"})
                self.assertEqual(log_in("the new secret"), "accepted")
        self.assertRegex((self.on.folder / "log").read_text(), r'login has failed user="till"')

    def test_guesses_are_throttled_also_when_they_are_sent_again(self):
        guesses = [f"guess {number}" for number in range(ATTEMPTS)]
        for log_in in (self.signature, self.basic, self.basic):
            with self.subTest(log_in.__name__), ThreadPoolExecutor(ATTEMPTS) as pool:
                self.assertIn("throttled", set(pool.map(log_in, guesses)))
