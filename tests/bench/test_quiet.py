"""The figures and checks of the parts of `totalorder bench rates` that measure quiet services."""

import json
import subprocess
import sys
from unittest.mock import Mock

import numpy as np
import pytest

from totalorder.bench.rates.command import tables
from totalorder.bench.rates.quiet import CASES, row_of
from totalorder.bench.rates.services import check_agreement
from totalorder.errors import Error


def service(kind, *sent):
    return Mock(kind=kind, arrivals=np.array([(time_s, 9.0) for time_s in sent]))


@pytest.mark.parametrize(("kind", "sent"), [("run", (2, 1, 3)), ("plain", (1, 2, 2)), ("run", (1, 2, 3, 3))])
def test_services_must_have_each_event_once_and_one_order(kind, sent):
    check_agreement([service("plain", 3, 2, 1), service("run", 1, 2, 3), service("run", 1, 2, 3)], 3)
    with pytest.raises(Error, match="Services disagree"):
        check_agreement([service("run", 1, 2, 3), service(kind, *sent)], 3)


def test_a_row_has_the_medians_of_the_service_and_of_the_plain_consumer():
    def trials(*values):
        return [dict.fromkeys(("cores", "requests_per_s", "p50_ms"), value) for value in values]

    row = row_of(trials(1, 4, 9), trials(1, 1, 2))
    assert (row["cores"], row["plain_cores"]) == (4, 1)


@pytest.mark.spark
@pytest.mark.timeout(1800)
@pytest.mark.long
def test_the_command_measures_quiet_services():
    flags = ["--smoke", "--json", "--parts", "quiet"]
    command = [sys.executable, "-m", "totalorder.cli", "bench", "rates", *flags]
    data = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)
    assert [len(table.rows) for table in tables(data)] == [len(CASES)]
    assert all(row["cores"] > 0 and row["requests_per_s"] > 0 for row in data["quiet"])
