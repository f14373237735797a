"""Jobs whose points have two units, or are no data at all, must start over."""

import pytest
from misread_jobs import assert_call_is_refused, assert_is_refused
from store_units import JOBS, attend

CAUSES = {"units": "it has the unit 'm', but k has 'km'", "dimension": "dimension without a variable"}


@pytest.mark.parametrize("name", JOBS)
def test_a_job_is_refused_and_its_output_not_passed(unpack, name):
    unpack("9495188-units", name)
    assert_is_refused(CAUSES[name])
    assert_call_is_refused(lambda: attend(name, "out.h5"))
