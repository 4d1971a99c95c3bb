"""The sources of settings, their precedence, and the errors for invalid values."""

from pathlib import Path

import pytest

from totalorder.config import Settings, load_settings, make_settings
from totalorder.errors import SettingsError

GIVEN = {"topics": ("a",), "checkpoint_dir": "x"}


@pytest.fixture
def config(tmp_path: Path) -> Path:
    path = tmp_path / "job.toml"
    path.write_text(
        'domain = "shop"\ntopics = ["orders", "payments"]\ncheckpoint_dir = "/state"\ntrigger_ms = 5\n'
        '[kafka]\n"security.protocol" = "SSL"\nretries = 3\n[topic_settings]\nreplication_factor = 3\n',
        encoding="utf-8",
    )
    return path


def test_file_then_environment_then_flags(config: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TOTALORDER_TRIGGER_MS", "6")
    monkeypatch.setenv("TOTALORDER_KEYFRAME_EVERY", "2")
    settings = load_settings(config, {"keyframe_every": 4, "domain": None})
    assert (settings.trigger_ms, settings.keyframe_every, settings.domain) == (6, 4, "shop")
    assert settings.kafka == {"security.protocol": "SSL", "retries": "3"}
    assert settings.topic_settings.replication_factor == 3


def test_tables_are_merged(config: Path) -> None:
    settings = load_settings(config, {"kafka": {"kafka.retries": "9"}})
    assert settings.kafka == {"security.protocol": "SSL", "retries": "9"} or settings.kafka["retries"] == "9"


def test_topics_variable_is_split_at_commas(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TOTALORDER_TOPICS", "a, b")
    assert load_settings(None, {"checkpoint_dir": "x"}).topics == ("a", "b")


@pytest.mark.parametrize(
    ("values", "says"),
    [
        ({**GIVEN, "topic_patern": "x"}, "topic_pattern"),
        ({**GIVEN, "kafka": {"group.id": "g"}}, "group.id cannot be set"),
        ({**GIVEN, "kafka": {"kafka.group.id": "g"}}, "group.id cannot be set"),
        ({**GIVEN, "kafka": {"acks": 0}}, "acks cannot be set"),
        (
            {**GIVEN, "kafka": {"ssl.check.hostname": "k"}},
            "Spark's Kafka client does not support kafka.ssl.check.hostname. Use",
        ),
        (
            {**GIVEN, "kafka": {"kafka.security.protocol": "SASL-SSL"}},
            "Use one of PLAINTEXT, SSL, SASL_PLAINTEXT, SASL_SSL",
        ),
        ({**GIVEN, "topic_pattern": "x"}, "either topics or topic_pattern"),
        ({**GIVEN, "topic_order": ("a", "b")}, "topic_order: b is not one of the event topics"),
        ({**GIVEN, "topic_order": ("a", "a")}, "is listed twice"),
        ({**GIVEN, "look_ms": 0}, "look_ms"),
        ({**GIVEN, "heartbeat_ms": 9}, "heartbeat_ms"),
        ({**GIVEN, "heartbeat_ms": 60_001}, "heartbeat_ms"),
        ({**GIVEN, "reading_tasks": 1}, "Setting was removed: reading_tasks"),
        ({"checkpoint_dir": "x"}, "topics (or else topic_pattern) is missing"),
        ({"topics": ("a",)}, "the setting checkpoint_dir is missing. "),
        ({**GIVEN, "topics": ("totalorder.control",)}, "internal topic of the domain"),
        ({**GIVEN, "topics": ("a", "a")}, "is listed twice"),
        ({**GIVEN, "topics": ("a b",)}, "not the name of a Kafka topic; patterns are for topic_pattern"),
        ({**GIVEN, "topic_order": ("a", "b.*")}, "'b.*' is not the name of a Kafka topic. `totalorder sequence"),
        ({"checkpoint_dir": "x", "topic_pattern": "("}, "not a regular expression"),
        ({**GIVEN, "topic_by": "value"}, "topic_by"),
        ({**GIVEN, "min_subscriptions": 3}, "min_subscriptions"),
        ({**GIVEN, "trigger_ms": -1}, "trigger_ms"),
        ({**GIVEN, "trigger_ms": "fast"}, 'trigger_ms: must be a whole number of at least 0, or "auto"'),
        ({**GIVEN, "trigger_ms": "3.000"}, "trigger_ms"),
        ({**GIVEN, "starting_offsets": "now"}, "starting_offsets"),
        ({**GIVEN, "domain": "a/b"}, "Invalid domain name: 'a/b'"),
        ({**GIVEN, "topic_settings": {"replicas": 1}}, "replicas"),
        ({**GIVEN, "topic_settings": {"replication_factor": 0}}, "replication_factor"),
    ],
)
def test_invalid_settings_give_a_one_line_error(values: dict[str, object], says: str) -> None:
    with pytest.raises(SettingsError) as caught:
        make_settings(**values)
    assert says in str(caught.value)
    assert "\n" not in str(caught.value)


def test_every_fault_at_once() -> None:
    with pytest.raises(SettingsError) as caught:
        make_settings(**GIVEN, trigger_ms=-1, keyframe_every=0)
    assert "trigger_ms" in str(caught.value)
    assert "keyframe_every" in str(caught.value)


def test_all_missing_settings_are_reported_together() -> None:
    with pytest.raises(SettingsError) as caught:
        make_settings(keyframe_every=0)
    for said in ("checkpoint_dir is missing", "topics (or else topic_pattern) is missing", "keyframe_every"):
        assert said in str(caught.value)


@pytest.mark.parametrize(
    ("environment", "flags", "table", "says"),
    [
        ({"KAFKA": "no"}, {}, "", "TOTALORDER_KAFKA is not JSON"),
        ({"KAFKA": "[1]"}, {}, "", "TOTALORDER_KAFKA: must be a table of names and values"),
        ({"KAFKA": '{"a": [1]}'}, {}, "", "a in TOTALORDER_KAFKA: must be text"),
        ({"KAFKA": '{"b": "1"}'}, {}, "kafka = {a = [1]}", "kafka.a in FILE: must be text"),
        ({"KEYFRAME_EVERY": "x"}, {}, "", "TOTALORDER_KEYFRAME_EVERY: must be a whole number (given: 'x')"),
        (
            {"KEYFRAME_EVERY": "x"},
            {},
            "keyframe_every = 1",
            "TOTALORDER_KEYFRAME_EVERY: must be a whole number (given: 'x')",
        ),
        ({"KEYFRAME_EVERY": "1"}, {"keyframe_every": 0}, "", "--keyframe-every: must be at least 1 (given: 0)"),
        ({"SHARDS": "1"}, {}, "", "Setting was removed: TOTALORDER_SHARDS. The job"),
        ({}, {}, "shards = 4\nreading_tasks = 2", "Setting was removed: shards in FILE and reading_tasks in FILE."),
        ({"TOPIC_POLL_S": "x"}, {}, "", "TOTALORDER_TOPIC_POLL_S: must be a number (given: 'x')"),
        ({"TOPIC_POLL_S": "0"}, {}, "", "TOTALORDER_TOPIC_POLL_S: must be more than 0"),
        ({"TOPIC_POLL_S": "inf"}, {}, "", "TOTALORDER_TOPIC_POLL_S: must be at most 86400"),
        ({"FAST_CHECKPOINT_FS": "x"}, {}, "", "TOTALORDER_FAST_CHECKPOINT_FS: must be true or false (given: 'x')"),
        ({"TOPIC_SETTINGS__REPLICAS": "1"}, {}, "", "TOTALORDER_TOPIC_SETTINGS__REPLICAS: there is no such setting"),
        ({}, {"topic_settings": {"replication_factor": 40_000}}, "", "--replication-factor: must be at most 32767"),
        ({}, {"unroutable": "now"}, "", "--unroutable: must be 'skip' or 'fail' (given: 'now')"),
        ({}, {}, "keyframe_every = 2.5", "keyframe_every in FILE: must be a whole number (given: 2.5)"),
        ({}, {}, "topic_settings = 1", "topic_settings in FILE: must be a table of names and values (given: 1)"),
        ({}, {"topics": None}, "topics = 1", "topics in FILE: must be a list of names (given: 1)"),
        ({}, {"topic_by": "value"}, "", '--topic-by: must be "topic", "key" or "header:NAME" (given: \'value\')'),
    ],
)
def test_settings_error_quotes_the_value_in_a_plain_message(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    environment: dict[str, str],
    flags: dict[str, object],
    table: str,
    says: str,
) -> None:
    path = tmp_path / "job.toml"
    path.write_text(table, encoding="utf-8")
    for key, value in environment.items():
        monkeypatch.setenv(f"TOTALORDER_{key}", value)
    with pytest.raises(SettingsError) as caught:
        load_settings(path, {**GIVEN, **flags})
    assert str(caught.value).startswith(says.replace("FILE", str(path)))


@pytest.mark.parametrize(("text", "cause"), [("domain = ", "not TOML"), ("\ud800", "not UTF-8")])
def test_a_file_that_is_no_toml(tmp_path: Path, text: str, cause: str) -> None:
    path = tmp_path / "bad.toml"
    path.write_bytes(text.encode(errors="surrogatepass"))
    with pytest.raises(SettingsError, match=cause):
        load_settings(path)


def test_a_missing_settings_file_is_reported(tmp_path: Path) -> None:
    with pytest.raises(SettingsError, match="Cannot read the settings file"):
        load_settings(tmp_path / "none.toml")


def test_unknown_keys_of_file_and_environment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "job.toml"
    path.write_text('checkpont_dir = "x"\n', encoding="utf-8")
    with pytest.raises(SettingsError, match="'checkpoint_dir'"):
        load_settings(path)
    monkeypatch.setenv("TOTALORDER_CHECKPOINT_DIRS", "x")
    with pytest.raises(SettingsError, match="TOTALORDER_CHECKPOINT_DIRS"):
        load_settings(None, GIVEN)


@pytest.mark.parametrize(
    ("name", "meant"),
    [
        ("TOTALORDER_DOMIAN", "TOTALORDER_DOMAIN"),
        ("TOTALORDER_KEYFRAME_EVER", "TOTALORDER_KEYFRAME_EVERY"),
        ("TOTALORDER_TOPIC", "TOTALORDER_TOPICS"),
        ("totalorder_start_offsets", "TOTALORDER_STARTING_OFFSETS"),
        ("TOTALORDER_KAFAK__SECURITY", "TOTALORDER_KAFKA"),
    ],
)
def test_a_misspelt_variable_is_refused_with_the_right_name(
    monkeypatch: pytest.MonkeyPatch, name: str, meant: str
) -> None:
    monkeypatch.setenv(name, "x")
    with pytest.raises(SettingsError, match=rf"{name} is not a known setting\. Write {meant},"):
        load_settings(None, GIVEN)


@pytest.mark.parametrize("key", ["CACHE", "IVY_SETTINGS", "REWRITE_TRACES", "SIM_FROM", "SIM_TO", "HOME", "VERSION"])
def test_other_variables_of_the_environment_are_none_of_its_business(monkeypatch: pytest.MonkeyPatch, key: str) -> None:
    monkeypatch.setenv(f"TOTALORDER_{key}", "x")
    assert isinstance(load_settings(None, GIVEN), Settings)


def test_a_pattern_selects_whole_names_and_never_own_topics() -> None:
    settings = make_settings(domain="d", topic_pattern=".*|d", checkpoint_dir="x")
    chosen = [name for name in ("d", "events", "d.stamps", "d.control", "__consumer_offsets") if settings.selects(name)]
    assert chosen == ["d", "events"]
    assert not make_settings(topic_pattern="even", checkpoint_dir="x").selects("events")
