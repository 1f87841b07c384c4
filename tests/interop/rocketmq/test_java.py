"""RocketMQ's Java clients for both protocols, and mqadmin. The same programs pass on Apache's broker."""

from site_of_rocketmq import Programs, Stage


class Java(Programs):
    def test_the_remoting_client_passes_its_scenarios(self):
        address = self.start()
        self.java("remoting", "Remoting.java", address)
        self.java("remoting", "Remoting5.java", address)

    def test_the_grpc_client_passes_its_scenarios(self):
        address = self.start()
        self.java("grpc", "Grpc.java", f"{address} {address}")

    def test_mqadmin_runs_its_common_verbs_with_signed_requests(self):
        self.on = on = self.enterContext(Stage())
        (on.folder / "keys").write_text("operator secret-of-the-operator shop shop/eu\n")
        on.secured("--rocketmq-port 0 --rocketmq-keys keys")
        self.java("remoting", "MqAdmin.java", on.process.told["rocketmq"], "-DaccessKey=operator -DsecretKey=secret-of-the-operator")
