"""Runs the step under one of Spark's two stateful operators (ADR 26)."""

import json
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import pandas as pd
from pyspark.sql import DataFrame, GroupedData
from pyspark.sql.streaming.state import GroupState
from pyspark.sql.streaming.stateful_processor import StatefulProcessor, StatefulProcessorHandle, ValueState
from pyspark.sql.types import BinaryType, StructField, StructType

from totalorder.jobs.spark.host import forget_zip_importers
from totalorder.jobs.spark.worker_errors import for_the_driver, limit_state_calls
from totalorder.streaming.checkpoint.domain_record import Operator
from totalorder.streaming.query.columns import FIGURES, JOBS, OUTPUT
from totalorder.streaming.query.output import write_records
from totalorder.streaming.query.processor import OperatorPlan, OperatorStep, StateParts
from totalorder.streaming.query.stages import encode_jobs

_STATE = StructType([StructField("bytes", BinaryType())])


def operator_conf(operator: Operator) -> dict[str, str]:
    """Returns the Spark settings that an operator needs.

    applyInPandasWithState pads a group's state with a null for each further row in an Arrow batch. pyarrow 26 then
    turns its integers into floats, on which pyspark 4.0 and 4.1 fail. So each of the few rows gets its own Arrow batch.
    """
    return {"spark.sql.execution.arrow.maxRecordsPerBatch": "1"} if operator == "applyInPandasWithState" else {}


def with_state(rows: GroupedData, plan: OperatorPlan, operator: Operator) -> DataFrame:
    """Runs the step for each trigger. All rows are in one group."""
    if operator == "transformWithState":
        return rows.transformWithStateInPandas(StepProcessor(plan), OUTPUT, "update", "none")

    def run(_key: Any, frames: Iterable[pd.DataFrame], state: GroupState) -> Iterator[pd.DataFrame]:
        yield _run_trigger(plan, frames, GroupParts(state))
        forget_zip_importers()  # A supplied session does not have the job's daemon, which does the same.

    return rows.applyInPandasWithState(run, OUTPUT, "hot binary, cold binary", "update", "NoTimeout")


def _run_trigger(plan: OperatorPlan, frames: Iterable[pd.DataFrame], parts: StateParts) -> pd.DataFrame:
    """Runs the step, writes the records of a lone cut, and returns the trigger's row of `OUTPUT`."""
    with for_the_driver():
        output = OperatorStep(plan).run(frames, parts)
        if output.records:
            write_records(plan.source, output.records)
    jobs = encode_jobs(output.jobs) if output.jobs else None
    return pd.DataFrame({FIGURES: [json.dumps(output.figures)], JOBS: [jobs]})


class GroupParts:
    """`StateParts` in the one value of applyInPandasWithState, all of which Spark copies in every batch."""

    def __init__(self, state: GroupState) -> None:
        self._state = state
        self._hot, self._cold = state.getOption or (None, None)
        self.cold_digest = b""

    def hot(self) -> bytes | None:
        return None if self._hot is None else bytes(self._hot)

    def cold(self) -> bytes | None:
        return None if self._cold is None else bytes(self._cold)

    def save_hot(self, data: bytes) -> None:
        self._state.update((data, self.cold()))

    def save_cold(self, data: bytes) -> None:
        self._cold = data


class StepProcessor(StatefulProcessor):
    """The step as a processor for transformWithState."""

    def __init__(self, plan: OperatorPlan) -> None:
        self._plan = plan

    def init(self, handle: StatefulProcessorHandle) -> None:
        self._value = handle.getValueState("part", _STATE)
        self._client: Any = handle._statefulProcessorApiClient
        limit_state_calls(self._client)

    def handleInputRows(  # noqa: N802
        self,
        key: Any,
        rows: Iterator[Any],
        timerValues: Any,  # noqa: ARG002, N803
    ) -> Iterator[pd.DataFrame]:
        yield _run_trigger(self._plan, rows, _ValueParts(self._value, self._client, int(key[0])))


class _ValueParts:
    """`StateParts` in a value variable.

    The JVM sets up each state variable again for every batch, which costs more than using it, and a map variable costs
    twice as much as a value (ADR 9). Both parts therefore share one value variable. The hot part is stored under the
    grouping key, and the cold part under its bitwise complement.
    """

    def __init__(self, value: ValueState, client: Any, key: int) -> None:
        self._value, self._client, self._key = value, client, key
        self.cold_digest = b""

    def hot(self) -> bytes | None:
        return self._read()

    def cold(self) -> bytes | None:
        with self._cold_key():
            return self._read()

    def save_hot(self, data: bytes) -> None:
        self._value.update((data,))

    def save_cold(self, data: bytes) -> None:
        with self._cold_key():
            self._value.update((data,))

    def _read(self) -> bytes | None:
        row = self._value.get()
        return None if row is None else bytes(row[0])

    @contextmanager
    def _cold_key(self) -> Iterator[None]:
        self._client.set_implicit_key((~self._key,))
        try:
            yield
        finally:
            self._client.set_implicit_key((self._key,))
