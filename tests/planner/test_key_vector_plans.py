"""When a mask or bias of the keys is paged, and what its plans need. The files stay empty."""

import h5py
import numpy as np
import pytest

import cqsa_arrays as cqsa

BILLION = 1 << 30
WINDOW = cqsa.window(127, 0)
GPU = "cuda:rtx4090"
X = "in.h5:/x"


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def declare(tokens):
    with h5py.File("in.h5", "w") as file:
        file.create_dataset("x", (tokens, 8), "f2", chunks=(1 << 16, 8))
        file.create_dataset("weights", (tokens,), "f8", chunks=(1 << 16,))
        file.create_dataset("flags", (tokens,), "u1", chunks=(1 << 16,))
        file.create_dataset("column", (tokens, 1), "?", chunks=(1 << 16, 1))


def plan(device="cpu", **arguments):
    return cqsa.plan(X, X, X, **{"mask": WINDOW, "bias": "in.h5:/weights"} | arguments, device=device, out="out.h5")


def smallest_budget(device, **arguments):
    with pytest.raises(cqsa.BudgetError) as refusal:
        plan(device, memory=1, **arguments)
    return refusal.value.needed_bytes


@pytest.mark.parametrize("device", ["cpu", GPU])
@pytest.mark.parametrize(("operation", "arrays"), [(cqsa.attention, 3), (cqsa.attention_backward, 4)])
def test_a_billion_weights_and_flags_fit_a_small_budget(device, operation, arrays):
    declare(BILLION)
    options = cqsa.Options(host_memory="256MiB")
    arguments = {"mask": WINDOW & "in.h5:/flags", "bias": "in.h5:/weights", "memory": "64MiB", "options": options}
    plans = operation.plan(*[X] * arrays, **arguments, device=device, out="out.h5")
    for each in plans if isinstance(plans, (list, tuple)) else [plans]:
        assert each.problem.paged_names == ("bias", "mask1")
        assert str(each).count("paged with the keys") == 2


def test_the_default_budget_locks_no_more_memory_than_without_weights():
    def locked_bytes(**arguments):
        return plan(GPU, **arguments).chosen.buffer("pieces").size_bytes

    declare(1 << 28)
    assert locked_bytes() <= locked_bytes(bias=None) <= 128 << 20


@pytest.mark.parametrize("device", ["cpu", GPU])
@pytest.mark.parametrize(("tokens", "is_paged"), [(1 << 20, False), ((1 << 20) + 1, True)])
def test_only_long_vectors_are_paged_by_choice(device, tokens, is_paged):
    declare(tokens)
    assert bool(plan(device).problem.paged_names) == is_paged


@pytest.mark.parametrize("device", ["cpu", GPU])
def test_a_shorter_vector_is_paged_if_only_that_fits(device):
    declare(1 << 21)
    of_long_vector = smallest_budget(device)
    declare(1 << 20)
    needed_bytes = smallest_budget(device)
    assert needed_bytes <= of_long_vector
    assert plan(device, memory=needed_bytes).problem.paged_names
    with pytest.raises(cqsa.BudgetError):
        plan(device, memory=needed_bytes - 1)


def test_a_vector_in_place_is_not_paged():
    declare(1 << 21)
    assert not plan(bias=np.zeros(1 << 21, "f4")).problem.paged_names
    assert plan(bias=np.zeros(1 << 21, "f8")).problem.paged_names


@pytest.mark.parametrize("device", ["cpu", GPU])
@pytest.mark.parametrize(("memory", "is_paged"), [("4GiB", False), ("512MiB", True)])
def test_the_mask_of_a_fill_stays_whole_while_it_fits(device, memory, is_paged):
    with h5py.File("in.h5", "w") as file:
        file.create_dataset("x", (1024, 1024, 1024), "f4", chunks=(32, 32, 32))
    patches = cqsa.patches(X, 3, fill=0)
    mask = cqsa.grid_window(patches.grid, 2)
    chosen = cqsa.plan(patches, patches, cqsa.patches(X, 1), mask=mask, memory=memory, device=device, out="out.h5")
    assert bool(chosen.problem.paged_names) == is_paged


@pytest.mark.parametrize("device", ["cpu", GPU])
def test_a_numpy_column_costs_no_more_than_one_in_a_file(device):
    declare(1 << 18)
    column = np.ones((1 << 18, 1), bool)
    in_file = smallest_budget(device, mask=WINDOW & "in.h5:/column", bias=None)
    assert smallest_budget(device, mask=WINDOW & column, bias=None) <= in_file
