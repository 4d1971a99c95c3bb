"""Warns of the flags that have no effect. `limits` and `topic` do so for those that depend on the ordered topic."""

from collections.abc import Collection

from totalorder.export.limits import LOG
from totalorder.export.settings import ExportSettings
from totalorder.kafka.config import IGNORED, JAVA_ONLY, plain_names
from totalorder.kafka.producing.writer import TUNABLE

_RUNNING = ("commit_interval_ms", "standby", "metrics_port", "metrics_host")
_WRITING = ("start", "on_lost", "live", "to_configs", "replication_factor", "receipts", "control_key_file", "home")
_SOURCE = ("bootstrap_servers", "kafka", "kafka_config")
_FLAGS = {"to_configs": "to-config", "start_timeout_s": "start-timeout", "peers": "peer"}


def warn_of_unused(settings: ExportSettings, given: Collection[str], mode: str | None) -> None:
    """`given` names the settings that flags have set. `mode` is "--verify", "--reset" or None."""
    has_sites = settings.federation is not None
    for applies, names, when in (
        (mode == "--reset", (*_RUNNING, "skip", "resync"), "with --reset"),
        (mode == "--verify", (*_RUNNING, *_WRITING, "start_timeout_s", "group"), "with --verify"),
        (mode == "--verify", ("where", "partitions", "partition_by"), "with --verify, which uses the export's value"),
        (not mode and settings.metrics_port is None, ("metrics_host",), "without --metrics-port"),
        (mode != "--verify" and settings.on_lost != "skip", ("peers",), "without --verify or --on-lost skip"),
        (not (settings.start or "").startswith("stored:"), ("database",), "without --start stored:ID"),
        (not has_sites, ("home",), "without --federation"),
        (has_sites, ("control_key_file",), "with --federation"),
        (has_sites and settings.database is None, ("domain",), "with --federation"),
        (has_sites and settings.to_bootstrap_servers, _SOURCE, "with --federation and --to-bootstrap-servers"),
    ):
        for name in (name for name in names if applies and name in given):
            LOG.warning("--%s has no effect %s", _FLAGS.get(name, name.replace("_", "-")), when)
    for name in sorted(plain_names(settings.to_kafka).keys() & ({*IGNORED, *JAVA_ONLY} - TUNABLE.keys())):
        LOG.warning("--to-kafka %s has no effect on an export", name)
