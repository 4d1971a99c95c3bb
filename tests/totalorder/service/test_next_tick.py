"""The search for the tick that follows an event."""

from types import SimpleNamespace

from totalorder.kafka.transport import Record
from totalorder.service.bookkeeping import own_topic
from totalorder.service.worker.next_tick import NextTick

TOPIC = "shop.services"
TICK = own_topic.encode("ledger", own_topic.TICK)
POLL_RECORDS = 100


class Log:
    """A Transport for one partition. A record's time is 1,000 plus its offset."""

    def __init__(self, values):
        self._records = [Record(TOPIC, 0, at, b"ledger", value, (), 1_000 + at) for at, value in enumerate(values)]
        self._position = 0
        self.polls = 0

    def beginning_offsets(self, partitions):
        return dict.fromkeys(partitions, 0)

    def end_offsets(self, partitions):
        return dict.fromkeys(partitions, len(self._records))

    def read(self, at, offset):
        self._position = offset

    def position(self, at):
        return self._position

    def poll(self, timeout_s):
        found = self._records[self._position : self._position + POLL_RECORDS]
        self._position += len(found)
        self.polls += 1
        return found

    def stop(self, at):
        pass


def times_after(log, offsets):
    home = SimpleNamespace(names=SimpleNamespace(services=TOPIC))
    settings = SimpleNamespace(name="ledger", home=lambda: home, options={})
    next_tick = NextTick(settings, SimpleNamespace(transport=lambda _: log), lambda: None)
    return [next_tick.time_ms(None, offset) for offset in offsets]


def test_a_backlog_of_ticks_is_read_once():
    log = Log([TICK] * 300)
    assert times_after(log, range(300)) == list(range(1_000, 1_300))
    assert log.polls == 300 // POLL_RECORDS


def test_the_tick_does_not_depend_on_earlier_searches():
    ticks = [3, 4, 99, 350, 351]
    log = Log([TICK if at in ticks else b"junk" for at in range(352)])
    offsets = [0, 4, 0, 5, 100, 4, 100, 351, 200, 350, 99, 3]
    assert times_after(log, offsets) == [1_000 + min(at for at in ticks if at >= offset) for offset in offsets]


def test_a_later_releases_message_after_the_tick_is_not_decoded():
    assert times_after(Log([TICK, b'{"v": 99, "service": "ledger"}']), [0, 0]) == [1_000, 1_000]
