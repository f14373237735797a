"""Large calls take few launches and copies, and no launch is long. The mock counts them, and runs no kernel."""

import itertools
import math
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import numpy as np
import pytest
from support import mock_cuda
from support.mock_cuda import linking, memory
from support.python_calls import python_calls

import cqsa_arrays as cqsa
from cqsa_arrays.calls.cached import call_cache
from cqsa_arrays.calls.run import plan_call
from cqsa_arrays.engine import executor
from cqsa_arrays.engine.pace import Pace
from cqsa_arrays.kernels.cuda.bounds import BOUND_SLOTS
from cqsa_arrays.planner import gpu_pair_s, kernel_of
from cqsa_arrays.planner.buffers import STAGING_BYTES
from cqsa_arrays.planner.gpu_rates import key_parts_of
from cqsa_arrays.system import devices
from cqsa_arrays.system.gpu_models import GpuAttributes

cupy = pytest.importorskip("cupy")
pytestmark = [pytest.mark.usefixtures("large_device"), pytest.mark.whole_gpu]
pytestmark += [pytest.mark.skipif(not mock_cuda.enabled(), reason="needs the mock")]

MAX_LAUNCH_S = 0.5
MAX_QUEUED_S = 2.0  # an interrupt or a stop waits for the parts that are queued
TOP_K_SAMPLES = 64  # copies by which it chooses its arithmetic, for any size
# So many times what the budget, the staging buffers and the limit on a launch require, and a few more in any case.
MULTIPLE, FEW = 8, 24
EMPTY_KERNEL = """
#ifndef WARPS
#define WARPS 8
#endif
extern "C" __global__ void __launch_bounds__(32 * WARPS, 1) attend() {}
"""
COPIES = "cudaMemcpy", "cuMemcpy"
CARDS = {"fast": (128, 2.5e9, 1000.0), "slow": (20, 1.4e9, 200.0)}  # multiprocessors, clock, GB/s


@dataclass
class Counts:
    launches: int
    copies: int
    longest_s: float
    queued_s: float


@pytest.fixture
def card(sabotage, gpu, monkeypatch):
    """A function that gives the mock GPU the attributes of a card, and returns it. All kernels are empty."""
    monkeypatch.setattr("cqsa_arrays.kernels.cuda.cubin.flattened", lambda path: EMPTY_KERNEL)
    monkeypatch.setattr("cqsa_arrays.engine.cuda.self_test._run_trial", lambda *_: True)
    monkeypatch.setattr("support.mock_cuda.kernels.Machine.run", lambda _: None)
    monkeypatch.setattr("support.mock_cuda.cublas.enqueue", lambda *_: None)
    monkeypatch.setattr(call_cache, "_CALLS", {})
    # By this clock the GPU seems to take no time, so only the estimate limits a part.
    monkeypatch.setattr(executor, "Pace", partial(Pace, clock=itertools.count(0.0, 1e-12).__next__))

    def become(name):
        multiprocessors, clock_hz, bandwidth_gb = CARDS[name]
        attributes = GpuAttributes(multiprocessors, clock_hz, gpu.attributes.float64_ratio, bandwidth_gb)
        monkeypatch.setattr(devices, "_attributes", lambda *_: attributes)
        devices.describe_gpu.cache_clear()
        return devices.describe_gpu(0)

    yield become
    devices.describe_gpu.cache_clear()


def part_s(plan, gpu, pairs, rows, keys):
    """Return the time of a part: that of its pairs, but at least that of a block of ``rows`` against its ``keys``."""
    problem, chosen = plan.problem, plan.chosen
    pair_s = gpu_pair_s(problem, chosen, gpu)
    if problem.reduction.kind.startswith(("layers", "linear_attention")):
        return pairs * pair_s
    block_rows = min(rows, kernel_of(problem, chosen, gpu).block_rows)
    block_pairs = block_rows * keys / key_parts_of(problem, chosen, gpu)
    return max(pairs, gpu.rates.multiprocessors * block_pairs) * pair_s


