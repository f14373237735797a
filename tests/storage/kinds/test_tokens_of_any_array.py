"""What may be passed as an array, and what is refused with a remedy."""

import importlib.util
import subprocess
import sys

import numpy as np
import pytest
from support.cases.storage_files import BFLOAT16, normal, qkv, read
from support.systems import needs_wide_long_double

from cqsa_arrays.storage import describe_argument, open_file
from cqsa_arrays.system.errors import ArgumentError


class _Exchanged:
    """An array of another library: no NumPy array, but one of its protocols."""

    def __init__(self, array, device=1):
        self.array, self.device = array, device


class _DLPack(_Exchanged):
    def __dlpack__(self, **options):
        return self.array.__dlpack__(**options)

    def __dlpack_device__(self):
        return self.device, 0


class _Interface(_Exchanged):
    @property
    def __array_interface__(self):
        return self.array.__array_interface__


class _Array(_Exchanged):
    def __array__(self, dtype=None, copy=None):
        return self.array


class _Cuda(_Exchanged):
    __cuda_array_interface__ = {"version": 3}  # noqa: RUF012


@pytest.mark.parametrize("kind", [_DLPack, _Interface])
def test_arrays_of_other_libraries_are_used_in_place(kind):
    array = normal((2, 50, 8))
    source = describe_argument(kind(array), "q").tokens()
    assert source.in_place
    assert np.shares_memory(source.view(*(slice_of(n) for n in (1, 2, 50))), array)


def test_tokens_refuse_an_array_that_can_only_be_copied_whole():
    with pytest.raises(ArgumentError, match=r"np\.asarray\(q"):
        describe_argument(_Array(normal((2, 50, 8))), "q").tokens()


def slice_of(length):
    from cqsa_arrays.scoring.ranges import Range

    return Range(0, length)


def test_disk_arrays_take_a_layout(tmp_path):
    q = open_file(qkv(tmp_path / "x.h5", normal((50, 3, 8)))).q
    source = describe_argument(q, "q").tokens("nhd")
    assert source.shape == (1, 3, 50, 8)
    assert np.array_equal(read(source)[0], normal((50, 3, 8)).swapaxes(0, 1))
    source.close()


WITHOUT_CUPY = pytest.mark.skipif(importlib.util.find_spec("cupy") is not None, reason="CuPy would take it over")
REFUSED = [
    pytest.param([np.ma.masked_all(2)], "a list with masked elements", id="masked-list"),
    pytest.param(1.5, "a float", id="float"),
    pytest.param(np.float32(1.5), "numpy.float32", id="numpy-scalar"),
    pytest.param(np.array(1.5), "0 dimensions", id="zero-dimensional"),
    pytest.param("qkv.h5:/q", "a string", id="text"),
    pytest.param({"k": np.zeros(3)}, "one of its arrays", id="mapping"),
    pytest.param(None, "None", id="none"),
    pytest.param(np.zeros((5, 8), "?"), "dtype bool", id="booleans"),
    pytest.param(np.zeros((5, 8), "c8"), "dtype complex64", id="complex"),
    pytest.param(np.zeros((5, 8), "O"), "dtype object", id="objects"),
    pytest.param(
        np.zeros((5, 8), "g"),
        "dtype (longdouble|float128)",
        id="long-double",
        marks=needs_wide_long_double(),
    ),
    pytest.param(np.zeros((5, 8), [("x", "f4")]), "dtype ", id="records"),
    pytest.param(_Cuda(None), r"on a GPU.*\.get\(\)", id="cuda-interface", marks=WITHOUT_CUPY),
    pytest.param(_DLPack(np.zeros((5, 8), "f4"), device=2), r"on a GPU.*\.get\(\)", id="cuda-dlpack"),
    pytest.param(_DLPack(np.zeros((5, 8), BFLOAT16)), "NumPy cannot convert", id="dlpack-of-an-unknown-type"),
]


@pytest.mark.parametrize(("array", "said"), REFUSED)
def test_tokens_refuse_unusable_arrays_with_a_remedy(array, said):
    with pytest.raises(ArgumentError, match=f"^k: found .*{said}|^k: .*{said}") as caught:
        describe_argument(array, "k").tokens()
    assert caught.value.argument == "k"


def _loaded_by(statement: str) -> set[str]:
    code = f"import sys; {statement}; print(*{{m.partition('.')[0] for m in sys.modules}})"
    return set(subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout.split())


def test_importing_and_using_memory_loads_no_file_or_gpu_library():
    use = "import numpy as np; from cqsa_arrays.storage import describe_argument as d; d(np.ones((2, 2))).tokens()"
    assert not _loaded_by(use) & {"h5py", "numba", "cupy", "torch"}


def test_the_check_of_imports_can_fail():
    assert "h5py" in _loaded_by("import h5py, cqsa_arrays.storage")
