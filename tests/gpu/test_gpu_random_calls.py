"""Random calls that reach every tile of every kernel are right, and neither fall back, warn nor fail.

The end of the session lists the variants that were never launched.
"""

import logging
import zlib

import numpy as np
import pytest
from support.random_calls import operations
from support.random_calls.launches import description, record_launches
from support.random_calls.setups import DRAWS, Setup, draw_setup, tile_of

pytest.importorskip("cupy")
from support.random_calls.call import FILLED_MASKS, STYLES, RandomCall

# The sources of attention, whose thread blocks divide many keys and leave the rest to merge.cu.
MERGED = (
    "hopper.cu", "half.cu", "split.cu", "split_wide.cu", "double.cu", "few.cu", "few_plain.cu", "rows.cu", "forward.cu",
)  # fmt: skip


@pytest.mark.parametrize(
    ("source", "number"),
    [
        pytest.param(source, number, marks=pytest.mark.slow if number else ())
        for source in DRAWS
        for number in range(DRAWS[source])
    ],
)
@pytest.mark.mock_ci(90, cases=r"hopper\.cu-\d+|.*-0")
@pytest.mark.mock_ci(80, cases=r"(half|gradients)\.cu-1")
@pytest.mark.mock_ci(86, cases=r"(split_wide|double|top_k)\.cu-1")
@pytest.mark.mock_ci(75, cases=r"(forward|rows)\.cu-1")
def test_random_calls(gpu, source, number, monkeypatch, tmp_path, caplog, record_property):
    seed = [zlib.crc32(source.encode()), number, *gpu.capability]
    tile_and_setup = draw_setup(np.random.default_rng(seed), gpu.capability, source, number)
    if tile_and_setup is None:
        pytest.skip(f"this GPU does not use {source}")
    tile, setup = tile_and_setup
    launched = record_launches(monkeypatch)
    caplog.set_level(logging.WARNING)

    for turn, style in enumerate(STYLES):
        folder = tmp_path / str(turn)
        folder.mkdir()
        call = RandomCall(setup, style, np.random.default_rng([*seed, turn]), np.random.default_rng(seed[::-1]), folder)
        try:
            operations.check(call)
            assert not caplog.messages
            assert tile in map(tile_of, launched)
            if source in MERGED:
                assert "merge.cu" in {variant.source for variant in launched}, "the keys were not divided"
        except Exception as error:
            error.add_note(f"{setup}, {style}: {call.notes}")
            raise
    record_property("launched", (gpu.capability, sorted(map(description, launched))))


@pytest.mark.parametrize(
    "setup",
    [
        Setup("attention", "float16", 32, 32, "mask array"),
        Setup("attention", "float32", 16, 16, "mask array", rows=4),
        Setup("attention_backward", "float16", 16, 16, "mask array"),
        Setup("column_sums", "float32", 8, 0, "mask array"),
        Setup("top_k", "float32", 32, 0, "mask array"),
    ],
    ids=lambda setup: f"{setup.operation}-{setup.dtype}",
)
@pytest.mark.mock_ci(90, cases=r"attention-float16")
def test_every_mask_that_is_filled_into_tiles(gpu, setup, tmp_path):
    """Draw calls until each kind of mask has been met."""
    missing = set(FILLED_MASKS)
    for seed in range(100):
        folder = tmp_path / str(seed)
        folder.mkdir()
        rng = np.random.default_rng(seed)
        call = RandomCall(setup, STYLES[1 + seed % 3], rng, rng, folder)
        try:
            operations.check(call)
        except Exception as error:
            error.add_note(f"seed {seed}: {call.notes}")
            raise
        missing.discard(call.notes["mask"])
        if not missing:
            return
    pytest.fail(f"never reached: {missing}")
