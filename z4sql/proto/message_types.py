"""Looks up the request and response classes of an RPC."""

from functools import cache

from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from z4sql.proto import z4_pb2 as pb


@cache
def get_request_type(path: str) -> type[Message]:
    """Return the request class of the RPC with the given path."""
    return GetMessageClass(_find_method(path).input_type)


@cache
def get_response_type(path: str) -> type[Message]:
    """Return the response class of the RPC with the given path."""
    return GetMessageClass(_find_method(path).output_type)


def _find_method(path: str) -> MethodDescriptor:
    service, _, method = path.removeprefix("/z4.").partition("/")
    return pb.DESCRIPTOR.services_by_name[service].methods_by_name[method]
