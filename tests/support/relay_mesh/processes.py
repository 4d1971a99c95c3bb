"""`totalorder relay` as processes in a mesh on loopback, and clients that follow them in threads."""

import json
import re
import subprocess
import sys
import threading
import urllib.request
from pathlib import Path

from waiting import wait_until

from totalorder.relay.client.readers import RelayReader

BOUND_S = 180
_HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class RelayProcess:
    def __init__(self, log, *flags):
        self.log = log
        command = [Path(sys.executable).with_name("totalorder"), "relay", "--listen", "0", "--peer-listen", "0", *flags]
        with log.open("w") as output:
            self.process = subprocess.Popen(command, stdout=output, stderr=subprocess.STDOUT)

    @property
    def running(self):
        return self.process.poll() is None

    def wait_until_ready(self):
        wait_until(lambda: "Serving" in self.log.read_text() or not self.running, "a relay starts", bound_s=BOUND_S)
        text = self.log.read_text()
        assert self.running, text
        self.url = re.search(r"at (http://\S+)/ ", text)[1]
        self.address, self.id = re.search(r"Listening for relays on (\S+) with id (\w+)", text).groups()
        return self

    def status(self):
        with _HTTP.open(f"{self.url}/v1/status", timeout=BOUND_S) as response:
            return json.load(response)

    def kill(self):
        self.process.kill()
        self.process.wait()


class Follower:
    """Collects the events of a RelayReader until `close`."""

    def __init__(self, topics, above, urls, start):
        self.topics, self.above, self.events, self.failure = topics, above, [], None
        self.relays = []
        """Each relay that it has read from."""
        where = None if above is None else f"amount > {above}"
        self._arguments = {"relays": urls, "where": where, "start": start, "outage_timeout_s": BOUND_S}
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self):
        try:
            with RelayReader(self.topics, **self._arguments) as reader:
                while not self._stop.is_set():
                    self.events += reader.poll_batch(1000, 1)
                    if self.relays[-1:] != [reader.relay]:
                        self.relays.append(reader.relay)
        except Exception as error:
            self.failure = error

    def close(self):
        self._stop.set()
        self._thread.join(BOUND_S)
