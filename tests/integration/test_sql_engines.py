"""Compares DuckDB with Spark on every construct for which `totalorder sql` chooses DuckDB, and tests Spark's output."""

import json
import random
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path

import pytest
from builders.audit_tables import history, honest_world
from builders.growing_tables import DeltaTables, no_spark
from pyspark.sql import SparkSession

from totalorder.cli import app
from totalorder.sinks import session
from totalorder.sinks.audit.auditor import Auditor
from totalorder.sinks.audit.definitions import audits
from totalorder.sinks.audit.query.duckdb_engine import open_duckdb
from totalorder.sinks.audit.query.portable import portable_outputs
from totalorder.sinks.audit.query.sql_text import parameters_of

TEXTS = ["", "A", "a ", "ä", "a\u0308", "\U0001f600", "\uffee", "a%b", "a\nb", "o'x\\", "10", "9", "${java:user.name}"]
KEYS = [None, b"", b"4711", b"\x00", b"\x7f", b"\x80", b"\xff\x00", "ü".encode()]
TIMES = [
    None,
    0,
    -1_000,
    1_796_058_000_000_000_000,
    -100_000_000_000_000_000,
    -62_150_000_000_000_000,
    1_793_534_400_120_000,
]
"""Times in microseconds, including the years 58884, -1199 and 0."""
VALUES = {"text": TEXTS[9], "variable": TEXTS[12], "number": "20", "time": "2026-11-01", "key": "4711", "pattern": "a%"}

PORTABLE = [
    "SELECT * FROM events ORDER BY g",
    "SELECT * FROM cuts JOIN batches b ON b.cut = cuts.cut ORDER BY batch, stamps_partition",
    "select * from Subscriptions order by g desc limit 5",
    "SELECT g, g, e.topic AS Name, offset o, partition FROM events AS e ORDER BY e.g LIMIT 3",
    "SELECT count(*), COUNT(key), count(DISTINCT e.topic), sum(n), min(topic), max(e.topic) FROM events e",
    "SELECT min(event_time), max(event_time), min(partition) FROM events",
    "SELECT count(*), sum(n), max(topic) FROM events WHERE g < 0",
    "SELECT topic, count(*) AS n FROM events GROUP BY topic ORDER BY n DESC, topic",
    "SELECT key, keyframe, max(g) FROM events GROUP BY 1, 2 HAVING count(*) > 1 AND min(n) < 9 ORDER BY 1 DESC, 2",
    "SELECT topic FROM events GROUP BY topic ORDER BY max(g)",
    "SELECT DISTINCT event_time FROM events ORDER BY event_time ASC NULLS LAST",
    "SELECT DISTINCT key, topic FROM events ORDER BY key DESC NULLS FIRST, topic",
    "SELECT n AS g, g AS n FROM events ORDER BY n DESC LIMIT 4",
    "SELECT g FROM events WHERE topic IN ('a', 'ä', '') OR NOT (n <> 2 OR g >= 30) AND partition != -1 ORDER BY g",
    "SELECT g FROM events WHERE topic > 'a' AND topic NOT IN ('b') AND n NOT BETWEEN 2 AND 3 OR n IN (1, 4) ORDER BY g",
    "SELECT g FROM events WHERE topic LIKE '_' AND topic NOT LIKE 'a' OR topic LIKE :pattern ORDER BY g",
    "SELECT g FROM events WHERE key = '4711' OR key > :key OR NOT key IS NOT NULL AND payload IS NULL ORDER BY g",
    "SELECT g FROM events WHERE topic = :text OR topic = :variable OR g BETWEEN :number AND '22' ORDER BY g",
    "SELECT g FROM events WHERE event_time >= :time AND event_time <= '2026-11-01T12:00:00.12' ORDER BY g",
    "SELECT g FROM events WHERE NOT event_time < batch_time OR keyframe AND keyframe = true OR n < n ORDER BY g",
    "SELECT e.g, subscriber FROM events e LEFT OUTER JOIN deliveries d ON d.g = e.g AND subscriber = 'r' ORDER BY 1, 2",
    "SELECT subscriber, count(*) FROM deliveries d INNER JOIN events e ON e.g = d.g GROUP BY subscriber ORDER BY 1",
    "SELECT g FROM events LIMIT 0",
]
"""Each query has one right answer, including the order of its rows."""

