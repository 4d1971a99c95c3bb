"""Reads and validates a federation file, `sites.toml`."""

import os
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Self

from totalorder.common.user_input import expand_locations
from totalorder.errors import SettingsError
from totalorder.kafka.config import check_settings, server_list
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.settings.config_file import leaves, read_tables
from totalorder.sites.core.position import MAX_RANK, MAX_SITES, NAME
from totalorder.subscriber.validation import checked_topics

_SITE_KEYS = ("rank", "domain", "bootstrap_servers", "kafka", "lineage")


@dataclass(frozen=True, kw_only=True)
class Site:
    """One domain of a federation.

    Attributes:
        name: The name that topics such as "eu/orders" use.
        rank: The site's place among slices with equal times. It never changes.
        domain: The name of the domain.
        bootstrap_servers: The Kafka brokers, as comma-separated `host:port` pairs.
        kafka: Kafka client settings for this site, by their Java names.
        lineage: The root of the site's lineage tables, for `totalorder audit`.
    """

    name: str
    rank: int
    domain: str
    bootstrap_servers: str
    kafka: Mapping[str, str] = field(default_factory=dict, repr=False)
    lineage: str | None = None

    def __post_init__(self) -> None:
        _check_name("site", self.name)
        if type(self.rank) is not int or not 0 <= self.rank <= MAX_RANK:
            raise SettingsError(
                f"Invalid rank: site {self.name!r} has {self.rank!r:.40}", remedy=f"Use an integer from 0 to {MAX_RANK}"
            )
        texts = {"domain": self.domain, "bootstrap_servers": self.bootstrap_servers, "lineage": self.lineage or ""}
        for key, value in texts.items():
            if not isinstance(value, str):
                raise SettingsError(f"Invalid {key}: site {self.name!r} has {value!r:.40}", remedy="Use a string")
        try:
            DomainTopics(domain=self.domain)
            server_list(self.bootstrap_servers)
            check_settings(self.kafka)
        except SettingsError as error:
            raise SettingsError(f"{error.what} (site {self.name!r})", remedy=error.remedy) from None

    @property
    def membership_topic(self) -> str:
        """The topic that lists the federation's sites and their seals."""
        return f"{self.domain}.sites"


