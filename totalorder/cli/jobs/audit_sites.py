"""Collects the evidence for `totalorder audit --federation`: each site's tables, and the seals from Kafka."""

from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager

from totalorder.cli.jobs.tables import lazy_session
from totalorder.cli.options import notice_if_slow
from totalorder.common.user_input import expand_home
from totalorder.errors import SettingsError
from totalorder.sequencer.wire.names import valid_id
from totalorder.sinks.audit.query.root import check_root
from totalorder.sites.audit import FederationAuditor, open_tables, read_kafka
from totalorder.sites.federation import Federation, Site

_SET_LINEAGE = "Set each site's lineage in the federation file to the root that `totalorder lineage` writes to there"


@contextmanager
def federation_auditor(path: str, spark: Mapping[str, str], allow_gaps: Collection[str]) -> Iterator[FederationAuditor]:
    """Opens the tables of the sites that have some. Raises SettingsError if none has."""
    for id_ in allow_gaps:
        if not valid_id(id_):
            raise SettingsError(f"Invalid subscriber id: --allow-gaps {id_!r:.200}")
    federation = Federation.load(path)
    roots: dict[str, str] = {}
    unreadable: dict[str, str] = {}
    for site in federation.sites:
        with _noting(site.name, unreadable):
            roots[site.name] = _root_of(site)
    _require_some(roots, unreadable)

    with notice_if_slow("Reading the seals …"):
        kafka = read_kafka(federation)

    # The session needs the file system libraries if any root is a URI.
    with lazy_session(max(roots.values(), key=lambda root: "://" in root), spark) as (_, started):
        session, tables = started(), {}
        for name, root in roots.items():
            with _noting(name, unreadable):
                tables[name] = open_tables(session, root)
        _require_some(tables, unreadable)
        with notice_if_slow("Reading the tables …"):
            auditor = FederationAuditor(session, federation.ranks, tables, kafka, unreadable, allow_gaps)
        yield auditor


def _root_of(site: Site) -> str:
    if not site.lineage:
        raise SettingsError("the federation file gives it no lineage")
    root = expand_home(site.lineage)
    check_root(root)
    return root


@contextmanager
def _noting(site: str, unreadable: dict[str, str]) -> Iterator[None]:
    try:
        yield
    except SettingsError as error:
        unreadable[site] = error.what.removeprefix("--tables: ")


def _require_some(readable: Collection[str], unreadable: Mapping[str, str]) -> None:
    if not readable:
        reasons = "; ".join(f"{site}: {reason}" for site, reason in unreadable.items())
        raise SettingsError(f"No site has lineage tables ({reasons})", remedy=_SET_LINEAGE)
