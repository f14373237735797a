"""The inputs of the GPU's benchmarks, which are made without a GPU."""

from importlib import import_module
from pathlib import Path

import h5py
import numpy as np
import pytest
from support.systems import needs_posix

from cqsa_arrays.storage import InputSpec, make_inputs

ROOT = Path(__file__).parents[2]


@pytest.fixture(autouse=True)
def _benchmarks(monkeypatch):
    monkeypatch.syspath_prepend(ROOT)


@pytest.mark.parametrize(
    ("number", "description"),
    [
        (0, "many short: log_sum_exp dot float64 (1618, 4, 27, 384) few=27 numpy memory=256MiB"),
        (6, "grid: attention gaussian float32 (203, 203, 203) few=2 hdf5 memory=None"),
        (8, "square: log_sum_exp gaussian float64 (11585, 384) few=345 hdf5 memory=None"),
        (15, "few queries: attention_backward dot float16 (793248, 64) few=564 hdf5 memory=None"),
        (27, "linear: linear dot float16 (2097152, 32) few=350 numpy memory=None"),
        (30, "few queries: column_sums dot float16 (89478485, 3) few=24 numpy memory=None"),
    ],
)
def test_a_drawn_call_keeps_its_number(number, description):
    drawing = import_module("benchmarks.gpu.host_call_drawing")
    assert str(drawing.draw_call(1, number, 512 << 20)) == description


@needs_posix("sched_getaffinity, by which the benchmarks count the cores")
def test_random_tokens_are_normal_and_distinct_and_stored_as_make_stores_them(tmp_path, monkeypatch):
    random_tokens = import_module("benchmarks.random_tokens")
    monkeypatch.setattr(random_tokens, "BLOCK_TOKENS", 1024)
    tokens = 10_001
    random_tokens.write_tokens(tmp_path / "x.h5", tokens)
    make_inputs(tmp_path / "made.h5", InputSpec(tokens, head_dim=8, dtype="float16", layout="nd", shared=True))
    with h5py.File(tmp_path / "x.h5") as file, h5py.File(tmp_path / "made.h5") as made:
        assert file["q"] == file["k"] == file["v"]
        for trait in ("shape", "dtype", "chunks", "attrs"):
            assert getattr(file["q"], trait) == getattr(made["q"], trait)
        x = file["q"][...].astype("float64")
    assert len(np.unique(x, axis=0)) == tokens
    assert x.any(axis=1).all()
    assert x.mean() == pytest.approx(0, abs=0.03)
    assert np.abs(np.cov(x.T) - np.eye(8)).max() < 0.08
