"""The options of every command that can serve metrics."""

from typing import Annotated

from totalorder.cli.options import option

LOOPBACK = "127.0.0.1"
_PORT = "Serve /metrics, /healthz and /readyz on this port, until the process stops.  [default: none]"
_HOST = "The address for --metrics-port. 0.0.0.0 allows other machines, without a login."

MetricsPort = Annotated[int | None, option("--metrics-port PORT", _PORT, min=1, max=65_535)]
MetricsHost = Annotated[str, option("--metrics-host ADDRESS", _HOST)]
JobMetricsHost = Annotated[str | None, option("--metrics-host ADDRESS", _HOST)]