@dataclass(frozen=True, kw_only=True)
class Federation:
    """A list of sites that share one order. Pass it, or the path of its file, as `federation=`.

    Attributes:
        name: The name of the federation.
        sites: The sites, in order of rank.

    Raises:
        SettingsError: A name is invalid, or two sites have the same name, rank or domain.
    """

    name: str
    sites: tuple[Site, ...]

    def __post_init__(self) -> None:
        _check_name("federation", self.name)
        if not 0 < len(self.sites) <= MAX_SITES:
            raise SettingsError(f"Invalid number of sites: got {len(self.sites)}, but the limits are 1 and {MAX_SITES}")
        object.__setattr__(self, "sites", tuple(sorted(self.sites, key=lambda site: site.rank)))
        seen: dict[tuple[str, object], Site] = {}
        for site in self.sites:
            brokers = [("domain and broker", (site.domain, server)) for server in server_list(site.bootstrap_servers)]
            for key in [("name", site.name), ("rank", site.rank), *brokers]:
                if (other := seen.setdefault(key, site)) is not site:
                    phrase = "Duplicate rank" if key[0] == "rank" else "Site listed twice"
                    raise SettingsError(
                        f"{phrase}: {other.name!r} and {site.name!r} have the same {key[0]}",
                        remedy="List each domain once, with its own name and rank",
                    )

    @classmethod
    def load(cls, source: "str | os.PathLike[str] | Federation") -> "Federation":
        """Read a federation file.

        Args:
            source: The path of the file. A Federation is returned as it is.

        Returns:
            The federation.

        Raises:
            SettingsError: The file cannot be read or is invalid.
        """
        if isinstance(source, Federation):
            return source
        if not isinstance(source, str | os.PathLike):
            raise SettingsError(f"Invalid federation: {source!r:.80}", remedy="Pass the path of a federation file")
        try:
            table, _ = read_tables(Path(source))
        except SettingsError as error:
            if twice := re.search(r"Cannot declare \('sites', ('[\w-]+')\) twice", error.what):
                raise SettingsError(f"Site listed twice: {twice[1]} in {source}", remedy="Remove one") from None
            raise
        try:
            return cls._of(table)
        except SettingsError as error:
            raise SettingsError(f"{error.what}, in {source}", remedy=error.remedy) from None

    @classmethod
    def _of(cls, table: Mapping[str, Any]) -> Self:
        _check_keys("the file", table, ("name", "sites"), required=2)
        if not isinstance(table["sites"], dict):
            raise SettingsError("Invalid sites: it is not a table", remedy="Write a [sites.NAME] table for each site")
        return cls(name=table["name"], sites=tuple(_site(name, keys) for name, keys in table["sites"].items()))

    @property
    def ranks(self) -> dict[str, int]:
        """The rank of each site, by name, in order of rank."""
        return {site.name: site.rank for site in self.sites}

    def site(self, name: str) -> Site:
        """Return the site with this name. Raises SettingsError if there is none."""
        for site in self.sites:
            if site.name == name:
                return site
        raise SettingsError(
            f"Unknown site: federation {self.name!r} has no site {name!r:.80}",
            remedy=f"Use one of {', '.join(self.ranks)}",
        )

    def topics_by_site(self, topics: Iterable[str]) -> dict[str, frozenset[str]]:
        """Group topic names by site. "eu/orders" is at one site, and "orders" or "*/orders" at all of them."""
        found: dict[str, set[str]] = {}
        for name in checked_topics(topics):
            prefix, slash, topic = name.partition("/")
            if not slash:
                prefix, topic = "*", name
            checked_topics([topic])
            for site in self.sites if prefix == "*" else [self.site(prefix)]:
                found.setdefault(site.name, set()).add(topic)
        return {site: frozenset(names) for site, names in found.items()}


def service_topics(federation: Federation) -> frozenset[str]:
    """Return the name `SITE/<domain>.services` of each site."""
    return frozenset(f"{site.name}/{DomainTopics(domain=site.domain).services}" for site in federation.sites)


def _site(name: str, table: object) -> Site:
    _check_keys(f"site {name!r:.80}", table, _SITE_KEYS, required=3)
    assert isinstance(table, dict)
    kafka = table.get("kafka", {})
    if not isinstance(kafka, dict):
        raise SettingsError(f"Invalid kafka: site {name!r:.80} needs a table of client settings")
    fields: dict[str, Any] = table | {"kafka": expand_locations(_flat(kafka))}
    return Site(name=name, **fields)


def _flat(table: Mapping[str, Any]) -> dict[str, str]:
    """Restore dotted names such as `security.protocol`, which TOML parses as nested tables."""
    values = {".".join(parts): value for parts, value in leaves(table) if value != {}}
    return {name: str(value).lower() if isinstance(value, bool) else str(value) for name, value in values.items()}


def _check_keys(where: str, table: object, keys: tuple[str, ...], *, required: int) -> None:
    if not isinstance(table, dict):
        raise SettingsError(f"Invalid site: {where} is not a table", remedy="Write a [sites.NAME] table for each site")
    if unknown := sorted(table.keys() - keys):
        raise SettingsError(f"Unknown setting: {where} has {unknown[0]!r:.80}", remedy=f"Use {', '.join(keys)}")
    if missing := [key for key in keys[:required] if key not in table]:
        raise SettingsError(f"Missing setting: {where} has no {missing[0]}")


def _check_name(kind: str, name: object) -> None:
    if not isinstance(name, str) or not re.fullmatch(NAME, name):
        raise SettingsError(
            f"Invalid {kind} name: {name!r:.80}", remedy="Use 1 to 32 letters, digits and inner hyphens"
        )
