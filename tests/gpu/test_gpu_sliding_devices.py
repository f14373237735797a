"""Which GPUs the device "cuda" takes for a window in a grid."""

from dataclasses import replace

import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays.calls import prepare

pytestmark = [pytest.mark.usefixtures("two_gpus", "folder"), pytest.mark.mock_ci]
BOTH = "cuda:0,cuda:1"
SHAPE = (64, 96, 96)
DURABLE = cqsa.Options(durable=True)


@pytest.fixture(autouse=True)
def every_call_is_long(monkeypatch):
    monkeypatch.setattr(prepare, "WORTH_SHARING_S", 0)


def call(function, device, options=DURABLE, shape=SHAPE, radius=1):
    x = np.zeros((np.prod(SHAPE), 2), "f4")
    return function(x, x, x, mask=cqsa.grid_window(shape, radius), device=device, out="out.h5", options=options)


def test_a_new_job_with_sliding_planes_takes_one_gpu():
    plan = call(cqsa.plan, "cuda")
    assert plan.chosen.residency.slides
    assert (plan.device, plan.lanes) == ("cuda:0", 1)


def test_named_gpus_lanes_and_other_plans_take_both():
    assert call(cqsa.plan, BOTH.split(",")).device == BOTH
    assert call(cqsa.plan, "cuda", replace(DURABLE, lanes=2)).device == BOTH
    assert call(cqsa.plan, "cuda", replace(DURABLE, cover="cqs")).device == BOTH
    assert call(cqsa.plan, "cuda", shape=(768, 768), radius=70).device == BOTH  # too wide for window.cu


@pytest.mark.parametrize(("begun_on", "resumed_on"), [(BOTH.split(","), BOTH), ("cuda", "cuda:0")])
def test_a_begun_job_keeps_its_gpus(begun_on, resumed_on):
    with pytest.raises(cqsa.JobStopped):
        call(cqsa.attention, begun_on, replace(DURABLE, max_time=1e-9))
    assert call(cqsa.plan, "cuda").device == resumed_on
    assert call(cqsa.plan, "cuda", replace(DURABLE, restart=True)).device == "cuda:0"
