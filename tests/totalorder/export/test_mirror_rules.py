"""The rules by which exports mirror a site's history, on a list that stands for the home's topic."""

import pytest

from totalorder.export.history import MIRROR, SEAL, Progress, mark_of, may_need_own_seal, seal_record
from totalorder.kafka.transport import Record
from totalorder.sites.core.membership import NEVER, Absence
from totalorder.subscriber.api.ordered_records import SITE

SEALED, REJOINED = [Absence(10, NEVER)], [Absence(10, 20)]


def source(*offsets):
    return [Record("h", 0, offset, b"ledger", b"%d" % offset, (("own", b"x"),), 1) for offset in offsets]


def stored(write):
    return Record("h", 0, 0, write.key, write.value, tuple(write.headers), 1)


def after(*writes):
    progress = Progress("us")
    for write in writes:
        progress.note(stored(write))
    return progress


def test_a_copy_is_unchanged_but_for_its_site_and_its_mark():
    (copy,) = after().copies(source(3), "one", 0)
    assert (copy.key, copy.value, copy.headers[:2]) == (b"ledger", b"3", (("own", b"x"), (SITE, b"us")))


def test_neither_copies_nor_seal_records_are_mirrored():
    writes = [*after().copies(source(3), "one", 0), seal_record("us", 1), seal_record(None, 1)]
    assert Progress("eu").copies(map(stored, writes), "one", 0) == []


def test_only_another_sites_seal_record_names_a_site():
    assert seal_record("us", 1)[:2] == seal_record(None, 1)[:2] == (None, SEAL)
    assert dict(seal_record("us", 1).headers)[SITE] == b"us"
    assert SITE not in dict(seal_record(None, 1).headers)


def test_it_resumes_after_the_furthest_copy_of_the_same_topic():
    copies = after().copies(source(0, 1, 2), "one", 0)
    progress = after(*copies, copies[1], *Progress("ap").copies(source(7), "one", 0))
    assert [copy.value for copy in progress.copies(source(1, 2, 3), "one", 0)] == [b"3"]
    assert (progress.next_offset("one"), progress.next_offset("recreated")) == (3, None)
    assert len(progress.copies(source(0), "recreated", 0)) == 1


@pytest.mark.parametrize(("absences", "then"), [(SEALED, "wait"), (REJOINED, "copy"), ([*REJOINED, *SEALED], "wait")])
def test_a_seal_is_marked_once_even_if_the_site_has_rejoined_since(absences, then):
    copies = after().copies(source(0), "one", 0)
    assert after(*copies).next_step([]) == "copy"
    assert after(*copies).next_step(absences) == "seal"
    progress = after(*copies, seal_record("us", len(absences)))
    assert (progress.next_step(absences), progress.next_offset("one")) == (then, None)


def test_an_export_waits_for_a_seal_that_only_another_one_knows():
    assert after(seal_record("us", 1)).next_step([]) == "wait"


def test_a_late_copy_from_before_the_seal_is_forgotten_again():
    assert after(seal_record("us", 1), *after().copies(source(5), "one", 0)).next_step(SEALED) == "seal"


def test_a_late_seal_record_makes_all_copies_since_the_rejoin_repeat():
    seal = seal_record("us", 1)
    (first,) = after(seal).copies(source(5), "one", 1)
    (second,) = after(seal, first).copies(source(6), "one", 1)
    assert after(seal, first, second).next_step(REJOINED) == "copy"
    assert after(seal, first, seal).next_offset("one") is None
    assert after(seal, first, seal, second).next_step(REJOINED) == "seal"
    assert after(seal, first, seal, second, seal, first).next_step(REJOINED) == "copy"


@pytest.mark.parametrize("value", [None, b"{", b"1", b"[]", b'{"seals":"1"}', b'{"seals":1,"topic_id":"one"}'])
def test_an_invalid_mark_is_ignored(value):
    assert mark_of(Record("h", 0, 0, None, None, ((SITE, b"us"), (MIRROR, value)), 1), "us") is None


@pytest.mark.parametrize(
    ("absences", "oldest_ms", "is_needed"),
    [(SEALED, None, True), (SEALED, 15, True), (REJOINED, 10, True), (REJOINED, 11, False), (REJOINED, None, False)],
)
def test_a_topic_that_starts_after_a_past_seal_of_its_home_needs_no_seal_record(absences, oldest_ms, is_needed):
    assert may_need_own_seal(absences[-1], oldest_ms) is is_needed
