"""The console's single sign-on in Chromium, against a real OpenID provider."""

import os
import pathlib
import socket
import subprocess
import sys
import unittest

from playwright.sync_api import expect, sync_playwright
from stage import SOON, Stage, full_run_only, wait_for

PROVIDER = pathlib.Path(__file__).with_name("openid_provider.py")

expect.set_options(timeout=SOON * 1000)


def is_open(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


class SignOn(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        stage = cls.enterClassContext(Stage())
        port, cls.http_port = stage.closed_port(), stage.closed_port()
        stage.run("genpkey -algorithm RSA -out provider.pem", program="openssl")
        stage.spawn(f"-B {PROVIDER} {port} http://127.0.0.1:{cls.http_port}/console/", sys.executable, subprocess.DEVNULL)
        cls.issuer, cls.unreachable = f"http://localhost:{port}/o", f"http://localhost:{stage.closed_port()}/o"
        cls.browser = cls.enterClassContext(sync_playwright()).chromium.launch(executable_path=os.environ["MAGNETAR_CHROMIUM"])
        wait_for(lambda: is_open(port))

    def start(self, client="console", flags="", issuer=None, audience=None):
        self.on = on = self.enterContext(Stage())
        (on.folder / "client.txt").write_text("a:b+c secret\n")
        tokens = f"--auth-token-issuer {issuer or self.issuer} --auth-token-audience {audience or client} --auth-token-groups-claim groups"
        console = f"--console-client-id {client} --console-scopes openid,groups {flags}"
        on.connect(on.serve(f"standalone --broker-port 0 --http-port {self.http_port} --auth-admin-password admin.txt {tokens} {console}"))
        on.variables |= {"MAGNETAR_USER": "admin", "MAGNETAR_PASSWORD_FILE": "admin.txt"}
        on.admin("tenants create shop --allowed-clusters standalone --admin-roles shop")
        on.admin("namespaces create shop/eu")
        on.admin("topics create shop/eu/orders")
        self.page = self.enterContext(self.browser.new_context(base_url=on.http)).new_page()
        self.main, self.notice = self.page.locator("main"), self.page.locator("#notice")
        self.page.goto("/console/topics?in=shop")

    def sign_on(self, user, consent="Authorize"):
        self.page.get_by_role("button", name="Sign in with").click()
        self.page.get_by_label("Username").fill(user)
        self.page.get_by_label("Password").fill(user)
        self.page.get_by_role("button", name="Log in").click()
        self.page.get_by_role("button", name=consent).click()

    def test_a_visitor_returns_to_the_page_with_the_roles_of_its_groups(self):
        self.start()
        self.sign_on("ann")
        expect(self.main).to_contain_text("shop/eu/orders")
        self.assertEqual(self.page.url, f"{self.on.http}/console/topics?in=shop")
        self.page.reload()
        expect(self.main).to_contain_text("shop/eu/orders")
        token = self.page.evaluate("sessionStorage.getItem('magnetar-authorization')").removeprefix("Bearer ")
        self.assertNotIn(token.rsplit(".", 1)[1], (self.on.folder / "log").read_text())
        self.page.get_by_role("button", name="Sign out").click()
        expect(self.main).to_contain_text("Sign in with")

    def test_a_visitor_without_the_group_is_known_and_refused(self):
        self.start("confidential", "--console-client-secret client.txt")
        self.sign_on("bob")
        expect(self.main).to_contain_text('role "bob" may not')

    def test_a_code_that_this_tab_has_not_asked_for_is_not_redeemed(self):
        self.start()
        self.page.goto("/console/?code=planted&state=guessed")
        expect(self.notice).to_contain_text("was not begun in this tab")
        self.assertNotIn("planted", self.page.url)

    @full_run_only
    def test_a_declined_sign_on_says_so(self):
        self.start()
        self.sign_on("ann", "Cancel")
        expect(self.notice).to_contain_text("access_denied")

    @full_run_only
    def test_a_token_for_another_audience_is_explained(self):
        self.start(audience="another")
        self.sign_on("ann")
        expect(self.notice).to_contain_text("audience")

    def test_a_password_works_while_the_provider_is_down(self):
        self.start(issuer=self.unreachable)
        self.page.get_by_role("button", name="Sign in with").click()
        expect(self.notice).to_contain_text("the identity provider cannot be used now")
        self.page.get_by_label("User name").fill("admin")
        self.page.get_by_label("Token or password").fill((self.on.folder / "admin.txt").read_text().strip())
        self.page.get_by_role("button", name="Sign in", exact=True).click()
        expect(self.main).to_contain_text("shop/eu/orders")
