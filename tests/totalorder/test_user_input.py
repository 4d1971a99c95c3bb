"""Settings and key files as editors save them and people type them: the clean result, or an error with the cause."""

import pytest

from totalorder.config import load_settings
from totalorder.errors import SettingsError
from totalorder.settings.control_keys import keys_in, read_keys, write_new_pair
from totalorder.sinks.settings import load_lineage_settings

SEQUENCER = 'topics = ["orders"]\ncheckpoint_dir = "cp"\n'
ENCODINGS = ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"]
KEY = "k" * 32


@pytest.fixture(params=[(load_settings, SEQUENCER), (load_lineage_settings, 'tables = "t"\n')], ids=["job", "lineage"])
def load(request, tmp_path):
    """Loads either job's settings from a file with the required settings and some more text."""
    loader, required = request.param

    def loaded(text="", *, encoding="utf-8", mark="", **flags):
        (tmp_path / "job.toml").write_bytes((mark + required + text).encode(encoding))
        return loader(tmp_path / "job.toml", flags)

    return loaded


@pytest.fixture
def home(tmp_path, monkeypatch):
    (tmp_path / "home").mkdir()
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    return tmp_path / "home"


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_settings_with_a_byte_order_mark(load, encoding):
    assert load('# ü\r\ndomain = "shop"\r\n', encoding=encoding, mark="\ufeff").domain == "shop"


def test_settings_in_a_windows_code_page(load):
    with pytest.raises(SettingsError, match="UTF-8"):
        load('master = "ü"\n', encoding="cp1252")


@pytest.mark.parametrize(("mark", "encoding"), [("", "utf-8"), *(("\ufeff", e) for e in ENCODINGS)])
def test_a_key_file_with_any_comment(tmp_path, mark, encoding):
    (tmp_path / "keys").write_bytes(f"{mark}# Schlüssel \u2013 shop\r\n{KEY}\r\n".encode(encoding))
    assert read_keys(str(tmp_path / "keys")) == (KEY,)


def test_the_text_of_a_key_file_with_a_byte_order_mark():
    assert keys_in(f"\ufeff# shop\n{KEY}\n") == (KEY,)


def test_dotted_names_need_no_quotes(load):
    text = '[kafka]\nsecurity.protocol = "SSL"\nlinger.ms = 5\n[spark]\nspark.ui.enabled = false\n'
    settings = load(text, kafka={"linger.ms": "7"})
    assert settings.kafka == {"security.protocol": "SSL", "linger.ms": "7"}
    assert settings.spark == {"spark.ui.enabled": "false"}


@pytest.mark.parametrize("servers", ['["a:1", "b:2"]', """'["a:1", "b:2"]'"""])
def test_servers_as_a_list(load, servers):
    assert load(f"bootstrap_servers = {servers}").bootstrap_servers == "a:1,b:2"


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ('[spark]\ncontrol_key_file = "keys"', r"control_key_file .* Move it above \[spark\]"),
        ('[kafka]\ncontrol-key-file = "keys"', r"control-key-file .* Move it above \[kafka\]"),
        ("[spark]\nreplication_factor = 3", r"Move it under \[topic_settings\]"),
        ('[kafka]\nlinger.ms = 1\n"linger.ms" = 2', "Duplicate setting: linger.ms"),
        ('spark.driver.memory = "2g"', '"spark.driver.memory"'),
        pytest.param("a = " + "[" * 100_000, "100 levels", id="arrays"),
        pytest.param("a = " + "{a = " * 100_000, "100 levels", id="tables"),
        pytest.param("a" + ".a" * 2_000 + " = 1", "100 levels", id="dots"),
        pytest.param("#" * 4_000_001, "4,000,000 bytes", id="size"),
    ],
)
def test_a_mistake_in_the_file_is_named(load, text, says):
    with pytest.raises(SettingsError, match=says):
        load(text)


def test_paths_in_the_home_directory(home, monkeypatch):
    (home / "job.toml").write_text(
        'topics = ["a"]\ncheckpoint_dir = "~/cp"\n[kafka]\n"ssl.truststore.location" = "~/ca"'
    )
    monkeypatch.setenv("TOTALORDER_CONTROL_KEY_FILE", "~/keys")
    settings = load_settings(type(home)("~/job.toml"))
    assert (settings.checkpoint_dir, settings.control_key_file) == (f"{home}/cp", f"{home}/keys")
    assert settings.kafka == {"ssl.truststore.location": f"{home}/ca"}
    assert load_lineage_settings(None, {"tables": "~/t"}).root == f"{home}/t"
    write_new_pair("~/keys", "billing")
    assert read_keys("~/keys") == read_keys(f"{home}/keys")


