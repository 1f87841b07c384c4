"""`magnetar client browse`, over what the official client has published."""

import json
import time

import pulsar
from schemas import FIELD, ORDER, ORDERS, Protobuf, avro
from stage import TOPICS, Case, wait_for

TEN = [f"m{number}" for number in range(10)]


def tagged(number):
    return {"partition_key": f"k{number % 3}", "properties": {"half": str(number // 5)}}


class Browse(Case):
    def test_batches_of_every_compression_are_opened(self):
        for name, compression in pulsar.CompressionType.__members__.items():
            for batch in (0, 4):
                self.on.send(name, TEN, tagged, batch, compression_type=compression)
            found = [(m["payload"], m["key"], m["properties"]) for m in self.on.browse(name)]
            self.assertEqual(found, [(TEN[n], *tagged(n).values()) for n in range(10)] * 2)

    def test_conditions_and_beginnings_choose_single_messages(self):
        self.on.send("chosen", TEN, tagged, batch=4)
        sixth = self.on.browse("chosen")[6]["id"]
        for flags, numbers in [
            ("--key k1", "147"), ("--key k", ""), ("--grep m8", "8"), ("--where half=1 --key k0", "69"), ("--last 3", "789"),
            ("--last 0", ""), (f"--from {sixth}", "6789"), ("--since 1h -n 2", "01"), ("--since 2999-01-01", ""),
        ]:
            self.assertEqual(self.on.payloads(f"chosen {flags}"), [f"m{n}" for n in numbers], flags)

    def test_no_subscription_is_made_and_no_cursor_moves(self):
        self.on.admin("topics create-subscription traceless -s s")
        self.on.send("traceless", TEN)
        self.on.admin("topics skip traceless -s s -n 4")
        before = self.on.admin("topics stats-internal traceless")["cursors"]
        self.assertEqual((self.on.payloads("traceless"), self.on.payloads("traceless -s s")), (TEN, TEN[4:]))
        self.assertEqual(self.on.admin("topics stats-internal traceless")["cursors"], before)

    def test_partitions_come_in_the_order_of_time_and_unused_ones_stay_unused(self):
        self.on.admin("topics create-partitioned-topic merged -p 4")
        for number, text in enumerate(TEN):
            self.on.send(f"merged-partition-{number * 2 % 3}", [text])
            sent = time.time()
            wait_for(lambda: time.time() > sent + 0.001)
        found = self.on.browse("merged")
        self.assertEqual([message["payload"] for message in found], TEN)
        self.assertEqual(self.on.payloads(f"merged --from {found[4]['id']}"), TEN[4:])
        self.assertEqual(self.on.payloads(f"merged --since {found[7]['time']}"), TEN[7:])
        self.assertEqual(len(self.on.admin("topics why merged")["evidence"]["partitions"]), 3)

    def test_a_search_goes_on_exactly_where_it_ended(self):
        self.on.admin("topics create-partitioned-topic paged -p 3")
        texts = [f"{number:05}" * 200 for number in range(6_000)]
        self.on.send("paged", texts, tagged, batch=70)
        self.assertEqual(sorted(self.on.payloads("paged")), texts)
        found, places = [], []
        for _ in range(8):
            answer = self.on.open(f"{TOPICS}/paged/messages?limit=999" + "".join(f"&from={id}" for id in places))
            lines = [json.loads(line) for line in answer]
            found += [line["message"]["payload"] for line in lines if "message" in line]
            places = lines[-1]["end"]["next"]
        self.assertTrue(sorted(found) == texts, len(found))

    def test_following_outlasts_an_unload_and_sees_new_partitions(self):
        self.on.admin("topics create-partitioned-topic followed -p 1")
        following = self.on.spawn("client browse followed --follow -n 3 -o raw")
        for partition, change in [(0, "unload followed"), (0, "update-partitioned-topic followed -p 2"), (1, "stats followed")]:
            self.on.send(f"followed-partition-{partition}", [change])
            self.assertEqual(following.stdout.readline(), change + "\n")
            self.on.admin(f"topics {change}")
        self.assertEqual(following.wait(), 0)

    def test_avro_is_decoded_by_the_version_that_it_was_written_with(self):
        grown = ORDER | {"fields": [{"name": "gift", "type": "boolean", "default": False}, *ORDER["fields"]]}
        self.on.send("avro", ORDERS, batch=2, schema=avro())
        self.on.send("avro", [gift := ORDERS[0] | {"gift": True}], schema=avro(grown))
        for flags, found in [("", [*ORDERS, gift]), ("--grep PAID", ORDERS[1:]), ("--where customer.city=Köln", ORDERS[1:])]:
            self.assertEqual([json.loads(text) for text in self.on.payloads(f"avro {flags}")], found)

    def test_protobuf_is_decoded(self):
        self.on.send("protobuf", [FIELD], schema=Protobuf())
        self.assertEqual(self.on.payloads("protobuf"), ['{"kind":"TYPE_BOOL","number":7,"options":[{"name":"o"}]}'])

    def test_descriptors_without_an_end_harm_nobody(self):
        def circle(files):
            files[0].dependency.append(files[0].name)
            files[0].public_dependency.append(len(files[0].dependency) - 1)

        def maps_in_maps(files):
            option = next(message for message in files[0].message_type if message.name == "Option")
            option.options.map_entry = True
            option.field[1].label, option.field[1].type_name = option.field[1].LABEL_REPEATED, ".google.protobuf.Option"

        for name, spoil, shown in [
            ("circle", circle, "decoded"),
            ("maps", maps_in_maps, "hex"),
            ("edition", lambda files: setattr(files[0], "syntax", "editions"), "hex"),
        ]:
            self.on.send(name, [FIELD], schema=Protobuf(spoil))
            self.assertEqual([message["format"] for message in self.on.browse(name)], [shown], name)

    def test_a_table_steers_no_terminal_and_raw_is_the_bytes(self):
        odd = [b"\x1b[2J\nnext", b"\xff\x00"]
        self.on.send("odd", odd)
        rows = self.on.run("client browse odd").splitlines()[1:]
        self.assertEqual([row.split("  ")[-1].strip() for row in rows], [r"\u{1b}[2J\nnext", "(hex) ff00"])
        self.assertEqual(self.on.run("client browse odd -o raw").encode(errors="surrogateescape"), b"\n".join(odd) + b"\n")

    def test_chunks_say_what_they_are(self):
        self.on.send("chunks", [b"x" * 6_000_000], chunking_enabled=True)
        self.assertEqual([m["note"] for m in self.on.browse("chunks")], ["a chunk of a larger message"] * 2)
