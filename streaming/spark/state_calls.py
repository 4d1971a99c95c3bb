"""Pipelines a worker's calls to the state server in the JVM, instead of waiting after each one (docs/adr/0006).

pyspark 4.2 makes nine round trips per batch, and eight of the responses only confirm success. The JVM responds in
request order, so this client just writes such a call, and reads its response before the next response that carries
data. The last call of a batch waits for all responses, so no failure goes unnoticed.

The JVM's thread exits at the first call that it rejects, but leaves the connection open. The client therefore never
writes ahead more than the socket can buffer, and every wait has a timeout.
"""

import struct
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from pyspark import worker
from pyspark.errors import PySparkRuntimeError
from pyspark.sql.streaming.proto import StateMessage_pb2 as messages
from pyspark.sql.streaming.stateful_processor_api_client import StatefulProcessorApiClient

from totalorder.errors import Error
from totalorder.streaming.spark.worker_errors import WorkerFailure

Answer = tuple[int, str, bytes]
_HEAD, _VERSION = struct.Struct("!ii"), 0
_WELL: Answer = (0, "", b"")
_AHEAD_BYTES = 1 << 16
"""The most bytes written before responses are read. A Unix domain socket buffers three times as much."""
_ANSWER_S = 120.0
"""The timeout for one call. The JVM's thread can die silently, for example when it runs out of memory or disk space."""


def install() -> None:
    """Makes this process's workers use the pipelined client."""
    worker.StatefulProcessorApiClient = PipelinedClient  # type: ignore[attr-defined]


class PipelinedClient(StatefulProcessorApiClient):
    """A pipelined version of pyspark's client. It makes the same calls in the same order."""

    def __init__(self, *arguments: Any, **named: Any) -> None:
        super().__init__(*arguments, **named)
        self._client_socket.settimeout(_ANSWER_S)
        self._waits = False
        self._unread = self._ahead = 0
        """The number of unread responses, and the size of their requests in bytes."""

    def _send_proto_message(self, message: bytes) -> None:
        """Sends a call. Raises PySparkRuntimeError if an earlier pipelined call failed, WorkerFailure on a timeout."""
        with _bounded():
            if self._unread and self._ahead + len(message) > _AHEAD_BYTES:
                self._read_what_waited()
            self.sockfile.write(_HEAD.pack(_VERSION, len(message)))
            self.sockfile.write(message)
            self._waits = may_wait(messages.StateRequest.FromString(message))
            if self._waits:
                self._unread += 1
                self._ahead += len(message)
            else:
                self._read_what_waited()

    def _read_what_waited(self) -> None:
        self.sockfile.flush()
        unread, self._unread, self._ahead = self._unread, 0, 0
        for _ in range(unread):
            status, problem, _value = super()._receive_proto_message()
            if status != 0:
                raise PySparkRuntimeError(f"Error in an earlier call to the state: {problem}")

    def _receive_proto_message(self) -> Answer:
        with _bounded():
            return _WELL if self._waits else super()._receive_proto_message()


@contextmanager
def _bounded() -> Iterator[None]:
    try:
        yield
    except TimeoutError as error:
        raise WorkerFailure(
            Error(
                f"Spark's state server did not respond within {_ANSWER_S:g} s",
                remedy="Check the log for a JVM error, usually a lack of memory or disk space. It is safe to restart",
            )
        ) from error


def may_wait(request: messages.StateRequest) -> bool:
    """Returns whether a call can be pipelined: its response only confirms success, and another call always follows."""
    kind = request.WhichOneof("method")
    if kind == "statefulProcessorCall":
        call = request.statefulProcessorCall
        what = call.WhichOneof("method")
        return what == "getValueState" or (what == "setHandleState" and call.setHandleState.state != messages.CLOSED)
    if kind == "stateVariableRequest":
        variable = request.stateVariableRequest
        return bool(variable.valueStateCall.WhichOneof("method") == "valueStateUpdate")
    return bool(kind == "implicitGroupingKeyRequest")
