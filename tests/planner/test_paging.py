"""Plans that keep a GPU fed if the inputs are in RAM, and what they must not make worse."""

from collections import Counter
from dataclasses import replace

import numpy as np
import pytest
from support.cases.planner_cases import problem

import cqsa_arrays as cqsa
from cqsa_arrays.calls import arguments
from cqsa_arrays.calls.plans import plan_for
from cqsa_arrays.durable.records.job_record import choice
from cqsa_arrays.planner import Budget, adopt_plan, choose
from cqsa_arrays.planner.candidates import DEVICE_PART_S
from cqsa_arrays.planner.gpu_rates import estimated_on, key_parts_of
from cqsa_arrays.planner.lane_division import lanes_read_bytes
from cqsa_arrays.planner.launches import with_short_launches
from cqsa_arrays.planner.spare import with_spare_memory
from cqsa_arrays.system.devices import resolve_devices

MIB = 1 << 20
GIB = 1 << 30
BILLION = {"dim": 8, "dtype": "float16"}
FEW_QUERIES = problem(queries=16, keys=1 << 30, **BILLION)
WINDOW = problem(queries=1 << 30, mask=cqsa.window(127, 0), **BILLION)


def model(name):
    (gpu,) = resolve_devices(f"cuda:{name}", None, planned=True)
    return gpu


def sharing(one, first, *others):
    """Return ``one`` with the elements of the input ``first`` in the ``others``."""
    return one.with_operands(**{name: replace(one.named[name], same_as=first) for name in others})


def planned(one, memory=GIB, *, host=8 * GIB, gpu="h200", lanes=1, **options):
    return plan_for(one, Budget(memory, "memory", None, host), cqsa.Options(**options), model(gpu), lanes)


def for_a_cold_disk(one, memory=GIB, *, gpu="h200", lanes=1):
    """Return the first choice, for inputs that are all different."""
    gpu = model(gpu)
    machine = arguments.machine(cqsa.Options(), gpu)
    budget = Budget(memory, "memory", None, 8 * GIB)
    one = with_short_launches(one, gpu)
    plan = choose(one, budget, machine, cover="auto", chunks=None, device=gpu.name, durable=True, lanes=lanes)
    return replace(plan, chosen=estimated_on(gpu, plan.problem, plan.chosen, machine))


def read_bytes(plan):
    return plan.chosen.traffic.input_read_bytes


