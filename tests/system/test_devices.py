"""Which device computes, and what is said where that cannot be; without a GPU, with a CuPy that is made up."""

from __future__ import annotations

import importlib.machinery
import importlib.util
import re
import sys
import types
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest
from support.simulated_gpu.simulated_cuda import forget_devices

import cqsa_arrays as cqsa
from cqsa_arrays.calls import arguments
from cqsa_arrays.diagnostics.doctor import examine
from cqsa_arrays.system import devices
from cqsa_arrays.system.devices import Gpu, gpus, resolve_device
from cqsa_arrays.system.gpu_health import CUPY_REQUIREMENTS
from cqsa_arrays.system.gpu_models import DEFAULT_MODEL, MODELS


class CUDARuntimeError(RuntimeError):
    def __init__(self, status):
        super().__init__(f"status {status}")
        self.status = status


@pytest.fixture(autouse=True)
def _nothing_remembered():
    forget_devices()
    yield
    forget_devices()


def made_up(monkeypatch, *capabilities: tuple[int, int], error=None, driver=13000, nvrtc=True) -> None:
    """A module cupy that sees GPUs of these compute capabilities, or raises when asked for them."""

    def count() -> int:
        if error is not None:
            raise error
        return len(capabilities)

    def properties(index: int) -> dict[str, object]:
        major, minor = capabilities[index]
        return {"name": b"made up", "totalGlobalMem": 80 << 30, "major": major, "minor": minor}

    def architectures():
        if not nvrtc:
            raise RuntimeError('Failure finding "libnvrtc.so"\nand a page of text')
        return 75, 80, 90

    cupy = types.ModuleType("cupy")
    cupy.__spec__ = importlib.machinery.ModuleSpec("cupy", None)
    runtime = types.SimpleNamespace(
        CUDARuntimeError=CUDARuntimeError, getDeviceCount=count, getDeviceProperties=properties,
        getDevice=lambda: 0, driverGetVersion=lambda: driver, runtimeGetVersion=lambda: 12090,
    )  # fmt: skip
    compiler = types.SimpleNamespace(getSupportedArchs=architectures, getVersion=lambda: (12, 0))
    cupy.cuda, cupy.RawModule, cupy.__version__ = types.SimpleNamespace(runtime=runtime, nvrtc=compiler), None, "14"
    monkeypatch.setitem(sys.modules, "cupy", cupy)


def without_cupy(monkeypatch) -> None:
    usual = importlib.util.find_spec
    monkeypatch.setattr(importlib.util, "find_spec", lambda name, *rest: None if name == "cupy" else usual(name, *rest))


@pytest.mark.parametrize(
    "device", ["gpu", "CUDA", "cuda:", "cuda:-1", "cuda:x", "cuda:0 ", "", None, 0, b"cpu"], ids=repr
)
def test_other_names_are_refused(device, monkeypatch):
    made_up(monkeypatch, (9, 0))
    with pytest.raises(
        cqsa.ArgumentError, match=r"^device: found .*; expected 'auto', 'cpu', 'cuda', 'cuda:<number>' or a list"
    ):
        resolve_device(device, None)


def test_each_name_finds_its_device(monkeypatch):
    made_up(monkeypatch, (9, 0), (8, 0))
    first, second = gpus()
    assert first == Gpu(0, "made up", 80 << 30, (9, 0))
    assert (first.name, second.name) == ("cuda:0", "cuda:1")
    found = {name: resolve_device(name, None) for name in ("auto", "cpu", "cuda", "cuda:0", "cuda:1")}
    assert found == {"auto": first, "cpu": None, "cuda": first, "cuda:0": first, "cuda:1": second}


def test_arrays_on_a_gpu_decide(monkeypatch):
    made_up(monkeypatch, (9, 0), (8, 0))
    for device in ("auto", "cuda", "cuda:1"):
        assert resolve_device(device, 1) == gpus()[1]
    for device in ("cpu", "cuda:0"):
        with pytest.raises(cqsa.ArgumentError, match=f"device: it is '{device}', but the arrays are on cuda:1"):
            resolve_device(device, 1)


def test_without_cupy_the_cpu_computes_and_a_gpu_is_refused_with_a_remedy(monkeypatch):
    without_cupy(monkeypatch)
    assert gpus() == []
    assert resolve_device("auto", None) is None
    assert resolve_device("cpu", None) is None
    for device in ("cuda", "cuda:3"):
        with pytest.raises(cqsa.ArgumentError, match=r"needs CuPy, .*device='cpu'.*pip install 'cupy-cuda13x"):
            resolve_device(device, None)
    x = np.ones((1, 1, 9, 4), "f4")
    with pytest.raises(cqsa.ArgumentError, match="a GPU needs CuPy, which is not installed"):
        cqsa.attention(x, x, x, device="cuda")
    assert cqsa.plan(x, x, x).device == "cpu"


