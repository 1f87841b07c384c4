"""Runs Apache Kafka."""

import os
import shutil
import subprocess

from site_of_kafka import SOON, Site, password_of

PLAIN_USERS = ("owner", "ann", "bob")


class Apache(Site):
    """One broker of Apache Kafka, whose cleaner compacts at once. `secured` and `plain_only` are listeners with SASL."""

    def start(self, more=""):
        self.bootstrap, self.secured, self.plain_only, controller = (f"127.0.0.1:{self.closed_port()}" for _ in range(4))
        logins = " ".join(f'user_{user}="{password_of(user)}"' for user in PLAIN_USERS)
        settings = f"""process.roles=broker,controller
            node.id=1
            controller.quorum.voters=1@{controller}
            listeners=PLAINTEXT://{self.bootstrap},SASL_PLAINTEXT://{self.secured},SIMPLE://{self.plain_only},CONTROLLER://{controller}
            controller.listener.names=CONTROLLER
            listener.security.protocol.map=PLAINTEXT:PLAINTEXT,SASL_PLAINTEXT:SASL_PLAINTEXT,SIMPLE:SASL_PLAINTEXT,CONTROLLER:PLAINTEXT
            sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-256,SCRAM-SHA-512
            listener.name.sasl_plaintext.scram-sha-256.sasl.jaas.config=org.apache.kafka.common.security.scram.ScramLoginModule required;
            listener.name.sasl_plaintext.scram-sha-512.sasl.jaas.config=org.apache.kafka.common.security.scram.ScramLoginModule required;
            listener.name.sasl_plaintext.plain.sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule required user_ada="pass:word";
            listener.name.simple.sasl.enabled.mechanisms=PLAIN
            listener.name.simple.plain.sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule required {logins};
            log.dirs=data
            log.cleaner.backoff.ms=100
            log.cleaner.dedupe.buffer.size=4000000
            offsets.topic.num.partitions=1
            offsets.topic.replication.factor=1
            transaction.state.log.num.partitions=1
            transaction.state.log.replication.factor=1
            transaction.state.log.min.isr=1
            {more}
        """
        (self.folder / "server.properties").write_text(settings)
        java = f"-XX:TieredStopAtLevel=1 -XX:+UseSerialGC -Xmx512m -cp '{os.environ['MAGNETAR_KAFKA_SERVER']}/dependency/*'"
        users = " ".join(f"--add-scram SCRAM-SHA-{bits}=[name=user{bits},password=secret]" for bits in (256, 512))
        self.run(f"{java} kafka.tools.StorageTool format -t MkU3OEVBNTcwNTJENDM2Qk -c server.properties {users}", program=shutil.which("java"))
        self.spawn(f"{java} kafka.Kafka server.properties", shutil.which("java"), subprocess.DEVNULL)
        self.kafka_admin().list_topics(timeout=SOON)
        return self
