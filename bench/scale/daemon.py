"""Wraps the job's Python daemon, and records each task's CPU time, which Spark's event log omits."""

import os
import runpy
import socket
import time

from pyspark import TaskContext, daemon

LOG, WRAPPED = "BENCH_TASK_LOG", "BENCH_DAEMON"
"""The environment variables that name the file for the records, and the job's daemon module."""


class _Recorder:
    """Appends a line with the task id and the worker's CPU seconds since its previous task, in all its threads."""

    def __init__(self) -> None:
        self._worker = daemon.worker
        self._set_context = TaskContext._setTaskContext
        self._log = os.open(os.environ[LOG], os.O_WRONLY | os.O_APPEND)
        self._task: int | None = None
        self._used_s = 0.0

    def set_context(self, context: TaskContext | None) -> None:
        if context is not None:
            self._task = context.taskAttemptId()
        self._set_context(context)

    def worker(self, sock: socket.socket, authenticated: bool) -> int:
        try:
            return int(self._worker(sock, authenticated))
        finally:
            before_s, self._used_s = self._used_s, time.process_time()
            if self._task is not None:  # Spark also uses workers to plan a query.
                os.write(self._log, f"{self._task} {self._used_s - before_s}\n".encode())
            self._task = None


if __name__ == "__main__":
    recorder = _Recorder()
    daemon.worker = recorder.worker
    TaskContext._setTaskContext = recorder.set_context  # type: ignore[method-assign,assignment]
    runpy.run_module(os.environ[WRAPPED], run_name="__main__", alter_sys=True)