def assert_the_cpu_computes(caplog, said, *, warns=True):
    """By default, with at most one warning; ``said`` is also in the error for a GPU, and in the doctor's report."""
    x = np.ones((9, 4), "f4")
    with patch.multiple(devices, MIN_GPU_FLOPS=0, MIN_GPU_FLOPS_PER_BYTE=0):  # as if the calls were large
        for _ in range(2):
            np.testing.assert_allclose(cqsa.attention(x, x, x), x, rtol=1e-6)
        np.testing.assert_allclose(cqsa.attention(*[x.view(np.recarray)] * 3), x, rtol=1e-6)
        np.testing.assert_allclose(cqsa.statistics(x, x, x).output(), x, rtol=1e-6)
    warnings = [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]
    assert [bool(re.search(said, warning)) for warning in warnings] == [True] * warns
    with pytest.raises(cqsa.CqsaError, match=f"{said}.*device='cpu'"):
        cqsa.attention(x, x, x, device="cuda")
    assert re.search(said, str(examine(measure=False)), re.S)


@pytest.mark.parametrize(
    ("capabilities", "machine", "said", "warns"),
    [
        ([], {}, "finds no GPU", False),
        ([], {"error": CUDARuntimeError(100)}, "finds no GPU .status 100.*CUDA_VISIBLE_DEVICES", False),
        ([], {"error": CUDARuntimeError(35), "driver": 0}, "no NVIDIA driver", False),
        ([], {"error": CUDARuntimeError(35), "driver": 12040}, r"CUDA 12\.4, is too old.*uninstall.*cuda12x", True),
        ([], {"error": CUDARuntimeError(35), "driver": 11080}, "too old.*Update the NVIDIA driver", True),
        ([], {"error": CUDARuntimeError(999)}, "status 999.*nvidia-smi", True),
        ([(7, 0)], {}, r"compute capability 7\.0.*7\.5", True),
        ([(12, 0)], {}, r"NVRTC 12\.0 cannot compile for compute capability 12\.0.*'cuda-toolkit>=12\.8'", True),
        ([(11, 0)], {}, r"capability 11\.0.*uninstall.*cuda13x", True),
        ([(14, 0)], {}, r"capability 14\.0.*newest CuPy", True),
        ([(9, 0)], {"nvrtc": False}, r"libnvrtc\.so.\)\. Install it: pip install 'cupy-cuda12x\[ctk\]", True),
    ],
)
def test_without_a_usable_gpu_the_cpu_computes(capabilities, machine, said, warns, monkeypatch, caplog):
    made_up(monkeypatch, *capabilities, **machine)
    assert_the_cpu_computes(caplog, said, warns=warns)


def test_a_cupy_without_its_private_compiler_binding(monkeypatch, caplog):
    made_up(monkeypatch, (9, 0))
    del sys.modules["cupy"].cuda.nvrtc
    assert_the_cpu_computes(caplog, "NVRTC cannot be loaded.*>=14,<15")


def test_an_old_gpu_does_not_hide_a_newer_one(monkeypatch):
    made_up(monkeypatch, (6, 1), (8, 0))
    assert resolve_device("auto", None) == resolve_device("cuda", None) == gpus()[1]


def test_a_gpu_that_is_not_there(monkeypatch):
    made_up(monkeypatch, (9, 0), (8, 0))
    with pytest.raises(cqsa.ArgumentError, match=r"there is no cuda:2. This machine has cuda:0 and cuda:1"):
        resolve_device("cuda:2", None)


def test_a_gpu_that_is_too_old(monkeypatch):
    made_up(monkeypatch, (7, 0))
    assert resolve_device("auto", None) is None
    with pytest.raises(
        cqsa.ArgumentError, match=r"compute capability 7\.0, but the kernels need 7\.5 or newer\. .*'cpu'"
    ):
        resolve_device("cuda", None)


@pytest.mark.parametrize(
    ("file", "text", "said"),
    [
        ("cupy.py", "raise ImportError('libnvrtc.so is missing')", r"libnvrtc\.so is missing.*pip install"),
        ("cupy.py", "raise ImportError('=====') from ValueError('dtype size changed')", "dtype size changed"),
        ("cupy.py", "import numpy; numpy.gone", "no attribute 'gone'"),
        ("cupy.py", "", r"cupy\.py is imported as CuPy.*Rename it"),
        ("cupy/__init__.py", "", "cupy is imported as CuPy.*Rename it"),
        ("cupy/notes.txt", "", "cupy is imported as CuPy.*Rename it"),
    ],
)
def test_with_a_broken_cupy_the_cpu_computes(file, text, said, monkeypatch, tmp_path, caplog):
    if not file.endswith(".py") and importlib.util.find_spec("cupy") is not None:
        pytest.skip("Python prefers the installed CuPy to a plain folder")
    (tmp_path / file).parent.mkdir(exist_ok=True)
    (tmp_path / file).write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(sys.modules, "cupy", None)  # restores the entry afterwards, or its absence
    del sys.modules["cupy"]
    assert_the_cpu_computes(caplog, said)


def test_the_oldest_that_kernels_take_is_the_oldest_that_is_chosen():
    from cqsa_arrays.kernels.cuda import variants

    assert devices.MIN_CAPABILITY == variants.MIN_CAPABILITY


