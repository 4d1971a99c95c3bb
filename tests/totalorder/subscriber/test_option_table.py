"""The table of options classifies every option of every consumer, and the consumers refuse what it says."""

import inspect
import re
from datetime import UTC, datetime
from functools import partial

import pytest
import typer

import totalorder as to
from totalorder.cli.app import build_app
from totalorder.export.settings import ExportSettings, load_export_settings
from totalorder.relay import RelayReader
from totalorder.subscriber import option_table as table
from totalorder.subscriber.option_table import COMBINATIONS, OPTIONS, VALUES, Kind
from totalorder.subscriber.refusals import refused_combination

EXPORTS = (Kind.EXPORT, Kind.FEDERATION_EXPORT, Kind.CDC_EXPORT)


def arguments(*functions):
    names = {name for function in functions for name in inspect.signature(function).parameters}
    return names - {"self", "handler", "options"}


def options_of(kind):
    """Return the names that the kind's constructor or settings accept."""
    if kind in (Kind.SUBSCRIBER, Kind.FEDERATION_SUBSCRIBER):
        return arguments(to.Subscriber.__init__, to.Subscriber.run, to.AsyncSubscriber.run)
    if kind is Kind.SERVICE:
        return arguments(to.Service.__init__, to.Subscriber.__init__, to.Subscriber.run)
    if kind in (Kind.READER, Kind.FEDERATION_READER):
        return arguments(to.Reader.__init__)
    if kind is Kind.RELAY_READER:
        return arguments(RelayReader.__init__)
    if kind is Kind.TRANSACTIONS:
        return arguments(to.cdc.Transactions.__init__, to.Subscriber.__init__)
    if kind in EXPORTS:
        return {table.SETTINGS.get(name, name) for name in ExportSettings.model_fields}
    return {*table.DATAFRAME_OPTIONS.values(), "bootstrap_servers", "kafka"}


def parameters_of(name):
    command = typer.main.get_command(build_app())
    for word in name.split():
        command = command.commands[word]
    return {table.SETTINGS.get(each.name, each.name) for each in command.params}


def classified(kind):
    shared = {name for name, row in OPTIONS.items() if kind in {*row.takes, *row.refused, *row.ignored}}
    return shared.union(*(names for kinds, names in table.OWN_OPTIONS.items() if kind in kinds))


@pytest.mark.parametrize("kind", Kind)
def test_every_option_is_classified(kind):
    assert options_of(kind) - classified(kind) == set(), "add these to totalorder/subscriber/option_table.py"


@pytest.mark.parametrize("kind", Kind)
def test_a_kind_has_every_option_that_it_is_said_to_take(kind):
    accepted = options_of(kind) | (parameters_of("export") if kind in EXPORTS else set())
    assert {name for name, row in OPTIONS.items() if kind in row.takes} - accepted == set()


@pytest.mark.parametrize("name", table.COMMANDS)
def test_every_flag_is_classified(name):
    command, parameters = table.COMMANDS[name], parameters_of(name)
    assert set(command.own) <= parameters
    for kind in command.kinds:
        assert parameters - classified(kind) - set(command.own) == set(), kind


def test_each_cell_has_one_meaning_and_combinations_name_known_features():
    for name, row in {**OPTIONS, **VALUES}.items():
        kinds = [*row.takes, *row.refused, *row.ignored]
        assert len(kinds) == len(set(kinds)), name
    assert {name for each in COMBINATIONS for name in (*each.features, *each.unless)} <= {*OPTIONS, *table.FEATURES}


def test_no_combination_is_hidden_by_an_earlier_one():
    for combination in COMBINATIONS:
        features = {*combination.features, *(["live"] if "positions" in combination.features else [])}
        assert refused_combination(features) == combination


# --- the refusals -----------------------------------------------------------------------------------------------------

