"""Without a number of threads, a call on a machine with many processors uses as many as fit its budget."""

import numpy as np
import pytest
from support.command_line import run_command

import cqsa_arrays as cqsa
from cqsa_arrays.calls import arguments

MIB = 1 << 20


@pytest.fixture
def q(tmp_path):
    np.save(tmp_path / "q.npy", np.random.default_rng(0).standard_normal((4, 2000, 64), "float32"))
    return str(tmp_path / "q.npy")


def with_processors(monkeypatch, count):
    monkeypatch.setattr(arguments, "processors", lambda: count)


@pytest.mark.parametrize("processors", [24, 128])
@pytest.mark.parametrize("budget", [8 * MIB, 16 * MIB, 64 * MIB])
def test_small_budgets_get_plans_about_as_fast_as_with_any_number_of_threads(q, monkeypatch, processors, budget):
    with_processors(monkeypatch, processors)

    def plan(**options):
        return cqsa.plan(q, q, q, memory=budget, device="cpu", out=q + ".h5", options=cqsa.Options(**options))

    assert plan().memory_bytes <= budget
    assert plan().chosen.estimated_s <= 1.2 * plan(threads=budget // (4 * MIB)).chosen.estimated_s
    with pytest.raises(cqsa.BudgetError, match="threads"):
        plan(threads=128)


def test_an_ample_budget_gets_all_processors(q, monkeypatch):
    with_processors(monkeypatch, 128)
    assert cqsa.plan(q, q, q, memory="1GiB", device="cpu").chosen.residency.threads == 128


def test_a_refusal_names_the_same_budget_on_every_machine(q, monkeypatch):
    def needed(processors):
        with_processors(monkeypatch, processors)
        with pytest.raises(cqsa.BudgetError) as refused:
            cqsa.plan(q, q, q, memory=1, device="cpu")
        return refused.value.needed_bytes

    assert needed(1) == (budget := needed(100))
    assert cqsa.plan(q, q, q, memory=budget, device="cpu").chosen.residency.threads == 1


def test_other_operations_fit_too(q, monkeypatch, tmp_path):
    x = np.load(q)[0]

    def results(processors):
        with_processors(monkeypatch, processors)
        call = {"memory": "16MiB", "device": "cpu"}
        return *cqsa.top_k(x, x, 5, **call), cqsa.feed_forward(x, x[:64], x[:64], **call)

    for many, few in zip(results(128), results(2), strict=True):
        assert np.array_equal(many, few)


def test_a_job_of_a_small_machine_continues_on_a_large_one_with_the_same_bits(q, monkeypatch, tmp_path, capsys):
    def attend(name, *more):
        inputs = [f"--{each}={q}" for each in "qkv"]
        run_command(capsys, "attend", *inputs, "-o", tmp_path / name, "--memory=8MiB", "--device=cpu", *more)
        return str(tmp_path / name)

    with_processors(monkeypatch, 2)
    whole, job = attend("whole.h5"), attend("job.h5", "--prepare")
    with_processors(monkeypatch, 128)
    assert np.array_equal(cqsa.resume(job), cqsa.open(f"{whole}:/out"))