def test_the_host_of_a_gpu_has_half_of_its_memory_unless_it_is_said(monkeypatch):
    """Also where ``memory`` is given: states that wait on the host must fit there."""
    gpu = Gpu(0, "made up", 80 << 30, (9, 0))
    monkeypatch.setattr(arguments, "machine_bytes", lambda: 100)
    for memory, host_memory, expected in ((None, None, 50), ("1GiB", None, 50), ("1GiB", 7, 7), (None, 7, 7)):
        budget = arguments.resolve_budget(memory, cqsa.Options(host_memory=host_memory), None, (gpu,))
        assert budget.host_bytes == expected
        assert budget.memory_bytes == (40 << 30 if memory is None else 1 << 30)
    assert arguments.resolve_budget("1GiB", cqsa.Options(), None, ()).host_bytes is None


# ---- models that are not here


def planned(device: str, **arguments: object) -> cqsa.Plan:
    x = np.ones((1, 8, 4096, 64), "float16")
    return cqsa.plan(x, x, x, device=device, **arguments)


@pytest.mark.parametrize("device", ["cuda:h200", "cuda:H200", "cuda:NVIDIA H200"])
def test_a_plan_for_a_model_that_is_not_here(device, monkeypatch):
    without_cupy(monkeypatch)
    plan = planned(device)
    assert plan.device == "cuda:h200"
    assert plan.budget.memory_bytes == MODELS["h200"].total_bytes // 2
    assert plan.kernel.startswith("hopper.cu")
    assert "model        NVIDIA H200, 139.8 GiB, not a GPU of this machine" in str(plan)
    assert planned(device, memory="1GiB").budget.memory_bytes == 1 << 30


def test_a_plan_for_an_absent_model_equals_the_plan_on_that_gpu(monkeypatch):
    """But for its name: the same chunks, memory and price as where such a GPU is."""
    without_cupy(monkeypatch)
    here = planned("cuda:h100", memory="64MiB", options=cqsa.Options(host_memory="4GiB"))
    monkeypatch.undo()
    gpu = Gpu(0, "NVIDIA H100 80GB HBM3", MODELS["h100"].total_bytes, (9, 0))
    monkeypatch.setattr(devices, "resolve_devices", lambda *_, planned: (gpu,))
    there = planned("cuda", memory="64MiB", options=cqsa.Options(host_memory="4GiB"))
    assert (there.device, there.chosen, there.kernel) == ("cuda:0", here.chosen, here.kernel)


@pytest.mark.parametrize("key", MODELS)
def test_every_model_can_be_planned_for(key, monkeypatch):
    without_cupy(monkeypatch)
    plan = planned(f"cuda:{key}")
    assert (plan.device, bool(plan.kernel)) == (f"cuda:{key}", True)
    assert MODELS[key].title in str(plan)
    assert MODELS[key].capability >= devices.MIN_CAPABILITY


def test_a_gpu_where_none_is_is_a_model_that_is_named(monkeypatch):
    without_cupy(monkeypatch)
    for device in ("cuda", "cuda:0"):
        assert planned(device).device == f"cuda:{DEFAULT_MODEL}"


def test_a_gpu_that_is_here_is_planned_for(monkeypatch):
    made_up(monkeypatch, (9, 0))
    assert devices.planned_device("cuda", None) == gpus()[0]
    with pytest.raises(cqsa.ArgumentError, match=r"there is no cuda:2. This machine has cuda:0"):
        devices.planned_device("cuda:2", None)


def test_an_unknown_model_is_refused_with_those_that_are_known(monkeypatch):
    without_cupy(monkeypatch)
    with pytest.raises(cqsa.ArgumentError, match=r"^device: found 'cuda:k80'; expected .*cuda:a100, .*cuda:h200"):
        planned("cuda:k80")


def test_nothing_is_computed_on_a_model(monkeypatch):
    without_cupy(monkeypatch)
    x = np.ones((1, 1, 9, 4), "f4")
    for call in (cqsa.attention, cqsa.statistics):
        with pytest.raises(
            cqsa.ArgumentError, match=r"^device: 'cuda:h200' names a GPU model, which only a plan accepts"
        ):
            call(x, x, x, device="cuda:h200")


def test_hints_name_packages_that_pip_finds():
    """Those of the extras, whose own names are of this package, which may not be on an index."""
    text = (Path(__file__).parents[2] / "setup.py").read_text(encoding="utf-8")
    extras = dict(re.findall(r'"(cuda1\d)": \["(.+?)"', text))
    assert {f"cuda{major}": wanted for major, wanted in CUPY_REQUIREMENTS.items()} == extras
    assert 'PLOT = ["matplotlib>=' in text
    package = Path(devices.__file__).parent
    hints = re.findall(
        r"pip install ([^\s(]+)", "".join(path.read_text(encoding="utf-8") for path in package.rglob("*.py"))
    )
    assert set(hints) <= {
        "'{CUPY_REQUIREMENTS[13]}'",
        "'{CUPY_REQUIREMENTS[major]}'",
        "'{CUPY_REQUIREMENTS[major]}'.\"",
        "'{requirement}'.\"",
        "matplotlib",
        'matplotlib")',
        "hdf5plugin;",
    }
