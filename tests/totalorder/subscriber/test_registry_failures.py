"""A schema registry's bad response is not the fault of the record."""

import json
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from confluent_kafka.schema_registry import SchemaRegistryClient, SchemaRegistryError
from confluent_kafka.schema_registry.avro import AvroDeserializer
from confluent_kafka.schema_registry.json_schema import JSONDeserializer
from confluent_kafka.serialization import MessageField, SerializationContext

from totalorder.errors import PayloadError
from totalorder.subscriber import payloads
from totalorder.subscriber.event import TypedEvent
from totalorder.subscriber.handlers.policy import Kind, Retry, retry_for
from totalorder.testing import make_event

FRAME = b"\0\0\0\0\x01"
SEVEN = FRAME + b"\x0e"
LONG = 200, json.dumps({"schema": '"long"'}).encode()
PAGE = b"<html>Please log in</html>"
BAD = [
    (200, PAGE),
    (200, b"\xff\xfe\xfd"),
    (200, b""),
    (200, b"[1]"),
    (200, b"{}"),
    (502, PAGE),
    (404, PAGE),
    (404, b""),
]
BAD += [(404, b'{"error_code": 404, "message": "HTTP 404 Not Found"}')]


class Registry(BaseHTTPRequestHandler):
    def do_GET(self):
        status, body = self.server.response if "/schemas/" in self.path else (200, b"[]")
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


@pytest.fixture
def registry():
    with HTTPServer(("127.0.0.1", 0), Registry) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()


@pytest.fixture
def client(registry):
    with SchemaRegistryClient({"url": f"http://127.0.0.1:{registry.server_port}", "max.retries": 0}) as client:
        yield client


def failure(deserializer, value):
    with pytest.raises(PayloadError) as raised:
        _ = TypedEvent.of(make_event("orders", value), deserializer).payload
    return raised.value


@pytest.mark.parametrize("response", BAD, ids=str)
def test_a_bad_response_is_an_outage(response, registry, client):
    registry.response = response
    read = payloads.confluent(AvroDeserializer(client))
    error = failure(read, SEVEN)
    assert type(error.__cause__) is ConnectionError
    retry = Retry(exclude=(PayloadError, ValueError))
    assert retry_for(Kind.EVENT, error, retry) is retry

    registry.response = LONG
    if response != (200, b"{}"):  # the client caches that as a schema
        assert read(make_event("orders", SEVEN)) == 7


@pytest.mark.parametrize("response", BAD, ids=str)
def test_a_bad_response_is_recognised_in_a_users_own_function(response, registry, client):
    def read(event):
        try:
            return AvroDeserializer(client)(event.value, SerializationContext("orders", MessageField.VALUE))
        except Exception as error:
            raise ValueError("unreadable") from error

    registry.response = response
    assert payloads.is_registry_failure(failure(read, SEVEN).__cause__)


def test_an_unknown_id_keeps_its_error(registry, client):
    registry.response = 404, b'{"error_code": 40403, "message": "Schema 1 not found"}'
    error = failure(payloads.confluent(AvroDeserializer(client)), SEVEN).__cause__
    assert isinstance(error, SchemaRegistryError)
    assert not payloads.is_registry_failure(error)


def test_a_record_that_is_an_html_page_keeps_its_error(registry, client):
    registry.response = 200, b'{"schema": "{}", "schemaType": "JSON"}'
    read = payloads.confluent(JSONDeserializer(None, schema_registry_client=client))
    error = failure(read, FRAME + PAGE).__cause__
    assert isinstance(error, ValueError)
    assert not payloads.is_registry_failure(error)
