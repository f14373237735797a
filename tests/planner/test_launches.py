"""Plans keep launches short on every GPU, and change bits for that only by the compute capability."""

from dataclasses import replace

import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays.calls import arguments
from cqsa_arrays.calls.plans import adopted_plan, plan_for
from cqsa_arrays.cover import perfect_sizes
from cqsa_arrays.planner import DEVICE_PART_S, Rates, choices_of, choose, gpu_pair_s, kernel_of
from cqsa_arrays.planner.buffers import keys_at_once
from cqsa_arrays.planner.durability import min_interval_s
from cqsa_arrays.planner.launches import with_short_parts
from cqsa_arrays.system import devices
from cqsa_arrays.system.devices import Gpu
from cqsa_arrays.system.gpu_models import GIB, MODELS, GpuAttributes, derived_model

OPTIONS = cqsa.Options(host_memory="64GiB")
T4 = Gpu(0, "Tesla T4", 15 * GIB, (7, 5))
SMALL_TURING = Gpu(0, "NVIDIA GeForce GTX 1650", 15 * GIB, (7, 5), GpuAttributes(14, 1.5e9, 32, 128, is_geforce=True))
SPARK = Gpu(0, "NVIDIA GB10", 120 * GIB, (12, 1), GpuAttributes(48, 2.4e9, 64, 273, shares_ram=True))


def zeros(*shape, dtype="float64"):
    return np.broadcast_to(np.zeros(shape[-1], dtype), shape)


def resident_plan(gpu, x, memory_bytes=4 * GIB, **keywords):
    """Return the plan of attention if ``x`` and the result were on ``gpu``."""
    like = cqsa.plan(x, x, x, device="cuda:t4", options=OPTIONS, **keywords)
    operands = {name: replace(operand, in_place=True) for name, operand in like.problem.inputs}
    problem = like.problem.with_operands(**operands)
    problem = replace(problem, result=replace(problem.result, on_device=True))
    return plan_for(problem, replace(like.budget, memory_bytes=memory_bytes), OPTIONS, gpu, 1)


def launch_s(plan, gpu):
    """Return the time of the longest launch of a part, with one more wave."""
    chosen = plan.chosen
    keys = min(chosen.step_keys, keys_at_once(plan.problem, chosen.residency))
    wave_rows = gpu.rates.multiprocessors * kernel_of(plan.problem, chosen, gpu).block_rows
    return chosen.part_s * keys / chosen.step_keys + wave_rows * keys * gpu_pair_s(plan.problem, chosen, gpu)


def job_plan(tokens, model="rtx4090", memory="20GiB", *, dtype="float16", heads=1, host_memory="12GiB", **options):
    """Return the plan of a causal job."""
    q, k, v = (zeros(heads, tokens, 64, dtype=dtype) for _ in range(3))
    options = cqsa.Options(host_memory=host_memory, **{"cover": "cqs"} | options)
    return cqsa.plan(q, k, v, causal=True, device=f"cuda:{model}", memory=memory, out="out.h5", options=options)


@pytest.mark.parametrize("key", MODELS)
@pytest.mark.parametrize(("dtype", "tokens"), [("float64", 1 << 20), ("float32", 1 << 22), ("float16", 1 << 24)])
def test_no_launch_is_long_on_any_model(key, dtype, tokens):
    x, gpu = zeros(tokens, 64, dtype=dtype), devices.planned_device(f"cuda:{key}", None)
    plans = cqsa.attention_backward.plan(x, x, x, x, device=f"cuda:{key}", options=OPTIONS, out="gradients.h5")
    resident = resident_plan(gpu, x, memory_bytes=16 * GIB)
    assert resident.chosen.part_s > 0.1
    for plan in (resident, *plans):
        assert launch_s(plan, gpu) <= 0.5


@pytest.mark.parametrize(
    ("tokens", "model", "memory", "dtype", "chunks"),
    [
        (10**9, "rtx4090", "20GiB", "float16", 757),
        (10**9, "h200", "100GiB", "float16", 57),
        (8 * 10**7, "rtx4090", "20GiB", "float16", 13),  # its states would fit the GPU beside 22,351 chunks
        (5 * 10**7, "t4", "12GiB", "float64", 91),
    ],
)
def test_the_budget_chooses_the_chunks_and_launches_stay_short(tokens, model, memory, dtype, chunks):
    plan = job_plan(tokens, model, memory, dtype=dtype)
    assert plan.chosen.query_parts == chunks
    assert plan.chosen.step_keys > 2 * plan.problem.max_launch_keys
    assert launch_s(plan, devices.planned_device(f"cuda:{model}", None)) <= 0.5
    with pytest.raises(cqsa.BudgetError):
        job_plan(tokens, model, memory, dtype=dtype, chunks=perfect_sizes(chunks)[-2])
    assert job_plan(tokens, model, memory, dtype=dtype, cover="auto").alternative.query_parts == chunks


