"""The short form of `make outage`. In CI, test_service_agreement.py, test_live.py and others run without the job."""

import outage
import pytest
from harness.postgres import NotFound


@pytest.mark.long
@pytest.mark.broker
@pytest.mark.spark
@pytest.mark.timeout(900)
def test_a_bank_an_export_and_a_relay_keep_serving_through_faults_while_the_job_is_down(tmp_path):
    try:
        figures = outage.run(tmp_path, minutes=0, kills=1, rate=50, payments=5, batch=5_000)
    except NotFound as missing:
        pytest.skip(str(missing))
    assert figures["unstamped_events"] > 100
    assert figures["audits"] > 5