def test_an_existing_checkpoint_in_a_directory_named_tilde_stays_in_use(home):
    (home.parent / "~" / "cp").mkdir(parents=True)
    assert load_settings(None, {"topics": "a", "checkpoint_dir": "~/cp"}).checkpoint_dir == "~/cp"


@pytest.mark.parametrize(
    ("name", "says"),
    [
        ("TOTALORDER_KAFKA_SECURITY_PROTOCOL", 'TOTALORDER_KAFKA=.*"security.protocol"'),
        ("TOTALORDER_KAFKA__SASL_MECHANISM", 'TOTALORDER_KAFKA=.*"sasl.mechanism"'),
        ("TOTALORDER_SECURITY_PROTOCOL", 'TOTALORDER_KAFKA=.*"security.protocol"'),
        ("TOTALORDER_KAFKA_BOOTSTRAP_SERVERS", "TOTALORDER_BOOTSTRAP_SERVERS"),
        ("TOTALORDER_SPARK_DRIVER_MEMORY", 'TOTALORDER_SPARK=.*"spark.driver.memory"'),
        ("TOTALORDER_TOPIC_SETTINGS_REPLICATION_FACTOR", "TOTALORDER_TOPIC_SETTINGS__REPLICATION_FACTOR"),
    ],
)
def test_a_variable_that_would_be_ignored_is_refused(load, monkeypatch, name, says):
    monkeypatch.setenv(name, "x")
    with pytest.raises(SettingsError, match=f"{name} .*{says}"):
        load()


@pytest.mark.parametrize("name", ["KAFKA_SERVICE_HOST", "KAFKA_PORT_9092_TCP", "KAFKA_VERSION", "SPARK_MASTER_PORT"])
def test_variables_of_kubernetes_and_other_programs_are_allowed(load, monkeypatch, name):
    monkeypatch.setenv(f"TOTALORDER_{name}", "x")
    assert load().kafka == {}


def test_a_topic_setting_by_its_short_variable(tmp_path, monkeypatch):
    path = tmp_path / "job.toml"
    path.write_text(f"{SEQUENCER}[topic_settings]\nreplication_factor = 1\nmin_insync_replicas = 2")
    monkeypatch.setenv("TOTALORDER_REPLICATION_FACTOR", "3")
    found = load_settings(path).topic_settings
    assert (found.replication_factor, found.min_insync_replicas) == (3, 2)
    assert load_settings(path, {"topic_settings": {"replication_factor": 5}}).topic_settings.replication_factor == 5
    monkeypatch.setenv("TOTALORDER_REPLICATION_FACTOR", "x")
    with pytest.raises(SettingsError, match="TOTALORDER_REPLICATION_FACTOR: must be a whole number"):
        load_settings(path)


def test_a_deeply_nested_variable(load, monkeypatch):
    monkeypatch.setenv("TOTALORDER_KAFKA", "[" * 100_000)
    with pytest.raises(SettingsError, match="100 levels"):
        load()


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("TOTALORDER_MAX_EVENTS_PER_BATCH", ""),
        ("TOTALORDER_TOPIC_SETTINGS__STAMPS_RETENTION_MS", ""),
        ("TOTALORDER_STAMPS_RETENTION_MS", ""),
        ("", "max_events_per_batch = 100.000"),
        ("", '[topic_settings]\nstamps_retention_ms = "100.000"'),
    ],
)
def test_an_ambiguous_whole_number_is_refused(tmp_path, monkeypatch, name, text):
    (tmp_path / "job.toml").write_text(SEQUENCER + text)
    if name:
        monkeypatch.setenv(name, "100.000")
    with pytest.raises(SettingsError, match=r"Ambiguous number: .*100\.000.* Write 100000 or 100"):
        load_settings(tmp_path / "job.toml")


def test_unambiguous_numbers_are_accepted(tmp_path, monkeypatch):
    (tmp_path / "job.toml").write_text(f"{SEQUENCER}look_ms = 5.000\nkeyframe_every = 2.0")
    monkeypatch.setenv("TOTALORDER_MAX_EVENTS_PER_BATCH", "100_000")
    settings = load_settings(tmp_path / "job.toml")
    assert (settings.look_ms, settings.keyframe_every, settings.max_events_per_batch) == (5, 2, 100_000)


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ('domain =\xa0"shop"', r"Line \d has U\+00A0 \(NO-BREAK SPACE\)"),
        ("domain = \u201cshop\u201d", "LEFT DOUBLE QUOTATION MARK"),
        ("```", "Markdown"),
    ],
)
def test_text_pasted_from_a_page_is_named(load, text, says):
    with pytest.raises(SettingsError, match=says):
        load(text)


def test_a_key_file_whose_lines_end_with_cr_alone(tmp_path):
    (tmp_path / "keys").write_bytes(f"# shop\r{KEY}\r".encode())
    with pytest.raises(SettingsError, match="LF or CRLF"):
        read_keys(str(tmp_path / "keys"))