SITES = {"federation": "missing.toml"}
CONSTRUCTORS = {
    Kind.SERVICE: partial(to.Service, "x", models=[], database="sqlite:///unused.db", domain="d"),
    Kind.SUBSCRIBER: partial(to.Subscriber, ["a"], id="x", domain="d"),
    Kind.READER: partial(to.Reader, ["a"], domain="d"),
    Kind.FEDERATION_SUBSCRIBER: partial(to.Subscriber, ["a"], id="x", **SITES),
    Kind.FEDERATION_READER: partial(to.Reader, ["a"], **SITES),
    Kind.TRANSACTIONS: partial(to.cdc.Transactions, {"shop": ["public.a"]}, id="x", domain="d"),
}
EXAMPLES = {
    **dict.fromkeys(("max_wait_ms", "max_buffered_events", "max_unconfirmed", "lease_s"), 5),
    **dict.fromkeys(("topics", "kafka_topics", "skip", "exclude"), ("a.b",)),
    "on_lost": "skip",
    "wait_for": "all",
    "initial": "earliest",
    "until": "now",
    "standby": True,
    "kafka": {"client.id": "x"},
    "positions": to.SqlitePositions("unused.db"),
}
REFUSED = [(kind, name) for name, row in OPTIONS.items() for kind in Kind if kind in row.refused]


@pytest.fixture(autouse=True)
def _no_connections(monkeypatch):
    def connect(*_):
        pytest.fail("the options were accepted")

    monkeypatch.setattr("totalorder.subscriber.api.domain_source.DomainSource._connect", connect)


@pytest.mark.parametrize(("kind", "name"), [each for each in REFUSED if each[0] in CONSTRUCTORS and each[1] != "token"])
def test_a_constructor_refuses_before_it_connects(kind, name):
    with pytest.raises(to.SettingsError, match=name) as raised:
        CONSTRUCTORS[kind](**{name: EXAMPLES.get(name, "x")})
    assert raised.value.remedy == OPTIONS[name].refused[kind].remedy


def test_transactions_refuses_a_group_whose_offsets_it_would_overwrite():
    with pytest.raises(to.SettingsError, match="Transactions does not take the argument group_id"):
        CONSTRUCTORS[Kind.TRANSACTIONS](group_id="replicas")
    with pytest.raises(pytest.fail.Exception, match="accepted"):
        CONSTRUCTORS[Kind.TRANSACTIONS](group_id=None)


@pytest.mark.parametrize(
    "name", ["pattern", "where", "on_lost", "group_id", "federation", "verify", "a point in the order"]
)
def test_a_cdc_export_refuses(name):
    flags = {"id": "x", "to": "out", "cdc": "shop"}
    given = {"group_id": {"group": "x"}, "verify": {}, "a point in the order": {"start": "now"}}
    with pytest.raises(to.SettingsError, match="Not available with --cdc") as raised:
        load_export_settings(None, flags | given.get(name, {name: EXAMPLES.get(name, "x")}), verifies=name == "verify")
    assert raised.value.remedy == {**OPTIONS, **VALUES}[name].refused[Kind.CDC_EXPORT].remedy


@pytest.mark.parametrize("name", ["start", "initial"])
def test_a_federation_refuses_a_time_of_publication(name):
    with pytest.raises(to.SettingsError, match=f"Not available with federation=: {name} = published:"):
        to.Subscriber(["a"], id="x", **SITES, **{name: to.Published(datetime.now(UTC))})


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"standby": True, "start": "earliest"}, "A standby cannot have start=earliest"),
        ({"standby": True, "transport": object()}, "A standby needs a Kafka client"),
        ({"live": True, "transport": object()}, "needs live_transport="),
        ({"kafka_topics": ["a"]}, "kafka_topics needs live=True"),
        ({"max_buffered_events": 5}, "max_buffered_events needs live=True"),
        ({"live": True, "max_wait_ms": 5, "positions": EXAMPLES["positions"]}, "positions= cannot be used with"),
    ],
)
def test_a_subscriber_refuses_a_combination_before_it_connects(given, message):
    with pytest.raises(to.SettingsError, match=re.escape(message)):
        CONSTRUCTORS[Kind.SUBSCRIBER](**given)