def test_states_stay_on_the_gpu_if_that_is_no_slower():
    plan = job_plan(5 * 10**7)
    assert plan.chosen.states == "memory"
    assert job_plan(5 * 10**7, chunks=7).chosen.states != "memory"


def test_cqs_is_not_chosen_if_its_parts_outlast_the_interval_of_commits():
    x = zeros(20_000_000, 64)

    def plan(checkpoint):
        options = replace(OPTIONS, durable=True, checkpoint=checkpoint)
        return cqsa.log_sum_exp.plan(x, x, device="cuda:t4", out="out.h5", options=options)[0]

    rarely, often = plan("15min"), plan("25s")
    assert rarely.cover_name == "cqs"
    assert rarely.chosen.part_s > 25 > min_interval_s(rarely.problem, rarely.chosen, Rates())
    assert often.chosen.part_s < 25


def test_a_small_host_gets_shorter_chunks():
    plan = job_plan(10**9, host_memory="256MiB")
    assert plan.chosen.host_bytes <= 256 << 20
    with pytest.raises(cqsa.BudgetError, match="host_memory"):
        job_plan(10**9, host_memory="256MiB", chunks=perfect_sizes(plan.chosen.query_parts)[-2])


def test_long_steps_do_not_split_a_group_that_is_one_wave():
    plan = job_plan(1 << 20, "t4", "12GiB", dtype="float64", heads=4, chunks=7)
    assert plan.chosen.part_s > DEVICE_PART_S
    assert with_short_parts(plan, arguments.machine(OPTIONS, T4), T4) == plan


def test_a_single_chunk_has_states_for_its_launches_if_they_fit():
    x = zeros(1 << 20, 64)
    options = replace(OPTIONS, chunks=1)
    plan = cqsa.plan(x, x, x, device="cuda:t4", options=options)
    assert not plan.no_states
    assert launch_s(plan, T4) <= 0.5
    tight = cqsa.plan(x, x, x, device="cuda:t4", memory=plan.memory_bytes - (20 << 20), options=options)
    assert tight.no_states
    assert keys_at_once(tight.problem, tight.chosen.residency) == 1 << 20


def test_keys_are_cut_alike_on_all_gpus_of_a_compute_capability():
    x = zeros(1 << 20, 64)
    large, small = resident_plan(T4, x), resident_plan(SMALL_TURING, x)
    assert large.chosen.key_parts > 1
    assert large.identity == small.identity
    assert large.part_rows > small.part_rows


def test_keys_that_no_block_of_rows_sees_together_are_not_cut():
    x = zeros(1 << 20, 64)
    window = cqsa.window(256, 0)
    assert resident_plan(T4, x, mask=window).chosen.key_parts == 1
    assert resident_plan(T4, x, mask=window | cqsa.global_tokens(1)).chosen.key_parts > 1


def test_a_window_has_parts_by_its_visible_pairs():
    x = zeros(1 << 25, 64, dtype="float16")
    assert resident_plan(devices.planned_device("cuda:h200", None), x, mask=cqsa.window(256, 0)).part_rows == 1 << 25


def test_a_group_of_short_sequences_is_as_small_as_its_gpu_needs():
    x = zeros(20_000, 1, 256, 64)
    plans = [resident_plan(gpu, x) for gpu in (T4, SMALL_TURING)]
    assert 20_000 > plans[0].chosen.batches > plans[1].chosen.batches > 100
    for plan in plans:
        assert (plan.chosen.key_parts, plan.chosen.part_s <= DEVICE_PART_S) == (1, True)


def test_a_budget_without_room_for_states_still_works():
    plan = resident_plan(T4, zeros(1 << 20, 64), memory_bytes=1024)
    assert plan.no_states


