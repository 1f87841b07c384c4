"""Schemas and values that other people's code encodes."""

import base64

import _pulsar
from google.protobuf import descriptor_pb2, source_context_pb2, any_pb2, type_pb2
from pulsar import schema

ORDER = {
    "type": "record", "name": "Order",
    "fields": [
        {"name": "id", "type": "long"},
        {"name": "state", "type": {"type": "enum", "name": "State", "symbols": ["OPEN", "PAID"]}},
        {"name": "customer", "type": ["null", {"type": "record", "name": "C", "fields": [{"name": "city", "type": "string"}]}]},
        {"name": "prices", "type": {"type": "map", "values": {"type": "array", "items": "double"}}},
    ],
}
ORDERS = [
    {"id": 2**62 + 1, "state": "OPEN", "customer": None, "prices": {}},
    {"id": -7, "state": "PAID", "customer": {"city": "Köln"}, "prices": {"tea": [0.1 + 0.2, 51.248178375505404]}},
]
FIELD = type_pb2.Field(kind=type_pb2.Field.TYPE_BOOL, number=7, options=[type_pb2.Option(name="o")])


def avro(definition=ORDER):
    return schema.AvroSchema(None, schema_definition=definition)


class Protobuf(schema.Schema):
    """PROTOBUF_NATIVE, for the message `Field`. `spoil` may change its descriptors."""

    def __init__(self, spoil=lambda files: None):
        files = descriptor_pb2.FileDescriptorSet()
        # Pulsar's Java client lists them in no order.
        for module in (type_pb2, any_pb2, source_context_pb2):
            module.DESCRIPTOR.CopyToProto(files.file.add())
        spoil(files.file)
        definition = {
            "fileDescriptorSet": base64.b64encode(files.SerializeToString()).decode(),
            "rootMessageTypeName": "google.protobuf.Field",
            "rootFileDescriptorName": "google/protobuf/type.proto",
        }
        super().__init__(type_pb2.Field, _pulsar.SchemaType(20), definition, "PROTOBUF_NATIVE")

    def encode(self, obj):
        return obj.SerializeToString()

    def decode(self, data):
        return type_pb2.Field.FromString(data)
