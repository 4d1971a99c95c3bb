"""How an export treats `<domain>.services`, in which services order their ticks and commands. It does no I/O."""

from collections.abc import Collection, Mapping
from typing import Any

from totalorder.sequencer.wire.names import DomainTopics
from totalorder.subscriber.api.selection import Selection


def services_of(source: Mapping[str, Any]) -> frozenset[str]:
    """Returns the services' Kafka topics that an export copies. `source` is the result of `ExportSettings.source`."""
    if "federation" in source:
        return frozenset(DomainTopics(domain=site.domain).services for site in source["federation"].sites)
    return frozenset({DomainTopics(domain=source["domain"]).services}).intersection(source["topics"] or ())


def always_pass(selection: Selection, services: Collection[str]) -> None:
    """Makes the events of these topics pass, whatever `--where` is."""
    selection.overrule = lambda topic, _: True if topic in services else None