@pytest.mark.parametrize("heads", [1, 4, 300])
def test_few_queries_divide_long_blocks_of_keys(heads):
    one = problem(heads=heads, queries=16, keys=(1 << 30) // heads, **BILLION)
    plan = planned(one)
    sizes = plan.chosen.residency
    assert read_bytes(plan) == one.file_bytes
    assert 32 * MIB < sizes.key_heads * sizes.key_chunk * 32 < 128 * MIB
    assert sizes.key_heads * key_parts_of(plan.problem, plan.chosen, model("h200")) > 400
    assert plan.memory_bytes < 256 * MIB


def test_few_queries_in_memory_divide_their_keys_too():
    keys = np.broadcast_to(np.zeros(3, "f2"), (89_478_485, 3))
    normalizers, _ = cqsa.column_sums.plan(keys[:24], keys, device="cuda:h200")
    assert key_parts_of(normalizers.problem, normalizers.chosen, model("h200")) > 400


@pytest.mark.parametrize("heads", [1, 4])
def test_a_window_reads_one_array_once(heads):
    one = problem(heads=heads, queries=(1 << 30) // heads, mask=cqsa.window(127, 0), **BILLION)
    plan = planned(sharing(one, "q", "k", "v"))
    assert read_bytes(plan) == 16 * GIB
    assert plan.chosen.residency.is_square
    assert len(plan.groups) * plan.chosen.query_parts < 500


def test_a_window_on_both_sides_reads_one_array_once():
    x = np.broadcast_to(np.zeros(64, "f2"), (1 << 23, 64))
    (plan,) = cqsa.log_sum_exp.plan(x, x, mask=cqsa.window(300, 300), device="cuda:h200", memory="1GiB")
    assert read_bytes(plan) == GIB


@pytest.mark.parametrize(("memory", "tiles"), [("16MiB", 8 * 131), ("32MiB", 4 * 131)])
def test_a_window_in_a_small_budget_takes_fewer_tiles_than_one_pass_would(memory, tiles):
    """One pass needs twice as many tiles, and takes 1.5 times as long on an H200."""
    x = np.broadcast_to(np.zeros(64, "f2"), (1, 8, 1 << 20, 64))
    plan = cqsa.plan(x, x, x, mask=cqsa.window(127, 0), device="cuda:h200", memory=memory)
    assert len(plan.groups) * plan.chosen.query_parts == tiles


def test_lanes_do_not_count_on_the_blocks_of_a_neighbouring_tile():
    plan = planned(sharing(WINDOW, "q", "k", "v"))
    assert lanes_read_bytes(plan.problem, plan.chosen, 4) == pytest.approx(32 * GIB, rel=0.01)


def test_equal_keys_and_values_have_one_set_of_slots():
    chosen = planned(sharing(FEW_QUERIES, "k", "v")).chosen
    assert (chosen.buffer("k").shape[0], chosen.buffer("v").shape[0]) == (3, 0)


def test_large_staging_buffers_need_a_large_job_and_room_in_both_budgets():
    def staging_mib(plan):
        return [plan.chosen.buffer(name).slot_bytes // MIB for name in ("pieces", "locked output")]

    roomy = planned(WINDOW)
    assert staging_mib(roomy) == [16, 16]
    small_host = planned(WINDOW, host=96 * MIB)
    assert staging_mib(small_host) == [4, 4]
    assert small_host.identity == roomy.identity
    machine = arguments.machine(cqsa.Options(), model("h200"))
    small_gpu = replace(roomy.budget, memory_bytes=roomy.memory_bytes - 1)
    assert not with_spare_memory(roomy.problem, small_host.chosen, machine, small_gpu).residency.large_staging
    assert staging_mib(planned(problem(queries=1 << 24, mask=cqsa.window(127, 0), **BILLION))) == [4, 4]


@pytest.mark.parametrize(("gib", "is_large"), [(1, False), (4, False), (8, True)])
def test_a_job_of_a_few_gib_does_not_repay_large_staging_buffers(gib, is_large):
    one = problem(queries=gib * GIB // 16, mask=cqsa.window(127, 0), **BILLION)
    assert planned(sharing(one, "q", "k", "v")).chosen.residency.large_staging == is_large


def test_threads_change_neither_the_plan_nor_the_memory_of_the_host():
    one, many = (planned(FEW_QUERIES, 16 * MIB, host=64 * MIB, threads=threads) for threads in (1, 64))
    assert (one.identity, one.chosen.host_bytes) == (many.identity, many.chosen.host_bytes)


def test_a_job_records_whether_its_keys_are_divided():
    plan = planned(FEW_QUERIES)
    machine = arguments.machine(cqsa.Options(), model("h200"))
    recorded = choice(plan)
    earlier = {name: value for name, value in recorded.items() if name != "divides_copied_keys"}
    divided, whole = (adopt_plan(plan.problem, plan.budget, machine, plan.device, each) for each in (recorded, earlier))
    assert divided.chosen.buffer("partial states").size_bytes > 0
    assert whole.chosen.buffer("partial states").size_bytes == 0
    assert divided.identity != whole.identity


def test_a_dense_job_keeps_cqs_if_its_inputs_are_one_array():
    one = problem(heads=32, queries=100_000, dtype="float16", mask=cqsa.causal())
    plan = planned(sharing(one, "q", "k", "v"), 128 * MIB)
    assert plan.cover_name == "cqs"
    assert read_bytes(plan) == read_bytes(planned(one, 128 * MIB)) // 3


def test_the_memory_of_a_plan_is_enough_as_its_budget():
    one = sharing(problem(queries=1 << 16), "q", "k", "v")
    memory = planned(one, chunks=1).memory_bytes
    assert planned(one, memory, chunks=1).memory_bytes <= memory


@pytest.mark.parametrize(
    ("one", "memory", "host"), [(FEW_QUERIES, GIB, 96 * MIB), (FEW_QUERIES, 96 * MIB, GIB), (WINDOW, 96 * MIB, GIB)]
)
def test_a_job_can_still_move_to_the_cpu(one, memory, host):
    plan = planned(sharing(one, "k", "v"), memory, host=host)
    cpu = arguments.machine(cqsa.Options(threads=1), None)
    assert adopt_plan(one, Budget(96 * MIB, "memory", None), cpu, "cpu", choice(plan)).memory_bytes <= 96 * MIB


@pytest.mark.parametrize("dtype", ["float16", "int16"])
def test_a_memory_map_is_uploaded_once(tmp_path, dtype):
    x = np.lib.format.open_memmap(tmp_path / "x.npy", "w+", dtype, (1 << 22, 8))
    plan = cqsa.plan(x, x, x, mask=cqsa.window(127, 0), device="cuda:h200", memory="64MiB", out=tmp_path / "out.h5")
    assert read_bytes(plan) == plan.problem.q.file_bytes
    shifted = cqsa.plan(x[1:], x[:-1], x[:-1], device="cuda:h200", out=tmp_path / "out.h5")
    assert [operand.same_as for operand in shifted.problem.operands] == ["", "", "k"]


def test_long_blocks_do_not_make_launches_long():
    one = problem(heads_per_key=256, queries=64, keys=1 << 20, dim=128, dtype="float64")
    assert planned(one, 4 * GIB, gpu="t4").chosen.part_s <= DEVICE_PART_S


def test_many_heads_of_few_queries_read_their_keys_once():
    one = problem(batch=2, heads_per_key=64, queries=1000, keys=1 << 20, dim=128)
    assert read_bytes(planned(one, 8 * GIB, gpu="t4")) == one.file_bytes


def test_blocks_take_no_more_memory_than_hides_python():
    assert (
        planned(problem(batch=8, heads=32, queries=1, keys=1 << 23, dtype="float16"), 64 * GIB).memory_bytes < 256 * MIB
    )


def drawn_problem(rng):
    kind = rng.choice(["dense", "causal", "window", "few queries", "few keys"])
    tokens = int(2 ** rng.uniform(14, 26))
    few = int(2 ** rng.uniform(0, 12))
    masks = {"causal": cqsa.causal(), "window": cqsa.window(few, int(rng.integers(2)) * few)}
    one = problem(
        heads=int(rng.choice([1, 1, 3, 32])),
        queries=few if kind == "few queries" else tokens,
        keys=few if kind == "few keys" else tokens,
        dim=int(rng.choice([4, 16, 128])),
        dtype=str(rng.choice(["float16", "float32", "float64"])),
        mask=masks.get(kind),
    )
    return kind, one


def test_drawn_plans_are_no_worse_than_those_for_a_cold_disk():
    reached = Counter()
    for seed in range(60):
        rng = np.random.default_rng(seed)
        kind, one = drawn_problem(rng)
        memory = int(2 ** rng.uniform(24, 33))
        setting = {"gpu": str(rng.choice(["h200", "t4"])), "lanes": int(rng.choice([1, 1, 4]))}
        first = for_a_cold_disk(one, memory, **setting)
        if rng.integers(2):
            one = sharing(one, "k", "v") if kind.startswith("few") else sharing(one, "q", "k", "v")

        plan = planned(one, memory, **setting)

        assert plan.memory_bytes <= memory, seed
        reads = [lanes_read_bytes(each.problem, each.chosen, plan.lanes) for each in (plan, first)]
        assert reads[0] <= 1.25 * reads[1], seed
        assert plan.chosen.part_s <= max(DEVICE_PART_S, first.chosen.part_s), seed
        if kind in ("dense", "causal") and first.cover_name == "cqs":
            assert plan.cover_name == "cqs", seed
        reached[kind] += choice(plan) != choice(first)
    assert min(reached[kind] for kind in ("window", "few queries", "few keys")) >= 2
