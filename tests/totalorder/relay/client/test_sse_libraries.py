"""The SSE libraries from npm in Chromium, from another origin and with a token. `make browser` fetches them."""

import tarfile
import threading
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from relay_server.browser import browser, page
from relay_server.link import Link, reserved_port
from waiting import wait_until

from totalorder.relay.tokens import generate_keys, sign_token

__all__ = ["browser", "page"]
pytestmark = pytest.mark.slow

ARCHIVES = Path(__file__).parents[4] / ".cache" / "npm"
INDEX = b"""<script type="importmap">{"scopes": {
  "/eventsource-3.0.7/": {"eventsource-parser": "/eventsource-parser-3.1.1/dist/index.js"},
  "/eventsource-4.1.1/": {"eventsource-parser": "/eventsource-parser-3.1.1/dist/index.js"},
  "/eventsource-5.1.7/": {"eventsource-parser": "/eventsource-parser-4.1.3/dist/index.js"}
}}</script>
<script>
  // One of the libraries reconnects after a cut, but also leaves the failed read unhandled.
  onunhandledrejection = (event) => { if (event.reason?.message === "network error") event.preventDefault(); };
</script>"""
POLYFILL = "new EventSourcePolyfill(url, { headers }).onmessage = onmessage"
WITH_COOKIE = "new EventSource(url, { withCredentials: true }).onmessage = onmessage"
WITH_FETCH = """new library.EventSource(url, {
  fetch: (input, init) => fetch(input, { ...init, headers: { ...init.headers, ...headers } }),
}).onmessage = onmessage"""
LIBRARIES = {
    "event-source-polyfill-0.0.9/eventsource.js": WITH_COOKIE,
    "event-source-polyfill-0.0.16/src/eventsource.js": POLYFILL,
    "event-source-polyfill-1.0.25/src/eventsource.js": POLYFILL,
    "event-source-polyfill-1.0.31/src/eventsource.js": POLYFILL,
    "eventsource-2.0.2/example/eventsource-polyfill.js": POLYFILL,
    "eventsource-3.0.7/dist/index.js": WITH_FETCH,
    "eventsource-4.1.1/dist/index.js": WITH_FETCH,
    "eventsource-5.1.7/dist/index.js": WITH_FETCH,
    "microsoft-fetch-event-source-2.0.1/lib/esm/index.js": """library.fetchEventSource(url, {
      headers,
      onmessage: (message) => message.event || onmessage(message),
      onclose() { throw new Error("reconnect"); },
    })""",
    "sse.js-2.8.0/lib/sse.js": "new library.SSE(url, { headers, autoReconnect: true }).onmessage = onmessage",
}
CONNECT = """async ([path, url, headers]) => {
  const gs = ((window.seen ??= {})[path] = []);
  const onmessage = (message) => gs.push(JSON.parse(message.data).g);
  let library;
  if (path.includes("polyfill")) {
    if (path.includes("0.0.9")) delete window.EventSource; // This version replaces only a missing EventSource.
    window.eval(await (await fetch(path)).text());
  } else {
    library = await import(`/${path}`);
  }
  %s;
}"""


class Site(BaseHTTPRequestHandler):
    """Serves a page, and the files in the archives."""

    def do_GET(self):
        name, _, path = self.path[1:].partition("/")
        body = INDEX
        if path:
            with tarfile.open(ARCHIVES / f"{name}.tgz") as archive:
                body = archive.extractfile(f"package/{path.removesuffix('.js')}.js").read()
        self.send_response(200)
        self.send_header("Content-Type", "text/javascript" if path else "text/html")
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


@pytest.fixture
def site():
    assert ARCHIVES.exists(), "these tests need the SSE libraries; run `make browser`"
    with ThreadingHTTPServer(("127.0.0.1", 0), Site) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def test_each_library_resumes_after_a_cut_within_an_event_and_after_a_restart(order, start_relay, site, page, tmp_path):
    generate_keys(tmp_path / "key.pem", tmp_path / "keys.json")
    token = sign_token(tmp_path / "key.pem", {"read": ["orders"]}, ttl_s=600)
    order.add("orders", count=2)
    order.add("orders", b"~")

    def expect_everywhere(gs):
        def others():
            return {path: seen for path, seen in page.evaluate("seen").items() if seen != gs}

        try:
            wait_until(lambda: not others(), f"every library has {gs}")
        finally:
            assert others() == {}

    with ExitStack() as stack:
        settings = {"port": stack.enter_context(reserved_port()), "jwks": tmp_path / "keys.json", "origins": [site]}
        relay = start_relay(**settings)
        links = {path: stack.enter_context(Link(relay.port, hold_at=b"~")) for path in LIBRARIES}
        page.goto(site)
        page.context.add_cookies([{"name": "totalorder_token", "value": token, "url": site}])
        for path, code in LIBRARIES.items():
            url = f"{links[path].url}/v1/events?topic=orders&start=earliest"
            page.evaluate(CONNECT % code, [path, url, {"Authorization": f"Bearer {token}"}])
        expect_everywhere([1, 2])
        for link in links.values():
            link.cut()
        expect_everywhere([1, 2, 3])
        relay.stop()
        order.add("orders")
        start_relay(**settings)
        expect_everywhere([1, 2, 3, 4])