def test_a_stored_job_keeps_its_long_steps_and_gets_short_launches():
    x = zeros(1 << 20, 64)
    plan = cqsa.plan(x, x, x, device="cuda:t4", out="out.h5", options=replace(OPTIONS, cover="rectangular"))
    unlimited = replace(plan.problem, max_step_keys=None, max_launch_keys=None)
    machine = arguments.machine(OPTIONS, T4)
    released = choose(unlimited, plan.budget, machine, cover="rectangular", chunks=None, device="cuda")
    assert released.chosen.step_keys > plan.chosen.step_keys

    class Job:
        chosen, deal, lanes, is_of_another_release = choices_of(released.chosen), released.deal, 1, True

    for problem in (plan.problem, unlimited):
        adopted = adopted_plan(problem, plan.budget, OPTIONS, T4, "cuda:0", Job)
        assert choices_of(adopted.chosen) == Job.chosen
        assert adopted.problem.max_launch_keys == plan.problem.max_launch_keys
        assert launch_s(adopted, T4) <= 0.5


def test_the_blocks_of_a_wide_layer_are_short():
    x, weight = zeros(1 << 16, 4096), zeros(16384, 4096)
    for key, gpu in (("t4", T4), ("rtx4090", devices.planned_device("cuda:rtx4090", None))):
        [plan] = cqsa.linear.plan(x, weight, device=f"cuda:{key}", options=OPTIONS)
        assert plan.chosen.part_unit * gpu_pair_s(plan.problem, plan.chosen, gpu) <= 0.5


@pytest.mark.parametrize(
    ("shape", "dtype", "memory"),
    [((49_000, 1, 256, 64), "float32", None), ((4096, 12, 197, 64), "float16", "2GiB")],
)
def test_a_batch_beyond_the_budget_takes_as_long_for_each_entry(shape, dtype, memory):
    def entry_s(batch):
        x = np.zeros((batch, *shape[1:]), dtype)  # never touched
        return cqsa.plan(x, x, x, device="cuda:rtx4090", memory=memory, options=OPTIONS).expected_s / batch

    assert entry_s(shape[0]) < 1.5 * entry_s(shape[0] // 4)


@pytest.mark.parametrize(
    ("key", "clock_ghz", "float64_ratio"),
    [("t4", 1.59, 32), ("rtx2080ti", 1.545, 32), ("a100", 1.41, 2), ("a40", 1.74, 64), ("rtx4090", 2.52, 64),
     ("l4", 2.04, 64), ("h100", 1.98, 2), ("b200", 1.965, 2), ("rtx5090", 2.41, 64)],
)  # fmt: skip
def test_the_attributes_of_a_model_give_its_data_sheet(key, clock_ghz, float64_ratio):
    listed = MODELS[key]
    attributes = GpuAttributes(listed.multiprocessors, 1e9 * clock_ghz, float64_ratio, 1.0, "GeForce" in listed.title)
    derived = derived_model("", 0, listed.capability, attributes)
    for rate in ("tensor_tflops", "float32_tflops", "float64_tflops"):
        assert getattr(derived, rate) == pytest.approx(getattr(listed, rate), rel=0.1), rate


def test_an_unlisted_gpu_has_its_own_rates():
    x = zeros(1 << 16, 64)
    b200 = devices.planned_device("cuda:b200", None)
    b300 = Gpu(0, "NVIDIA B300", 268 * GIB, (10, 3), GpuAttributes(148, 2e9, 64, 8000))
    a100 = Gpu(0, "NVIDIA A100-SXM4-80GB", 79 * GIB, (8, 0), GpuAttributes(108, 1.41e9, 2, 2039))
    slice_of_a100 = replace(a100, model=f"{a100.model} MIG 1g.10gb", attributes=GpuAttributes(14, 1.41e9, 2, 255))
    assert 20 < resident_plan(b300, x).expected_s / resident_plan(b200, x).expected_s < 40
    assert 5 < resident_plan(slice_of_a100, x).expected_s / resident_plan(a100, x).expected_s < 9
    assert "the 148 multiprocessors and the clock of the NVIDIA B300" in resident_plan(b300, x).rate_source


@pytest.mark.parametrize("memory", [None, "50GiB"])
def test_a_gpu_that_shares_the_ram_shares_one_budget(monkeypatch, memory):
    monkeypatch.setattr(arguments, "machine_bytes", lambda: 120 * GIB)
    monkeypatch.setattr(devices, "resolve_devices", lambda *_, planned: (SPARK,))
    x = zeros(1, 1, 440_000_000, 64, dtype="float16")  # 52 GiB, and so is the result
    plan = cqsa.plan(x, x, x, device="cuda", memory=memory, mask=cqsa.window(1 << 26, 0))
    assert 52 * GIB < plan.chosen.host_bytes < plan.memory_bytes + plan.chosen.host_bytes <= 60 * GIB
