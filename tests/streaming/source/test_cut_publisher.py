"""A trigger's cuts are sent once by each process, and name their place in the trigger."""

from dataclasses import replace
from types import SimpleNamespace

from totalorder.config import make_settings
from totalorder.sequencer.wire.cuts import Cut
from totalorder.sequencer.wire.stamps import Source
from totalorder.streaming.checkpoint.offset_log import BatchEnd
from totalorder.streaming.source import cut_publisher
from totalorder.streaming.source.settings import SourceSettings


def cut_of(begin: BatchEnd, end: BatchEnd) -> Cut:
    sources = [Source("d.control", "id", 0)]
    return Cut.of(
        domain="d", incarnation=1, cut=end.cut, sources=sources, begins=begin.ends[0], ends=end.ends[0], looks=()
    )


def test_each_cut_counts_the_earlier_ones_of_its_trigger(monkeypatch) -> None:
    sent = []
    writer = SimpleNamespace(send=lambda _, headers: sent.append(dict(headers)))
    monkeypatch.setattr(cut_publisher, "LogWriter", lambda *_: writer)
    settings = SourceSettings.of(make_settings(topics=("a",), checkpoint_dir="x", domain="d"), "folder")
    publisher = cut_publisher.CutPublisher(settings, cut_of)
    begin, first, second, third, later = (BatchEnd(cut=cut, ends={0: (cut,)}, times=(cut,)) for cut in range(4, 9))

    publisher.send(begin, first)
    publisher.send(begin, trigger := replace(third, earlier=(first, second)))
    publisher.send(trigger, later)

    found = [(headers["cut"], headers.get("earlier")) for headers in sent]
    assert found == [(b"5", None), (b"6", b"1"), (b"7", b"2"), (b"8", None)]