def count(call, plans, gpu, monkeypatch):
    """Run ``call``. The time of a launch is at most that of its part or, without the executor, of its pass."""
    from cqsa_arrays.engine.cuda.resident import DeviceResident

    times, accumulate = [], DeviceResident.accumulate

    def timed(resident, work, part, upcoming):
        plan = next(plan for plan in plans if plan.problem.reduction == resident.problem.reduction)
        pairs = work.pairs(plan.problem.attention)
        keys = pairs / math.prod(work.group.rows_shape(work.rows))
        times.append(part_s(plan, gpu, pairs, len(work.rows), keys))
        accumulate(resident, work, part, upcoming)

    mock_cuda.launches.clear()
    mock_cuda.calls.clear()
    with monkeypatch.context() as patch:
        patch.setattr(DeviceResident, "accumulate", timed)
        call()
    cupy.cuda.Device().synchronize()
    for plan in () if times else plans:
        problem = plan.problem
        keys = problem.pairs / (problem.batch * problem.query_heads * problem.query_tokens)
        times.append(part_s(plan, gpu, problem.pairs, problem.query_tokens, keys))
    copies = sum(number for name, number in mock_cuda.calls.items() if name.startswith(COPIES))
    queued_s = max(sum(times[first : first + BOUND_SLOTS]) for first in range(len(times)))
    return Counts(mock_cuda.launches.total(), copies, max(times), queued_s)


def assert_few_and_short(operation, arrays, keywords, gpu, monkeypatch):
    plans = plan_call(operation.request(*arrays, **keywords))
    counts = count(partial(operation, *arrays, **keywords), plans, gpu, monkeypatch)
    needed_launches = needed_copies = 0
    for plan in plans:
        problem = plan.problem
        moved_bytes = plan.chosen.traffic.input_read_bytes + (0 if problem.result.on_device else problem.output_bytes)
        kernel_s = problem.pairs * gpu_pair_s(problem, plan.chosen, gpu)
        # A kernel overlaps with the copy of the next block, so a block has a third of the budget at most.
        blocks = moved_bytes / min(plan.budget.memory_bytes / 3, 4 * STAGING_BYTES)
        needed_launches += 1 + kernel_s / MAX_LAUNCH_S + blocks
        if not problem.result.on_device:  # rows are finished for each staging buffer
            needed_launches += problem.output_bytes / STAGING_BYTES
        if operation is cqsa.feed_forward:  # its hidden rows, four times as wide, pass through a buffer
            needed_launches += 4 * problem.output_bytes / plan.chosen.buffer("scratch").size_bytes
        needed_copies += blocks + moved_bytes / STAGING_BYTES
    described = f"{counts}; needed {needed_launches:.0f} and {needed_copies:.0f}\n" + "\n".join(map(str, plans))
    samples = TOP_K_SAMPLES if operation is cqsa.top_k else 0
    assert counts.longest_s <= MAX_LAUNCH_S, described
    assert counts.queued_s <= MAX_QUEUED_S, described
    assert counts.launches <= MULTIPLE * needed_launches + FEW, described
    assert counts.copies <= MULTIPLE * (needed_copies + needed_launches) + FEW + samples, described


