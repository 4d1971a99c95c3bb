"""`totalorder sample`: runs a standby sampler in the foreground."""

from contextlib import ExitStack
from typing import Annotated, Literal

import typer

from totalorder.cli.admin.metrics_options import LOOPBACK, MetricsHost, MetricsPort
from totalorder.cli.federation import Clocks, SiteName, following_clocks
from totalorder.cli.options import (
    DEFAULT_BOOTSTRAP_SERVERS,
    DEFAULT_DOMAIN,
    BootstrapServers,
    Domain,
    Kafka,
    kafka_settings,
    option,
)

_HELP = """Keep live delivery going while the sequencer is down, until Ctrl-C.

The sampler needs neither Spark nor the checkpoint. It stands by while the sequencer samples offsets, and takes over
about half a second after it stops. It is safe to run several, and to stop or kill them at any time.
"""


def register(app: typer.Typer) -> None:
    """Add the command."""
    app.command("sample", short_help="Keep live delivery going while the sequencer is down.", help=_HELP)(run)


def run(
    domain: Domain = DEFAULT_DOMAIN,
    bootstrap_servers: BootstrapServers = DEFAULT_BOOTSTRAP_SERVERS,
    look_ms: Annotated[
        float, option("--sample-interval-ms", "The least time between two offset samples.", min=1, max=60_000)
    ] = 5,
    idle_look_ms: Annotated[
        float,
        option("--idle-sample-interval-ms", "The time between offset samples of an idle domain.", min=1, max=10_000),
    ] = 10,
    look_patience_ms: Annotated[
        float,
        option("--sample-timeout-ms", "How long offset sampling waits for an unresponsive broker.", min=0, max=600_000),
    ] = 10_000,
    broker_timeout_s: Annotated[
        float,
        option(
            "--broker-timeout-s",
            "How much longer it waits for a new leader if a replica has records that no sample includes.",
            min=0,
            max=3_600,
        ),
    ] = 15,
    wait: Annotated[
        bool, option("--wait", "Wait for Kafka and the sequencer's first start, instead of failing.")
    ] = False,
    log_format: Annotated[Literal["console", "json"], option("--log-format console|json", "Log format.")] = "console",
    metrics_port: MetricsPort = None,
    metrics_host: MetricsHost = LOOPBACK,
    federation: Clocks = None,
    site: SiteName = None,
    kafka: Kafka = None,
) -> None:
    """Runs the sampler until SIGTERM or SIGINT."""
    settings = kafka_settings(kafka)

    from totalorder.jobs.spark.process_io import configure_logging, listen
    from totalorder.streaming.source.sampling.settings import SamplerSettings
    from totalorder.streaming.standby import StandbySampler

    configure_logging(log_format)
    sampling = SamplerSettings(
        look_ms=look_ms, idle_look_ms=idle_look_ms, look_patience_ms=look_patience_ms, broker_timeout_s=broker_timeout_s
    )
    sampler = StandbySampler(domain, bootstrap_servers, settings, sampling)
    listen(sampler.request_stop)
    with ExitStack() as stack:
        stack.enter_context(following_clocks(federation, domain, site))
        if metrics_port is not None:
            from totalorder.monitoring.jobs import SamplerMetrics
            from totalorder.monitoring.server import serving

            stack.enter_context(serving(SamplerMetrics(domain, sampler), metrics_port, metrics_host))
        sampler.run(waits=wait)