NOT_PORTABLE = [
    "SELECT 1",
    "SELECT g / 2 FROM events",
    "SELECT avg(g) FROM events",
    "SELECT CAST(key AS STRING) FROM events",
    "SELECT G FROM events",
    "SELECT `g` FROM events",
    "SELECT g, FROM events",
    "SELECT nonsense FROM events",
    "SELECT g FROM events, batches",
    "SELECT g FROM events JOIN batches ON events.batch = batches.batch",
    "SELECT n FROM events JOIN batches USING (batch)",
    "SELECT n FROM events LEFT ANTI JOIN batches ON events.g = batches.g",
    "SELECT * EXCEPT (g) FROM events",
    "SELECT * FROM owed",
    "SELECT * FROM default.events",
    "SELECT * FROM events TABLESAMPLE (1 ROWS)",
    "SELECT * FROM events VERSION AS OF 0",
    "SELECT * FROM (SELECT g FROM events)",
    "SELECT g FROM events UNION SELECT n FROM events",
    "SELECT /*+ COALESCE(1) */ g FROM events",
    "SELECT count(*) OVER () FROM events",
    "SELECT count(g, n) FROM events",
    "SELECT max(g, 2) FROM events",
    "SELECT max(DISTINCT g) FROM events",
    "SELECT DISTINCT entries FROM events",
    "SELECT DISTINCT topic FROM events ORDER BY g",
    "SELECT g AS x FROM events WHERE x = 1",
    "SELECT max(g) AS n FROM events GROUP BY topic HAVING n > 1",
    "SELECT g, n AS g FROM events ORDER BY g",
    "SELECT topic FROM events GROUP BY ALL",
    "SELECT topic FROM events GROUP BY topic WITH ROLLUP",
    "SELECT g FROM events ORDER BY entries",
    "SELECT g FROM events SORT BY g",
    "SELECT g FROM events LIMIT 1 OFFSET 1",
    *(
        f"SELECT g FROM events WHERE {condition}"
        for condition in (
            "g = '1.5'",
            "g = 1.5",
            "g = 1L",
            "g = :text",
            "partition = '3000000000'",
            "topic = 10",
            "topic = g",
            'topic = "a"',
            r"topic = 'a\nb'",
            "topic = 'it''s'",
            "topic = '${java:user.name}'",
            "topic ILIKE 'a'",
            "topic LIKE :text",
            "topic LIKE 'a' ESCAPE 'a'",
            "key = 'ü'",
            "key <=> payload",
            "event_time > '2026-11'",
            "event_time > '2026-02-30'",
            "event_time > '2026-11-01 12:00:00+01:00'",
            "keyframe = 1",
            "g",
            "g IN (SELECT n FROM events)",
        )
    ),
]


@pytest.fixture(scope="module")
def root(tmp_path_factory: pytest.TempPathFactory) -> Path:
    world = honest_world(history(1, length=60))
    for at, row in enumerate(world["events"]):
        row |= {"key": KEYS[at % len(KEYS)], "event_time": TIMES[at % len(TIMES)]}
        row["headers"] = [None, [], [{"key": "a", "value": b"\xff"}, {"key": "a", "value": None}]][at % 3]
        row["topic"] = TEXTS[at] if at < len(TEXTS) else row["topic"]
    tables = DeltaTables(tmp_path_factory.mktemp("engines"))
    tables.grow(world)
    return tables.root


