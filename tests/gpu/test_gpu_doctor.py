"""The whole of ``cqsa doctor --check`` on a GPU."""

import json
from dataclasses import replace

import pytest
from support import mock_cuda
from support.call_sequences import empty_caches
from support.cases.device_patch_cases import blocks_made_on_gpu
from support.command_line import run_command

from cqsa_arrays.verification import device_check

REPLAYED = {case.name: case for case in device_check.CASES if case.route in ("memory", "matrix")}
del REPLAYED["grid window"], REPLAYED["grid window, distances"]  # the executor computes them


def test_every_case_passes(gpu, capsys):
    outcome = run_command(capsys, "doctor", "--check", "--quick", "--json")
    results = json.loads(outcome.out)["results"]
    assert [one for one in results if one["gpu"]["failure"] or one["cpu"]["failure"]] == []
    assert all(one["gpu"]["error"] <= (one["gpu"]["allowed_error"] or 0.01) for one in results)
    assert outcome.code == 0


@pytest.mark.mock_ci
@pytest.mark.parametrize("keeps_old_planes", [False, True])
def test_the_sliding_job_fails_if_a_slot_is_not_refilled(gpu, no_race, monkeypatch, keeps_old_planes):
    from cqsa_arrays.engine.cuda.pages import DevicePages

    fill = DevicePages._fill
    first_places = {}

    def fill_as_at_first(pages, slot, place):
        fill(pages, slot, first_places.setdefault(id(slot), place))

    if keeps_old_planes:
        monkeypatch.setattr(DevicePages, "_fill", fill_as_at_first)
    with blocks_made_on_gpu() as blocks:
        measurement, _ = device_check._measurement(device_check.SLIDING_CASE, "float32", gpu, measure=False)
    assert blocks
    assert measurement.kernel.endswith("window.cu")
    assert bool(measurement.failure) == keeps_old_planes


@pytest.mark.mock_ci(cases="growing keys-.*|(lengths|kernel matrix)-old addresses|feed-forward-lost work")
@pytest.mark.parametrize("fault", ["old addresses", "lost work"])
@pytest.mark.parametrize("name", REPLAYED)
def test_a_faulty_replay_fails(gpu, capsys, monkeypatch, name, fault):
    from cqsa_arrays.kernels.cuda import recording

    case = REPLAYED[name]
    monkeypatch.setattr(device_check, "CASES", [replace(case, dtypes=case.dtypes[:1])])
    first_inputs = {}
    replay = recording.Recording.replay

    def replay_with_fault(self, arrays):
        if fault == "lost work":
            replay(replace(self, work=self.work[:-1]), arrays)
        else:  # the second and third array are still those of the recorded call
            replay(self, [arrays[0], *first_inputs[id(self.layouts)], *arrays[3:]])

    def record(function, arrays):
        recorded = recording.record(function, arrays)
        if recorded is not None:
            first_inputs[id(recorded.layouts)] = arrays[1:3]
        return recorded

    monkeypatch.setattr(recording.Recording, "replay", replay_with_fault)
    monkeypatch.setattr("cqsa_arrays.engine.cuda.replays.record", record)
    monkeypatch.setattr("cqsa_arrays.operations.kernel_matrix.cuda_multiplier.record", record)
    with empty_caches():
        outcome = run_command(capsys, "doctor", "--check", "--quick", "--json")
    [result] = json.loads(outcome.out)["results"]
    assert outcome.code == 1
    assert result["gpu"]["failure"].startswith(("a repeated call", "successive products"))
    assert not result["cpu"]["failure"]


@pytest.mark.skipif(not mock_cuda.enabled(), reason="a kernel without its tables may crash the process's CUDA context")
@pytest.mark.mock_ci(cases="lengths|kernel matrix")
@pytest.mark.parametrize("name", ["lengths", "condition", "distances, 40-D", "kernel matrix", "narrow kernel"])
def test_a_replay_without_its_tables_fails(gpu, capsys, monkeypatch, name):
    from cqsa_arrays.kernels.cuda import recording

    case = REPLAYED[name]
    monkeypatch.setattr(device_check, "CASES", [replace(case, dtypes=case.dtypes[:1])])
    for upload in (recording._Upload, recording._StoredUpload):
        monkeypatch.setattr(upload, "__call__", lambda self, arrays, addresses: None)
    with empty_caches():
        outcome = run_command(capsys, "doctor", "--check", "--quick", "--json")
    [result] = json.loads(outcome.out)["results"]
    assert outcome.code == 1
    assert result["gpu"]["failure"].startswith(("a repeated call", "successive products"))


@pytest.mark.mock_ci
def test_the_narrow_kernel_is_sorted_and_keeps_its_mask_on_the_gpu(gpu, monkeypatch):
    from cqsa_arrays.operations.kernel_matrix.cuda_multiplier import DeviceMultiplier

    multipliers = []
    multiply = DeviceMultiplier.multiply

    def noting(self, v, product):
        multipliers.append(self)
        return multiply(self, v, product)

    monkeypatch.setattr(DeviceMultiplier, "multiply", noting)
    measurement, _ = device_check._measurement(REPLAYED["narrow kernel"], "float32", gpu, measure=False)
    assert not measurement.failure
    resident = multipliers[-1]._resident
    assert resident.x.order is not None
    [[block]] = resident.schedules.values()
    assert any(type(work).__name__ == "_StoredUpload" for work in block.recording.work)
