"""The guide's nginx configuration and browser code, and what clients report when a proxy is at fault."""

import os
import re
import shutil
import socket
import ssl
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest
from playwright.sync_api import expect
from relay_mesh.certificates import Authority
from relay_server.browser import browser, expect_rows, page
from relay_server.link import reserved_port
from relay_server.memory_feed import ORIGIN
from relay_server.running import take
from waiting import wait_until

from totalorder.relay import RelayReader, RelayUnavailable
from totalorder.relay.client.status import fetch_status

__all__ = ["browser", "page"]
pytestmark = pytest.mark.slow

GUIDE = (Path(__file__).parents[4] / "docs/guides/relays.md").read_text(encoding="utf-8")
MAIN = """daemon off; master_process off; pid nginx.pid; error_log stderr; events {}
http {
  access_log access.log;
  client_body_temp_path t1; proxy_temp_path t2; fastcgi_temp_path t3; uwsgi_temp_path t4; scgi_temp_path t5;
  %s
}"""
UNVERIFIED = ssl.create_default_context()
UNVERIFIED.check_hostname, UNVERIFIED.verify_mode = False, ssl.CERT_NONE


def example(language, containing):
    (code,) = [code for code in re.findall(rf"```{language}\n(.*?)```", GUIDE, re.DOTALL) if containing in code]
    return code


@pytest.fixture
def nginx(tmp_path):
    """Start nginx with the guide's configuration, without the lines that match a pattern.

    Returns its URL and the port of the first relay. The second relay is always down.
    """
    program = shutil.which("nginx", path=os.environ["PATH"] + os.pathsep + "/usr/sbin")
    assert program, "these tests need nginx; run `make browser`"
    certificate = Authority(tmp_path).issue()["cert"]

    def start(without=r"\Z"):
        own, first, second = (stack.enter_context(reserved_port()) for _ in range(3))
        config = re.sub(without, "", example("nginx", "proxy_pass")).replace("listen 443", f"listen 127.0.0.1:{own}")
        config = config.replace(":8470", f":{first}").replace(":8480", f":{second}")
        (tmp_path / "nginx.conf").write_text(MAIN % re.sub(r"/etc/ssl/\S+(?=;)", str(certificate), config))
        process = stack.enter_context(subprocess.Popen([program, "-p", tmp_path, "-c", "nginx.conf", "-e", "stderr"]))
        stack.callback(process.kill)

        def listens():
            assert process.poll() is None, "nginx has exited"
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", own)) == 0

        wait_until(listens, "nginx listens")
        return f"{'https' if 'ssl' in config else 'http'}://127.0.0.1:{own}", first

    with ExitStack() as stack:
        yield start


def test_all_clients_resume_through_nginx_after_the_relay_restarts(order, start_relay, nginx, page, tmp_path):
    url, port = nginx()
    relay, logged = start_relay(port=port, public=True, publish=("orders",)), []
    page.on("console", lambda message: logged.append(message.text))
    page.goto(url)
    code = example("js", "new EventSource").replace("http://127.0.0.1:8470", url)
    page.evaluate(f"() => {{ window.seen = []; console.log = (g) => seen.push(g); {code} }}")
    with RelayReader(["orders"], relays=url, tls=UNVERIFIED, start=ORIGIN) as reader:
        wait_until(lambda: relay.clients() == 3, "all clients are connected")
        assert page.request.post(f"{url}/v1/topics/orders", data="1").ok
        expect_rows(page, [1])
        wait_until(lambda: page.evaluate("seen") == [1], "the EventSource has the first event")

        relay.stop()
        order.add("orders")
        log = tmp_path / "access.log"
        wait_until(lambda: len(re.findall(r"/v1/events\S* \S+ 502 ", log.read_text())) > 1, "nginx responds with 502")
        relay = start_relay(port=port, public=True)
        order.add("orders")
        wait_until(lambda: len(page.evaluate("seen")) >= 3, "the EventSource has resumed")
        assert page.evaluate("seen") == [event.g for event in take(reader, 3)] == [1, 2, 3]
        expect_rows(page, [1, 2, 3])

    relay.stop()
    start_relay(port=port, public=True, topics=("other",))
    wait_until(lambda: page.evaluate("1") and "Topic not served" in "".join(logged), "a refusal is reported")


def test_clients_name_a_proxy_that_does_not_upgrade_or_cannot_reach_the_relay(start_relay, nginx, page):
    url, port = nginx(without=r" ssl(?=;)|ssl_certificate.*|proxy_set_header Upgrade.*")
    relay = start_relay(port=port)
    with pytest.raises(RelayUnavailable, match=r"not upgraded.*HTTP 400 from nginx.*proxy.*Upgrade"):
        RelayReader(["orders"], relays=url, outage_timeout_s=0.01)
    page.goto(url)
    expect(page.locator("#state")).to_contain_text("a proxy may not upgrade WebSockets")
    relay.stop()
    with pytest.raises(RelayUnavailable, match=r"HTTP 502 from nginx.*the proxy can reach"):
        RelayReader(["orders"], relays=url, outage_timeout_s=0.01)
    with ThreadPoolExecutor() as pool, pytest.raises(RelayUnavailable, match="HTTP 502 from nginx"):
        pool.submit(fetch_status, url).result()  # Playwright occupies this thread's event loop.
