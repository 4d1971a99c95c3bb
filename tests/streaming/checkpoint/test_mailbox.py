"""Tests the messages between the driver and the source's process."""

from totalorder.config import make_settings
from totalorder.streaming.checkpoint.domain_record import DomainRecord
from totalorder.streaming.checkpoint.mailbox import SourceMailbox


def test_the_mailbox_passes_state_between_driver_and_source() -> None:
    driver = SourceMailbox.make()
    source = SourceMailbox(str(driver.folder))
    try:
        record = DomainRecord.begin(make_settings(topics=("a",), checkpoint_dir="x"), topics=[], own_ids={})
        driver.give_record(record)
        assert source.record() == record
        before = source.version()
        assert source.version() == before
        driver.give_record(record.admitting({"a": "id-a"}))
        assert source.version() != before
        assert source.record().event_topics == {"a"}
        assert not driver.first_trigger_over.exists()
        source.first_trigger_over.touch()
        assert driver.first_trigger_over.exists()
        assert source.limit(5) == 5
        driver.give_limit(7)
        assert source.limit(5) == 7
        assert driver.looks() == {}
        source.report_sampling({"longest_ms": 7})
        source.report_sampling({"longest_ms": 8})
        assert driver.looks() == {"longest_ms": 8}
    finally:
        driver.remove()
    assert not driver.folder.exists()
    driver.remove()