def draw_call(name, random):
    """Return the arguments and keywords of a large call, as programs make them."""

    def pick(*options):
        return options[random.integers(len(options))]

    xp, dtype, dim = pick(np, cupy), pick("float16", "float16", "float32", "float64"), pick(32, 64, 128)
    rows = (48 << 20 if xp is np else 256 << 20) // (dim * np.dtype(dtype).itemsize)
    tokens, heads = pick(197, 256, 1000, 4096, 1 << 15, rows), pick(1, 8, 12, 32)
    heads = max(1, min(heads, rows // tokens))
    batch, layout = max(1, rows // (tokens * heads)), pick("bhnd", "bhnd", "bnhd")
    key_heads = pick(heads, heads, max(1, heads // 4))

    def array(heads, tokens):
        return xp.empty((batch, heads, tokens, dim) if layout == "bhnd" else (batch, tokens, heads, dim), dtype)

    q, k = array(heads, tokens), array(key_heads, tokens)
    keywords = {"memory": pick(None, None, "1GiB", "64MiB"), "device": "cuda:0", "layout": layout}
    if name in ("linear", "feed_forward", "layer_norm"):
        weight = xp.empty((4 * dim, dim), dtype)
        weights = {"linear": [weight], "feed_forward": [weight, weight.reshape(dim, -1)], "layer_norm": []}[name]
        return (q, *weights), keywords
    padded = {"mask": cqsa.lengths(random.integers(tokens // 2, tokens, batch))}
    if name == "linear_attention":
        return (q, k, k), keywords | pick({"causal": True}, {}, padded)
    window = {"mask": cqsa.window(128, 0)}
    mask = pick({}, {"causal": True}, window, padded)
    keywords |= mask
    if mask is not window and name != "attention_backward" and not random.integers(4):
        q = array(heads, 1)  # decoding
        keywords.pop("causal", None)
    arguments = {"attention_backward": (q, k, k, q), "top_k": (q, k, 10), "column_sums": (q, k), "log_sum_exp": (q, k)}
    return arguments.get(name, (q, k, k)), keywords


OPERATIONS = (
    "attention", "log_sum_exp", "attention_backward", "column_sums", "top_k", "linear_attention",
    "linear", "feed_forward", "layer_norm",
)  # fmt: skip


@pytest.mark.mock_ci(90, 75, cases=".*-0")
@pytest.mark.parametrize("seed", range(8))
@pytest.mark.parametrize("name", OPERATIONS)
def test_random_large_calls(card, monkeypatch, name, seed):
    random = np.random.default_rng([seed, OPERATIONS.index(name)])
    gpu = card(("fast", "slow")[random.integers(2)])
    arrays, keywords = draw_call(name, random)
    assert_few_and_short(getattr(cqsa, name), arrays, keywords, gpu, monkeypatch)


@pytest.mark.mock_ci(90)
def test_a_batch_and_its_result_move_in_few_copies(card, monkeypatch):
    x = np.zeros((256, 8, 128, 64), "f2")
    plans = [cqsa.plan(x, x, x)]
    counts = count(partial(cqsa.attention, x, x, x), plans, card("fast"), monkeypatch)
    assert counts.copies <= 4 * 4 * x.nbytes // STAGING_BYTES


@pytest.mark.mock_ci(90)
def test_a_long_window_is_one_launch(card, monkeypatch):
    gpu, x, mask = card("fast"), cupy.empty((1 << 25, 64), "f2"), cqsa.window(256, 0)
    counts = count(partial(cqsa.attention, x, x, x, mask=mask), [cqsa.plan(x, x, x, mask=mask)], gpu, monkeypatch)
    assert (counts.launches, counts.copies) == (1, 0)


@pytest.mark.mock_ci(75)
def test_a_call_that_was_short_is_not_repeated_from_the_cache_when_its_keys_have_grown(card, monkeypatch):
    gpu, q = card("slow"), cupy.empty((1 << 14, 64), "f8")
    for keys in 9 << np.arange(8, 20):
        for k in (cupy.empty((length, 64), "f8") for length in (keys, keys * 7 // 4)):  # with the same highest bit
            counts = count(partial(cqsa.attention, q, k, k), [cqsa.plan(q, k, k)], gpu, monkeypatch)
            assert counts.longest_s <= 0.3 * 1.01 or counts.launches > 1
        if counts.launches > 1:
            return
    pytest.fail("no call was long")


def halves(*shape):
    return cupy.empty(shape, "f2")


def self_attention(*shape, function=cqsa.attention, **keywords):
    x = halves(*shape)
    return partial(function, x, x, x, **keywords)


def cross_attention(queries, keys, **keywords):
    cache = halves(*keys)
    return partial(cqsa.attention, halves(*queries), cache, cache, **keywords)


def gradients(*shape, has_forward=False, **keywords):
    x = halves(*shape)
    forward = cqsa.statistics(x, x, x, **keywords) if has_forward else None
    return partial(cqsa.attention_backward, x, x, x, x, forward=forward, **keywords)


def documents(n):
    return self_attention(1, 8, n, 128, mask=cqsa.segments(np.arange(n) // 2048))


def sinks(n):
    return self_attention(1, 8, n, 128, mask=cqsa.window(1024, 0) | cqsa.global_tokens(4))


def linear_attention(n):
    return self_attention(1, 8, n, 128, function=cqsa.linear_attention, causal=True)


ENTRY = 12, 512, 64
# For each call: a function that makes it for a batch or a length n, that n, and the most launches and uploaded bytes.
REPEATED = {
    "short": (lambda n: self_attention(1, 8, n, 64, causal=True), 512, 1, 0),
    "out and memory": (lambda n: self_attention(n, *ENTRY, out=halves(n, *ENTRY), memory="1GiB"), 32, 1, 0),
    "decoding": (lambda n: cross_attention((n, 32, 1, 128), (n, 8, 8192, 128)), 8, 2, 0),
    "few rows": (lambda n: cross_attention((1, 8, 128, 128), (1, 8, n, 128)), 1 << 20, 2, 0),
    "statistics": (lambda n: self_attention(1, 8, n, 128, function=cqsa.statistics), 8192, 1, 0),
    "segments": (documents, 32768, 1, 16 * 32768),
    "sinks": (sinks, 32768, 4, 32 * 32768),
    "alibi": (lambda n: self_attention(n, *ENTRY, bias=cqsa.alibi([0.01] * 12)), 32, 1, 256),
    "host mask": (lambda n: self_attention(n, *ENTRY, mask=np.ones((n, 1, 1, 512), bool)), 32, 1, 32 * 512),
    "gradients": (lambda n: gradients(n, 16, 1024, 64, causal=True), 8, 7, 0),
    "forward": (lambda n: gradients(1, 8, n, 64, has_forward=True, causal=True), 4096, 6, 0),
    "column sums": (lambda n: partial(cqsa.column_sums, halves(1, 8, n, 64), halves(1, 8, n, 64)), 8192, 3, 0),
    "top_k": (lambda n: partial(cqsa.top_k, halves(100, 128), halves(n, 128), 10), 1 << 20, 6, 0),
    "linear attention": (linear_attention, 32768, 3, 1 << 14),
    "rms_norm": (lambda n: partial(cqsa.rms_norm, halves(n, 1024), halves(1024)), 131072, 1, 0),
    "rotary": (lambda n: partial(cqsa.rotary, halves(n, *ENTRY), offset=7), 32, 1, 32 * 8),
}


class Efforts(NamedTuple):
    """The calls of Python functions in the second run of a call, and in a later one."""

    recorded: int
    replayed: int


def efforts_of(call):
    counts = []
    for _ in range(5):
        cupy.cuda.Device().synchronize()  # so that each run finds the same events done
        counts.append(python_calls(call))
    return Efforts(recorded=counts[1], replayed=min(counts[2:]))


@pytest.mark.mock_ci(90)
@pytest.mark.parametrize("name", REPEATED)
def test_a_repeated_call_only_queues_its_kernels(card, monkeypatch, name):
    make_call, size, max_launches, max_uploaded_bytes = REPEATED[name]
    uploads = []

    def copy(to, source, size_bytes, *_):
        if memory._owner_of(source) < 0:  # the host
            uploads.append(size_bytes)

    card("fast")
    monkeypatch.setitem(linking.FUNCTIONS, "cudaMemcpyAsync", copy)
    small, large = (efforts_of(make_call(n)) for n in (size // 4, size))
    assert large.replayed <= small.replayed
    assert large.replayed < 0.8 * large.recorded

    call = make_call(size)
    call()
    call()
    mock_cuda.calls.clear()
    uploads.clear()
    call()
    assert 0 < mock_cuda.calls["cuLaunchKernel"] <= max_launches
    assert sum(uploads) <= max_uploaded_bytes
    slow_endings = "Synchronize", "Malloc", "Free", "Memcpy", "StreamCreateWithFlags"
    assert not [function for function in mock_cuda.calls if function.endswith(slow_endings)]


@pytest.mark.mock_ci(90)
def test_the_layers_of_a_decoder_share_each_step(card):
    card("fast")
    token = halves(8, 32, 1, 128)
    caches = [halves(8, 8, 5000, 128) for _ in range(4)]

    def layer(cache, keys):
        k = cache[:, :, :keys]
        cqsa.attention(cqsa.rotary(token, offset=keys - 1), k, k, mask=cqsa.causal(keys - 1), memory="1GiB")

    layer(caches[0], 4100)  # loads the kernels
    call_cache._CALLS.clear()
    uncached = python_calls(partial(layer, caches[0], 4200))
    for keys in range(4201, 4204):
        first, _, *later = (python_calls(partial(layer, cache, keys)) for cache in caches)
        assert first < uncached / 2  # it chooses and packs the launches, but neither checks nor plans
        assert max(later) < 0.8 * first


@pytest.mark.mock_ci(90)
def test_a_workspace_that_is_large_for_the_gpu_is_not_left_in_the_pool(card):
    gpu = card("fast")
    x = halves(1, 64, 32768, 128)
    pool = cupy.get_default_memory_pool()
    pool.free_all_blocks()
    out = cqsa.attention(x, x, x, mask=cqsa.window(64, 0) | cqsa.global_tokens(4))
    assert 2 * out.nbytes > gpu.total_bytes / 64  # the size of a state
    assert pool.free_bytes() < gpu.total_bytes / 64
