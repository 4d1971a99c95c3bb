"""Runs the incremental audits beside the lineage job, in a thread of its own."""

import contextlib
import threading
import time
from collections.abc import Iterator
from typing import Any

import structlog

from totalorder.errors import Error, LimitExceeded
from totalorder.sinks.audit.commits import changes_since
from totalorder.sinks.audit.definitions import REPLICAS_COMPARED, Audit
from totalorder.sinks.audit.evidence import Evidence
from totalorder.sinks.audit.incremental import Outcome, audit_incrementally
from totalorder.sinks.audit.verdicts import AuditRunner, Result
from totalorder.sinks.tables import Stopped

_STOP_S = 30.0


class ContinuousAudit:
    """Audits the tables every `interval_s` seconds. A violation or a failed run is logged, and never stops the job."""

    def __init__(self, evidence: Evidence, interval_s: float, stopping: threading.Event | None = None) -> None:
        """Once `stopping` is set, a run raises Stopped before its next audit."""
        self.outcome: Outcome | None = None
        """The outcome of the last run that finished."""
        self.failures = 0
        """The number of runs that ended with an error."""
        self._evidence, self._interval_s = evidence, interval_s
        self._log = structlog.get_logger().bind(tables=evidence.root)
        self._commits: dict[str, tuple[int, str]] = {}
        self._unproven_since_s = time.time()
        self._stopping = stopping or threading.Event()
        self._running = threading.Lock()
        self._thread = threading.Thread(target=self._loop, name="totalorder-audit", daemon=True)

    def start(self) -> None:
        """Starts the thread. The tables must exist."""
        self._thread.start()

    def stop(self) -> None:
        """Abandons the current run, whose work the next one repeats."""
        self._stopping.set()
        self._evidence.interrupt()
        if self._thread.is_alive():
            self._thread.join(_STOP_S)

    @property
    def proven_g(self) -> int | None:
        """The position up to which all audits have passed, or None before the first run has finished."""
        return None if self.outcome is None else self.outcome.proven_g

    @property
    def age_s(self) -> float:
        """The age of the proof: of the first unproven batch, or else of the last run. It grows while runs fail."""
        return max(0.0, time.time() - self._unproven_since_s)

    @property
    def violations(self) -> dict[str, int]:
        """The violations that each audit found in the last run."""
        results = () if self.outcome is None else self.outcome.results
        checks = (result for result in results if result.audit.judges != "never")
        return {result.audit.name: len(result.rows) if result.verdict == "violated" else 0 for result in checks}

    @property
    def services(self) -> list[dict[str, Any]]:
        """The last run's rows of the report `replicas-compared`."""
        results = () if self.outcome is None else self.outcome.results
        reports = (result for result in results if result.audit.name == REPLICAS_COMPARED)
        return [dict(zip(report.columns, row, strict=True)) for report in reports for row in report.rows]

    def _loop(self) -> None:
        while not self._stopping.is_set():
            try:
                self.run()
            except Exception as error:
                if self._stopping.is_set():
                    return
                self.failures += 1
                self._evidence.on_spark |= isinstance(error, LimitExceeded)
                reason = error.what if isinstance(error, Error) else repr(error)
                self._log.error("the audits could not run", reason=reason, again_in_s=self._interval_s)
            self._stopping.wait(self._interval_s)

    def run(self) -> Outcome:
        """Runs the audits now, unless they have passed and the tables have not changed since."""
        with self._running:
            began_s, changes = time.time(), changes_since(self._evidence.files, self._commits)
            last = self.outcome
            if last is not None and not changes.lowest and not any(self.violations.values()):
                self._unproven_since_s = began_s if last.proven_g == last.newest_g else last.unproven_since_s
                return last
            with self._evidence.locked(self._check_stop):
                outcome = audit_incrementally(self._evidence, ask=self._run_audit)
            self.outcome, self._commits, self._unproven_since_s = outcome, changes.commits, outcome.unproven_since_s
            self._report(outcome, time.time() - began_s)
            return outcome

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Keeps this thread and other processes from writing to the table `proofs` during the block."""
        with self._running, self._evidence.locked(self._check_stop):
            yield

    def _check_stop(self) -> None:
        if self._stopping.is_set():
            raise Stopped

    def _run_audit(self, auditor: AuditRunner, audit: Audit, max_rows: int) -> Result:
        self._check_stop()
        return auditor.ask(audit, max_rows=max_rows)

    def _report(self, outcome: Outcome, took_s: float) -> None:
        for result in outcome.results:
            if result.verdict == "violated":
                first = dict(zip(result.columns, result.rows[0], strict=True))
                self._log.error("audit violated", audit=result.audit.name, rows=len(result.rows), first=first)
        if outcome.not_compared:
            self._log.warning("not checked, because earlier rows are deleted", what=list(outcome.not_compared))
        self._log.info(
            "audited",
            after_g=outcome.after_g,
            proven_g=outcome.proven_g,
            without_receipts=len(outcome.not_judged),
            took_ms=round(took_s * 1000),
        )
