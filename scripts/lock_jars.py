"""Writes totalorder/data/jars.toml, with the size and SHA-256 of every jar that Ivy resolves from the roots below.

Run `make lock-jars` after changing a version, and review the diff before committing. The Spark set omits the libraries
that pyspark ships, because two versions of a library on one class path cause errors that are hard to diagnose.
"""

import re
import sys
import tempfile
from functools import partial
from pathlib import Path

import pyspark

from totalorder.local.jars import JAR_SETS, run_ivy, sha256_of

ROOTS = {
    "spark": [
        ("org.apache.spark", "spark-sql-kafka-0-10_2.13", "4.2.0"),
        ("io.delta", "delta-spark_4.2_2.13", "4.4.0"),
    ],
    "spark-4.0": [
        ("org.apache.spark", "spark-sql-kafka-0-10_2.13", "4.0.0"),
        ("io.delta", "delta-spark_4.0_2.13", "4.4.0"),
    ],
    "spark-4.1": [
        ("org.apache.spark", "spark-sql-kafka-0-10_2.13", "4.1.1"),
        ("io.delta", "delta-spark_4.1_2.13", "4.4.0"),
    ],
    "spark-4.3": [
        ("org.apache.spark", "spark-sql-kafka-0-10_2.13", "4.3.0"),
    ],
    "broker": [
        ("org.apache.kafka", "kafka_2.13", "4.4.0"),
        # Kafka logs through slf4j 1.7. The binding's version must match the log4j-core that Kafka depends on.
        ("org.apache.logging.log4j", "log4j-slf4j-impl", "2.25.5"),
    ],
    "fastfs": [("com.globalmentor", "hadoop-bare-naked-local-fs", "0.1.0")],
    "connect": [
        ("org.apache.kafka", "connect-runtime", "4.4.0"),
        ("org.apache.kafka", "connect-json", "4.4.0"),
        ("org.slf4j", "slf4j-simple", "1.7.36"),
    ],
    "debezium-3.4": [("io.debezium", "debezium-connector-postgres", "3.4.3.Final")],
    "debezium-3.7": [("io.debezium", "debezium-connector-postgres", "3.7.1.Final")],
}

# These are locked without their dependencies. Delta 4.5 also declares Unity Catalog's client, which tables that are
# addressed by their path do not need.
LISTED = {
    "spark-4.3": [
        ("io.delta", f"delta-{name}", "4.5.0")
        for name in ("spark_4.3_2.13", "storage", "kernel-api", "kernel-defaults", "kernel-unitycatalog")
    ]
}

# Delta declares these but does not need them. delta-kernel-api shades its own copy of the first, the second has only
# annotations, and the third is used only by a RoaringBitmap version older than pyspark's.
LEFT_OUT = {"jackson-datatype-jdk8", "javax.annotation-api", "shims"}

# hadoop-bare-naked-local-fs depends on all of Hadoop, which pyspark already ships.
WITHOUT_DEPENDENCIES = {"fastfs"}

PYSPARK_JARS = Path(pyspark.__file__).parent / "jars"

_SEPARATOR = "!!"


def main() -> None:
    target = Path(__file__).resolve().parent.parent / "totalorder" / "data" / "jars.toml"
    sections = [_section(jar_set) for jar_set in JAR_SETS]
    target.write_text("# Written by scripts/lock_jars.py.\n" + "".join(sections), encoding="utf-8")
    print(f"Wrote {target}", file=sys.stderr)


def _needed(jar_set: str, path: Path) -> bool:
    name = path.stem.split(_SEPARATOR)[1]
    shipped_by_pyspark = any(
        re.match(re.escape(name) + r"-\d", file.name) for file in PYSPARK_JARS.glob(f"{name}-*.jar")
    )
    return name not in LEFT_OUT and not (jar_set.startswith("spark") and shipped_by_pyspark)


def _section(jar_set: str) -> str:
    with tempfile.TemporaryDirectory() as folder:
        into = Path(folder) / "jars"
        fetch = partial(
            run_ivy,
            into=into,
            pattern=f"[organisation]{_SEPARATOR}[artifact]{_SEPARATOR}[revision].[ext]",
            on_line=lambda line: print(line, end="", file=sys.stderr),
        )
        fetch(ROOTS[jar_set], home=Path(folder) / "ivy", transitive=jar_set not in WITHOUT_DEPENDENCIES)
        if jar_set in LISTED:
            fetch(LISTED[jar_set], home=Path(folder) / "ivy-listed")
        rows = [_row(path) for path in sorted(into.glob("*.jar")) if _needed(jar_set, path)]
    return "".join(f"\n[[{_key(jar_set)}]]\n{row}" for row in rows)


def _key(jar_set: str) -> str:
    return f'"{jar_set}"' if "." in jar_set else jar_set


def _row(path: Path) -> str:
    organisation, name, version = path.stem.split(_SEPARATOR)
    return (
        f'organisation = "{organisation}"\nname = "{name}"\nversion = "{version}"\n'
        f'size = {path.stat().st_size}\nsha256 = "{sha256_of(path)}"\n'
    )


if __name__ == "__main__":
    main()
