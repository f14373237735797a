"""Results of a GPU are verified in memory, and compared with those of the CPU."""

import h5py
import pytest
from support.cases.gpu_cases import normal
from support.command_line import run_command

import cqsa_arrays as cqsa

cupy = pytest.importorskip("cupy")
pytestmark = pytest.mark.usefixtures("gpu", "folder")
ARRAYS = normal(4, 2, 90, 16, dtype="f2")
CALLS = {
    "attention": lambda q, k, v, g: (cqsa.attention, q, k, v),
    "log_sum_exp": lambda q, k, v, g: (cqsa.log_sum_exp, q, k),
    "top_k": lambda q, k, v, g: (cqsa.top_k, q, k, 3),
    "column_sums": lambda q, k, v, g: (cqsa.column_sums, q, k),
    "attention_backward": lambda q, k, v, g: (cqsa.attention_backward, q, k, v, g),
    "linear": lambda q, k, v, g: (cqsa.linear, q, k[0, :8]),
    "linear_attention": lambda q, k, v, g: (cqsa.linear_attention, q, k, v),
}


@pytest.mark.mock_ci(cases="attention|attention_backward|linear")
@pytest.mark.parametrize("name", CALLS)
def test_cupy_results_are_verified_against_their_own_inputs_only(name):
    operation, *arguments = CALLS[name](*cupy.asarray(ARRAYS))
    result = operation(*arguments)
    assert cqsa.verify(result, operation, *arguments).passed
    assert not cqsa.verify(result, operation, cupy.asarray(ARRAYS[3]), *arguments[1:]).passed


@pytest.mark.mock_ci
def test_one_line_compares_the_devices(capsys):
    with h5py.File("in.h5", "w") as file:
        file.update(zip("qkvg", ARRAYS, strict=True))
    for device in "cuda", "cpu":
        cqsa.attention_backward(*(f"in.h5:/{name}" for name in "qkvg"), device=device, out=f"{device}.h5")
    for words in "cuda.h5 cpu.h5", "cuda.h5 --against cpu", "cpu.h5 --against cuda":
        assert run_command(capsys, "compare", *words.split()).code == 0
