"""Builds Prometheus metric families with a common prefix and common labels."""

from collections.abc import Mapping
from typing import Any

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

Values = float | None | Mapping[Any, float | None]
"""One value, or values by the values of further labels. None means that the value is unknown, and it is left out."""


class Families:
    """Creates families whose names start with `totalorder_` and whose samples all have the given labels."""

    def __init__(self, **labels: str) -> None:
        self.labels = labels

    def gauge(self, name: str, text: str, values: Values, *labels: str) -> GaugeMetricFamily:
        """Returns a gauge. `labels` names the parts of the keys of `values`."""
        family = GaugeMetricFamily(f"totalorder_{name}", text, labels=[*self.labels, *labels])
        self._fill(family, values)
        return family

    def counter(self, name: str, text: str, values: Values, *labels: str) -> CounterMetricFamily:
        """Returns a counter, whose samples have the suffix `_total`."""
        family = CounterMetricFamily(f"totalorder_{name}", text, labels=[*self.labels, *labels])
        self._fill(family, values)
        return family

    def _fill(self, family: GaugeMetricFamily | CounterMetricFamily, values: Values) -> None:
        by_labels: Mapping[Any, float | None] = values if isinstance(values, Mapping) else {(): values}
        for key, value in by_labels.items():
            if value is not None:
                further = key if isinstance(key, tuple) else (key,)
                family.add_metric([*self.labels.values(), *further], float(value))
