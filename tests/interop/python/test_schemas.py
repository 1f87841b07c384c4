"""The broker accepts the schemas that the client generates, and refuses definitions that do not parse."""

import enum

import _pulsar
import pulsar
from pulsar import schema

from common import TIMEOUT_MS, Case, topic


class Colour(enum.Enum):
    RED = 1
    GREEN = 2


class Point(schema.Record):
    x = schema.Integer(required=True)
    colour = Colour


class Shape(schema.Record):
    first = Point()
    others = schema.Array(Point())
    labels = schema.Map(schema.String())
    colour = Colour


class Written(schema.BytesSchema):
    """An Avro schema whose definition is given as text."""

    def __init__(self, definition):
        schema.Schema.__init__(self, bytes, _pulsar.SchemaType.AVRO, None, "written")
        self._schema_info = _pulsar.SchemaInfo(_pulsar.SchemaType.AVRO, "written", definition)


class Schemas(Case):
    def test_generated_schemas_are_accepted(self):
        shape = Shape(first=Point(x=1), others=[Point(x=2)], labels={"a": "b"})
        for of, value in ((schema.JsonSchema(Shape), shape), (schema.StringSchema(), "text")):
            name = topic("generated")
            consumer = self.client.subscribe(name, "s", schema=of)
            self.client.create_producer(name, schema=of).send(value)
            self.assertEqual(consumer.receive(timeout_millis=TIMEOUT_MS).data(), of.encode(value))

    def test_a_first_schema_that_does_not_parse_is_refused(self):
        name = topic("invalid")
        for definition in ("{", '{"type": "array", "items": ' * 5000 + '"int"' + "}" * 5000):
            with self.assertRaises(pulsar.IncompatibleSchema):
                self.client.create_producer(name, schema=Written(definition))
            with self.assertRaises(pulsar.IncompatibleSchema):
                self.client.subscribe(name, "s", schema=Written(definition))
        self.client.create_producer(name, schema=Written('"int"'))
