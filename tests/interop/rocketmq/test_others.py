"""The clients that `every-client` fetches."""

import os

from site_of_rocketmq import HERE, Programs

FETCHED = os.environ["MAGNETAR_ROCKETMQ"]


class Others(Programs):
    def test_the_older_java_client_passes_its_scenarios(self):
        self.java("remoting-4.9", "Remoting.java", self.start())

    def test_springs_starter_sends_and_listens(self):
        self.java("spring", "SpringStarter.java", self.start())

    def test_the_go_client_passes_its_scenarios(self):
        address = self.start()
        self.passes(f"{FETCHED}/go-client", address)

    def test_the_python_client_passes_its_scenarios(self):
        address = self.start()
        self.passes(f"{FETCHED}/python/bin/python", f"-B {HERE}/grpc_client.py {address} {address}")
