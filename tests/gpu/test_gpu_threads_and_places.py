"""Every operation works in any thread, and wherever each of its inputs lies."""

from concurrent.futures import ThreadPoolExecutor
from itertools import product
from threading import Barrier

import numpy as np
import pytest
from support.cases.budget_advice import follow_advice, random_call
from support.cases.gpu_cases import host, normal, require_free_bytes

import cqsa_arrays as cqsa

cupy = pytest.importorskip("cupy")

pytestmark = [pytest.mark.usefixtures("gpu", "folder"), pytest.mark.mock_ci]
ROWS = 2, 70, 32
WEIGHT = 32, 32


def statistics(q, k, v):
    halves = [cqsa.statistics(q, k, v, mask=mask) for mask in (cqsa.causal(), ~cqsa.causal())]
    return cqsa.merge(*halves).output()


# The function, the shapes of its arguments, and for each result the argument whose place it takes.
CALLS = {
    "attention": (cqsa.attention, [ROWS] * 3, [0]),
    "statistics": (statistics, [ROWS] * 3, [0]),
    "log_sum_exp": (cqsa.log_sum_exp, [ROWS] * 2, [0]),
    "attention_backward": (cqsa.attention_backward, [ROWS] * 4, [0, 1, 2]),
    "column_sums": (cqsa.column_sums, [ROWS] * 2, [1]),
    "top_k": (lambda q, k: cqsa.top_k(q, k, 3), [ROWS] * 2, [0, 0]),
    "linear_attention": (lambda q, k, v: cqsa.linear_attention(q, k, v, causal=True), [ROWS] * 3, [0]),
    "linear": (lambda x, weight, residual: cqsa.linear(x, weight, residual=residual), [ROWS, WEIGHT, ROWS], [0]),
    "feed_forward": (cqsa.feed_forward, [ROWS, WEIGHT, WEIGHT], [0]),
    "layer_norm": (cqsa.layer_norm, [ROWS, (32,), (32,)], [0]),
    "rms_norm": (cqsa.rms_norm, [ROWS, (32,)], [0]),
    "rotary": (cqsa.rotary, [ROWS], [0]),
    "map_rows": (lambda x, y: cqsa.map_rows(lambda x, y: x * y, x, y), [ROWS] * 2, [0]),
}


def arrays_of(name, seed=0):
    _, shapes, _ = CALLS[name]
    return [normal(*shape, dtype="f2", seed=10 * seed + number) / 4 for number, shape in enumerate(shapes)]


def results_of(name, arguments):
    function, _, _ = CALLS[name]
    results = function(*arguments)
    return results if isinstance(results, tuple) else (results,)


def assert_equal(results, expected):
    for found, wanted in zip(results, expected, strict=True):
        np.testing.assert_array_equal(host(found), host(wanted), strict=True)


@pytest.mark.parametrize("name", CALLS)
def test_as_the_first_cuda_call_of_a_thread(name):
    """Kernels are loaded and CuPy's pool has room, as in a server, so nothing else gives the thread a context."""
    first, second = ([cupy.asarray(array) for array in arrays_of(name)] for _ in range(2))
    expected = list(map(host, results_of(name, first)))
    with ThreadPoolExecutor(1) as pool:
        assert_equal(pool.submit(results_of, name, second).result(), expected)


@pytest.mark.parametrize("name", CALLS)
def test_from_several_threads_at_once(name):
    """Half of the threads have their first input on the host, and so use the executor."""
    inputs = [[cupy.asarray(array) for array in arrays_of(name, seed)] for seed in range(4)]
    for arguments in inputs[2:]:
        arguments[0] = arguments[0].get()
    start = Barrier(len(inputs))

    def compute(arguments):
        start.wait()
        return [results_of(name, arguments) for _ in range(2)]

    with ThreadPoolExecutor(len(inputs)) as pool:
        computed = list(pool.map(compute, inputs))
    for arguments, rounds in zip(inputs, computed, strict=True):
        for results in rounds:
            assert_equal(results, results_of(name, arguments))


@pytest.mark.slow
@pytest.mark.parametrize("name", CALLS)
def test_each_input_in_each_place(name):
    arrays = arrays_of(name)
    expected = [host(result).astype("f8") for result in results_of(name, list(map(cupy.asarray, arrays)))]
    places = []
    for number, array in enumerate(arrays):
        np.save(f"{number}.npy", array)
        places.append([cupy.asarray(array), array, f"{number}.npy"])
    _, _, models = CALLS[name]
    for arguments in product(*places):
        for result, wanted, model in zip(results_of(name, arguments), expected, models, strict=True):
            assert type(result) is (cupy.ndarray if isinstance(arguments[model], cupy.ndarray) else np.ndarray)
            np.testing.assert_allclose(host(result), wanted, rtol=0, atol=2e-3 * abs(wanted).max())


def test_gradients_arrive_on_the_gpus_of_their_inputs(two_gpus):
    arrays = arrays_of("attention_backward")
    expected = cqsa.attention_backward(*map(cupy.asarray, arrays))
    for indices in (0, 1, 0, 0), (1, 0, 1, 0), (0, 0, 1, 1):
        arguments = []
        for index, array in zip(indices, arrays, strict=True):
            with cupy.cuda.Device(index):
                arguments.append(cupy.asarray(array))
        gradients = cqsa.attention_backward(*arguments)
        assert tuple(gradient.device.id for gradient in gradients) == indices[:3]
        for gradient, wanted in zip(gradients, expected, strict=True):
            with gradient.device:
                found = gradient.get()
            np.testing.assert_allclose(found, wanted.get(), rtol=0, atol=2e-3 * abs(found).max())


def test_gradients_with_several_batch_axes_arrive_where_their_inputs_are():
    q, k, v, grad_output = (array.reshape(2, 1, 1, 70, 32) for array in arrays_of("attention_backward"))
    gradients = cqsa.attention_backward(cupy.asarray(q), k, cupy.asarray(v), grad_output)
    assert list(map(type, gradients)) == [cupy.ndarray, np.ndarray, cupy.ndarray]


def test_advice_on_budgets_works_wherever_the_inputs_are():
    rng = np.random.default_rng(0)

    def new_array(shape, dtype):
        library = cupy if rng.random() < 0.6 else np
        return library.broadcast_to(library.zeros(shape[-1], dtype), shape)

    advised = []
    for seed in range(40):
        plan, arguments, budgets = random_call(seed, new_array)
        advised += follow_advice(plan, arguments, "cuda:0", budgets)
    assert min(advised.count("memory"), advised.count("host_memory")) >= 8


@pytest.mark.whole_gpu
def test_a_weight_whose_rows_lie_far_apart(large_device):
    rows = np.arange(16, dtype="f2").reshape(2, 8)
    require_free_bytes(2 * (1 << 31) * 2)
    weight = cupy.empty((2, 1 << 31), "f2")[:, :8]
    for index, row in enumerate(rows):
        weight[index].set(row)
    np.testing.assert_array_equal(cqsa.linear(cupy.asarray(rows), weight).get(), rows @ rows.T)
