"""benchmarks/gpu_all.py, which ``tox -e gpu`` calls."""

import importlib
import json
from pathlib import Path

import pytest

pytestmark = pytest.mark.mock_ci


def test_a_step_that_fails_is_recorded_and_the_others_run(gpu, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "benchmarks")
    runner = importlib.import_module("gpu_all")
    steps = {"doctor": "print([]); exit('broken')", "gpu": "import cupy; print(cupy.cuda.runtime.getDeviceCount())"}
    monkeypatch.setattr(runner, "STEPS", {name: (f'-c "{code}"', "") for name, code in steps.items()})
    assert runner.main(["--results", str(tmp_path)]) == 1
    (folder,) = tmp_path.iterdir()
    files = {path.name: path.read_text() for path in folder.iterdir()}
    run = json.loads(files.pop("run.json"))
    assert files == {"doctor.json": "[]\n", "doctor.log": "broken\n", "gpu.log": "1\n"}
    assert [step["exit_code"] for step in run["steps"].values()] == [1, 0]
    assert (run["commit"], run["gpus"][0]["model"]) == (runner.commit(), gpu.model)
    assert run["driver_cuda"] >= 12000
