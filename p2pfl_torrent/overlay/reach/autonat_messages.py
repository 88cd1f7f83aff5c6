"""The protobuf messages of AutoNAT v2, which py-libp2p does not have.

Enums are declared as integers, and the alternatives of ``Message`` as plain fields. Both are the
same on the wire.
"""

from typing import Any

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

OK = 200  # as a status and as a dial status
REQUEST_REJECTED, DIAL_REFUSED = 100, 101  # statuses
DIAL_ERROR, DIAL_BACK_ERROR = 100, 101  # dial statuses

_FIELDS = {  # the names and types of each message's fields, which are numbered from 1
    "Message": [("dial_request", "DialRequest"), ("dial_response", "DialResponse")],
    "DialRequest": [("addrs", "repeated bytes"), ("nonce", "fixed64")],
    "DialResponse": [("status", "int32"), ("addr_idx", "uint32"), ("dial_status", "int32")],
    "DialBack": [("nonce", "fixed64")],
    "DialBackResponse": [("status", "int32")],
}


def _build_classes() -> dict[str, Any]:
    field_class = descriptor_pb2.FieldDescriptorProto
    file = descriptor_pb2.FileDescriptorProto(name="autonat_v2.proto", syntax="proto3")
    for name, fields in _FIELDS.items():
        message = file.message_type.add(name=name)
        for number, (field_name, declaration) in enumerate(fields, start=1):
            repeated, _, kind = declaration.rpartition(" ")
            field = message.field.add(name=field_name, number=number)
            field.label = field_class.LABEL_REPEATED if repeated else field_class.LABEL_OPTIONAL
            if kind in _FIELDS:
                field.type, field.type_name = field_class.TYPE_MESSAGE, f".{kind}"
            else:
                field.type = field_class.Type.Value(f"TYPE_{kind.upper()}")
    pool = descriptor_pool.DescriptorPool()
    pool.Add(file)
    return {
        name: message_factory.GetMessageClass(pool.FindMessageTypeByName(name)) for name in _FIELDS
    }


_classes = _build_classes()
Message = _classes["Message"]
DialRequest = _classes["DialRequest"]
DialResponse = _classes["DialResponse"]
DialBack = _classes["DialBack"]
DialBackResponse = _classes["DialBackResponse"]
