"""Jobs over parts that a new call refuses must start over."""

import pytest
from misread_jobs import assert_call_is_refused, assert_is_refused
from store_refused_parts import JOBS, run_job

CAUSES = {
    "channels": "one order of 'channel'",
    "tokens": "jump back",
    "result": "a result that was computed",
    "result-in-passes": "a result that was computed",
    "short": "ends too early",
    "lost": "missing source",
}


@pytest.mark.parametrize("name", JOBS)
def test_a_job_is_refused_and_its_output_not_passed(unpack, name):
    unpack("07f6aac-refused-parts", name)
    assert_is_refused(CAUSES[name])
    assert_call_is_refused(lambda: run_job(name, "out.h5"))
