"""Every command that computes on a GPU checks its result, and fails if the launches were lost."""

import h5py
import numpy as np
import pytest
from support import mock_cuda
from support.cases.durable_cases import await_next_file_time
from support.cases.gpu_cases import normal
from support.command_line import run_without_trial

pytest.importorskip("cupy")
pytestmark = pytest.mark.usefixtures("gpu", "folder")
LINES = {
    "attend": "attend in.h5 --causal",
    "grid": "attend scan.npy --patch 3 --grid-window 2 --gaussian 3 --fill 0",
    "log-sum-exp": "log-sum-exp in.h5 --window 9,9",
    "top-k": "top-k in.h5 --count 3",
    "column-sums": "column-sums in.h5",
    "backward": "backward in.h5 --grad-output in.h5:/g",
    "linear-attention": "linear-attention in.h5 --causal",
}


@pytest.mark.mock_ci(cases="attend")
@pytest.mark.parametrize("name", LINES)
def test_a_command_passes_a_sound_gpu_and_fails_one_that_computes_nothing(name, capsys, monkeypatch):
    with h5py.File("in.h5", "w") as file:
        file.update(zip("qkvg", normal(4, 2, 90, 16, dtype="f2"), strict=True))
    scan = normal(4, 7, 9, dtype="f4")
    scan[1, 2, 3] = np.nan
    np.save("scan.npy", scan)
    await_next_file_time()
    words = [*LINES[name].split(), "--device", "cuda:0", "-o"]
    done = run_without_trial(capsys, *words, "sound.h5")
    assert done.code == 0, done
    assert done.out.endswith("against the CPU: passed\n")
    if not mock_cuda.enabled():
        return
    from support.mock_cuda.linking import FUNCTIONS

    monkeypatch.setitem(FUNCTIONS, "cuLaunchKernel", lambda *arguments: None)
    for _ in range(2):
        done = run_without_trial(capsys, *words, "lost.h5")
        assert done.code == 1, done
        assert "cqsa doctor --check" in done.err
