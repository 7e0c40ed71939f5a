"""Serves and calls gRPC methods with the messages of plugins.proto. Requests and responses are dictionaries."""

import inspect
import subprocess
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import grpc
from google.protobuf import descriptor_pb2, json_format, message_factory

Message = dict[str, Any]
# The type of the request, that of the response, and the function. A generator responds with a stream.
Method = tuple[str, str, Callable[[Message], Message | Iterator[Message]]]


class NotFoundError(Exception):
    """Ends a call with the status `NOT_FOUND`."""


def load_message_classes() -> dict[str, Any]:
    command = ["protoc", "--descriptor_set_out=/dev/stdout", f"--proto_path={Path(__file__).parent}", "plugins.proto"]
    files = descriptor_pb2.FileDescriptorSet.FromString(subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout)
    return message_factory.GetMessages(files.file)


MESSAGE_CLASSES = load_message_classes()


def make_encoder(name: str) -> Callable[[Message], bytes]:
    return lambda message: json_format.ParseDict(message, MESSAGE_CLASSES[name]()).SerializeToString()


def make_decoder(name: str) -> Callable[[bytes], Message]:
    return lambda data: json_format.MessageToDict(MESSAGE_CLASSES[name].FromString(data), preserving_proto_field_name=True)


def make_handler(method: Method) -> Any:
    request_type, response_type, function = method
    is_stream = inspect.isgeneratorfunction(function)
    create = grpc.unary_stream_rpc_method_handler if is_stream else grpc.unary_unary_rpc_method_handler

    def handle(request: Message, context: Any) -> Message | Iterator[Message]:
        try:
            return function(request)
        except NotFoundError as error:
            return context.abort(grpc.StatusCode.NOT_FOUND, str(error))

    return create(handle, make_decoder(request_type), make_encoder(response_type))


def start_server(socket: Path, service: str, methods: dict[str, Method]) -> Any:
    socket.unlink(missing_ok=True)
    server = grpc.server(ThreadPoolExecutor(16))
    handlers = {name: make_handler(method) for name, method in methods.items()}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(service, handlers)])
    server.add_insecure_port(f"unix:{socket}")
    server.start()
    return server


def call(socket: Path, authority: str, method: str, types: tuple[str, str], request: Message) -> Message:
    with grpc.insecure_channel(f"unix:{socket}", options=[("grpc.default_authority", authority)]) as channel:
        return channel.unary_unary(method, make_encoder(types[0]), make_decoder(types[1]))(
            request, timeout=30, wait_for_ready=True
        )
