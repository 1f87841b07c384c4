"""kcat, kafkajs, Kafka Streams and Connect. They are not in the test command: `every-client` beside this file sets them up and runs this."""

import json
import os
import pathlib
import subprocess

from site_of_kafka import Case, take, values, wait_for


class Others(Case):
    def kcat(self, line, given=""):
        (self.on.folder / "input").write_text(given)
        return self.on.run(f'-c "kcat -b {self.on.bootstrap} {line} < input"', program="sh")

    def test_kcat_lists_produces_consumes_joins_and_asks_for_times(self):
        codecs = ["none", "gzip", "snappy", "lz4", "zstd"]
        for codec in codecs:
            self.kcat(f"-P -t cat -K : -z {codec} -H by=kcat", f"{codec}:{'x' * 200}\n")
        self.assertIn("cat", [topic["topic"] for topic in json.loads(self.kcat("-L -J"))["topics"]])
        self.assertEqual(self.kcat("-C -t cat -e -f '%o %k %h,'"), "".join(f"{n} {codec} by=kcat," for n, codec in enumerate(codecs)))
        self.assertEqual(self.kcat("-G g -X auto.offset.reset=earliest -c 5 -f '%k ' cat").split(), codecs)
        self.assertIn("offset 0", self.kcat("-Q -t cat:0:1000"))

    def test_kafkajs_administers_produces_and_commits(self):
        script = pathlib.Path(__file__).with_name("kafkajs.js").resolve()
        self.on.run(f"{script} {self.on.bootstrap}", program="node", NODE_PATH=os.environ["NODE_PATH"])
        self.assertEqual([group["lag"] for group in self.on.admin("topics kafka-groups js") if group["group"] == "js"], [1])

    def framework(self, line, **files):
        for name, settings in files.items():
            (self.on.folder / name).write_text("\n".join([f"bootstrap.servers={self.on.bootstrap}", *settings.split()]))
        jars = pathlib.Path(os.environ["MAGNETAR_KAFKA"]).with_name("kafka-frameworks") / "dependency/*"
        return self.on.spawn(f"-XX:TieredStopAtLevel=1 -cp '{jars}' org.apache.kafka.{line}", "java", subprocess.DEVNULL)

    def test_streams_counts_on_after_a_restart_without_its_local_state(self):
        on = self.on
        for topic in ("streams-plaintext-input", "streams-wordcount-output"):
            on.create(topic)
        counts = on.consumer("counts")
        counts.subscribe(["streams-wordcount-output"])
        for run in (1, 2):
            on.produce("streams-plaintext-input", ["one"])
            settings = f"state.dir=state-{run} session.timeout.ms=6000"
            application = self.framework("streams.examples.wordcount.WordCountDemo streams.properties", **{"streams.properties": settings})
            self.assertEqual([(m.key(), int.from_bytes(m.value())) for m in take(counts, 1)], [(b"one", run)])
            application.terminate()
            application.wait()

    def test_connect_copies_a_file_through_a_topic_and_goes_on_after_a_restart(self):
        on, strings, files = self.on, "org.apache.kafka.connect.storage.StringConverter", "org.apache.kafka.connect.file.FileStream"
        settings = {
            "worker": f"key.converter={strings} value.converter={strings} offset.storage.file.filename=offsets "
            f"listeners=http://127.0.0.1:{on.closed_port()} plugin.discovery=service_load",
            "source": f"name=source connector.class={files}SourceConnector file=lines topic=copied",
            "sink": f"name=sink connector.class={files}SinkConnector file=copy topics=copied",
        }
        for text in ("a\n", "a\nb\n"):
            (on.folder / "lines").write_text(text)
            worker, copy = self.framework("connect.cli.ConnectStandalone worker source sink", **settings), on.folder / "copy"
            wait_for(lambda: copy.exists() and copy.read_text() == text)
            worker.terminate()
            worker.wait()
        self.assertEqual(values(on.read("copied")), ["a", "b"])