@pytest.fixture
def sql(
    root: Path, spark: SparkSession, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> Callable[..., str]:
    """`sql(query, flags…)` returns the output. Spark is available only with `--engine spark`."""
    own = spark.newSession()
    monkeypatch.setattr(session, "end_session", lambda _: None)

    def run(query: str, *flags: str) -> str:
        monkeypatch.setattr(session, "start_delta_session", lambda *_, **__: own if "spark" in flags else no_spark())
        values = [f"--param={name}={VALUES[name]}" for name in parameters_of(query)]
        with pytest.raises(SystemExit) as ended:
            app.main(["sql", "--tables", str(root), query, *values, *flags])
        out, err = capfd.readouterr()
        assert ended.value.code == 0, (query, err)
        return out

    return run


@pytest.mark.parametrize("query", NOT_PORTABLE)
def test_other_constructs_are_left_to_spark(query: str) -> None:
    assert portable_outputs(query, VALUES) is None


@pytest.mark.slow
@pytest.mark.spark
def test_both_engines_print_the_same_for_each_allowed_construct(sql: Callable[..., str]) -> None:
    for query in PORTABLE:
        embedded = sql(query, "--json")
        assert embedded == sql(query, "--json", "--engine", "spark"), query
        assert embedded or query.endswith("LIMIT 0"), query
    for flags in ((), ("--csv",)):
        assert sql(PORTABLE[0], *flags) == sql(PORTABLE[0], *flags, "--engine", "spark")


def random_condition(rng: random.Random, depth: int) -> str:
    if depth and rng.random() < 0.7:
        one, other = random_condition(rng, depth - 1), random_condition(rng, depth - 1)
        return rng.choice([f"{one} AND {other}", f"{one} OR {other}", f"NOT {one}", f"NOT ({one} OR {other})"])

    column, operands = rng.choice(
        [
            ("n", ["3", "-1", "g", "partition", "'4'", "99999999999"]),
            ("partition", ["0", "1", "n", "99999999999", ":number"]),
            ("topic", ["'a'", "'ä'", "''", "'A'", "'a '", "kafka_topic", ":text", "'%a%'", "'a_b'", "'%'"]),
            ("key", ["'4711'", "''", "payload", ":key"]),
            ("event_time", ["batch_time", ":time", "'1970-01-01 00:00:00'", "'1500-03-01'"]),
            ("keyframe", ["true", "false"]),
        ]
    )
    one, other, negation = rng.choice(operands), rng.choice(operands), rng.choice(["", "NOT "])
    tests = [f"{sign} {one}" for sign in ("=", "<>", "<", "<=", ">", ">=")]
    tests += [f"{negation}{test}" for test in (f"IN ({one}, {other})", f"BETWEEN {one} AND {other}", f"LIKE {one}")]
    return f"{column} {rng.choice([*tests, f'IS {negation}NULL'])}"


@pytest.mark.long
@pytest.mark.spark
@pytest.mark.parametrize("seed", range(3))
def test_both_engines_agree_on_random_allowed_queries(sql: Callable[..., str], seed: int) -> None:
    rng, compared = random.Random(seed), 0
    while compared < 50:
        key = rng.choice(["topic", "key", "event_time", "keyframe"])
        order = f"{key} {rng.choice(['', 'ASC', 'DESC'])} {rng.choice(['', 'NULLS FIRST', 'NULLS LAST'])}"
        rows = f"FROM events WHERE {random_condition(rng, 3)}"
        grouped = f"SELECT {key}, count(key), sum(g), max(topic) {rows} GROUP BY {key} ORDER BY {order}"
        query = rng.choice([grouped, f"SELECT g, {key} {rows} ORDER BY {order}, g LIMIT 30"])
        if portable_outputs(query, VALUES) is not None:
            assert sql(query, "--json") == sql(query, "--json", "--engine", "spark"), query
            compared += 1


@pytest.mark.slow
@pytest.mark.spark
def test_both_engines_bind_parameters_and_run_the_reports_that_have_some(root: Path, spark: SparkSession) -> None:
    values = {"text": TEXTS[9], "bytes": b"\xff\x00", "number": -1, "time": datetime(1970, 1, 1, tzinfo=UTC)}
    query = (
        "SELECT g FROM events WHERE topic = :text OR key = :bytes OR n = 2 -:number OR event_time = :time ORDER BY g"
    )
    reports = [audit.sql for audit in audits() if audit.parameters]
    asked = [(query, values), *((report, {"topic": "d", "n": "3", "subscriber": "r"}) for report in reports)]

    on_spark = Auditor(spark.newSession(), str(root), sql=[query, *reports])
    with open_duckdb(str(root)) as embedded:
        for text, given in asked:
            columns, rows = on_spark.query(text, given)
            assert rows
            assert embedded.query(text, given)[0] == columns
            assert sorted(embedded.query(text, given)[1], key=repr) == sorted(rows, key=repr)


TYPES = {
    "double('NaN')": "NaN",
    "array(float('-inf'), double('inf'), 0.5F)": ["-Infinity", "Infinity", 0.5],
    "12345678901234567890.123456789012345678": "12345678901234567890.123456789012345678",
    "-9223372036854775808L": -(2**63),
    "X'ff00'": "/wA=",
    "map(X'ff', array(X'00', NULL))": {"/w==": ["AA==", None]},
    "map(1, true)": {"1": True},
    "map(double('NaN'), 1)": {"NaN": 1},
    "map(1.50, 1)": {"1.50": 1},
    "array(struct(map(array('a, b'), 1, array('a', 'b'), 2)))": [[{'["a, b"]': 1, '["a","b"]': 2}]],
    "named_struct('a', 1, 'a', X'01')": [1, "AQ=="],
    "date'2026-01-02'": "2026-01-02",
    "timestamp'2026-01-02 03:04:05.000006'": "2026-01-02 03:04:05.000006",
    "interval '1 00:00:00.000001' day to second": "1 day, 0:00:00.000001",
    "parse_json('{\"a\": [1]}')": '{"a":[1]}',
    r"'\u001b\u2028\n'": "\x1b\u2028\n",
    "NULL": None,
}


@pytest.mark.slow
@pytest.mark.spark
def test_json_from_spark_is_valid_and_complete_for_every_type(sql: Callable[..., str]) -> None:
    columns = ", ".join(f"{expression} AS v" for expression in TYPES)
    (line,) = sql(f"SELECT {columns}", "--json", "--engine", "spark").splitlines()
    assert list(json.loads(line, parse_constant=pytest.fail).values()) == list(TYPES.values())
    assert len(sql("SELECT * FROM range(0, 2500, 1, 3)", "--json", "--engine", "spark").splitlines()) == 2500


@pytest.mark.long
@pytest.mark.spark
def test_spark_shows_the_same_tables_and_columns(sql: Callable[..., str]) -> None:
    assert sql("SHOW TABLES", "--csv") == sql("SHOW TABLES", "--csv", "--engine", "spark")
    own, of_spark = (sql("DESC events", "--json", *flags).splitlines() for flags in ((), ("--engine", "spark")))
    assert [json.loads(line) | {"comment": None} for line in own] == [json.loads(line) for line in of_spark]
    assert '"through_g","bigint"' in sql("DESCRIBE complete", "--csv", "--engine", "spark")
