"""The gallery's comparison of a GPU with the CPU finds the GPU, and passes in every dtype."""

import os
import runpy
from pathlib import Path

import pytest

EXAMPLE = Path(__file__).parents[2] / "examples" / "gpu_against_cpu.py"


@pytest.mark.mock_ci
@pytest.mark.usefixtures("gpu", "folder")
def test_the_example_compares_the_gpu(capsys):
    plt = pytest.importorskip("matplotlib.pyplot")
    plt.switch_backend("agg")
    names = runpy.run_path(str(EXAMPLE))
    plt.close("all")
    assert names["settings"] == {"device": "cuda"}
    assert "no usable GPU" not in capsys.readouterr().out
    verdicts = {name: report.passed for name, report in names["reports"].items()}
    assert verdicts == dict.fromkeys(["float64", "float32", "float16", "bfloat16"], True)
    assert all(report.frobenius > 0 for report in names["reports"].values())
    assert os.listdir() == ["gpu_against_cpu.png"]
