"""Plans for a window in a grid on a GPU."""

import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays.planner import spare

ON_H200 = {"device": "cuda:h200", "memory": "4GiB", "options": cqsa.Options(host_memory="64GiB")}
SHAPE = (1024, 1024, 1024)


def denoising_plan(*, hides_keys):
    volume = np.broadcast_to(np.float32(0), SHAPE)
    mask = cqsa.grid_window(SHAPE, 3)
    if hides_keys:
        mask &= cqsa.patches(np.broadcast_to(True, SHAPE), 1)
    rows = cqsa.patches(volume, 3)
    return cqsa.plan(rows, rows, cqsa.patches(volume, 1), score=cqsa.gaussian(1), mask=mask, **ON_H200)


def test_a_mask_of_the_keys_adds_little_to_the_estimate():
    assert denoising_plan(hides_keys=True).expected_s < 1.1 * denoising_plan(hides_keys=False).expected_s


def test_the_estimate_charges_the_host_for_patches_only_without_a_box_of_cells(monkeypatch):
    def plan_in(memory):
        volume = np.broadcast_to(np.float32(0), SHAPE)
        rows = cqsa.patches(volume, 3)
        mask = cqsa.grid_window(SHAPE, 1)
        return cqsa.plan(rows, rows, cqsa.patches(volume, 1), mask=mask, **ON_H200 | {"memory": memory})

    with_box = plan_in(4 << 30)
    monkeypatch.setattr(spare, "MAX_BOX_BYTES", 0)
    without_box = plan_in((4 << 30) + 1)  # another budget, so that no cache answers
    assert with_box.identity == without_box.identity
    assert with_box.expected_s < without_box.expected_s / 2


def test_the_host_holds_a_mask_of_the_keys_only_once():
    with_mask, without = (denoising_plan(hides_keys=hides).chosen.host_bytes for hides in (True, False))
    assert with_mask - without == pytest.approx(np.prod(SHAPE), rel=0.05)


@pytest.mark.parametrize(
    ("dim", "value_dim", "width", "is_walked"),
    [
        (27, 1, 127, True),
        (27, 1, 129, False),
        (147, 3, 41, True),
        (160, 160, 11, True),
        (128, 128, 13, True),
        (128, 128, 31, False),
        (64, 64, 101, False),
    ],
)
def test_long_rows_take_the_tiles_under_narrower_windows(dim, value_dim, width, is_walked):
    q, v = (np.broadcast_to(np.zeros(length, "f2"), (512 * 512, length)) for length in (dim, value_dim))
    plan = cqsa.plan(q, q, v, mask=cqsa.grid_window((512, 512), width // 2), **ON_H200)
    assert plan.kernel.startswith("window.cu") == is_walked
