"""Checks of the patches that a GPU makes, for the simulated GPU and for CuPy alike.

The engine is imported within the functions, because the simulator replaces its modules.
"""

import os
from collections import Counter
from contextlib import closing, contextmanager
from unittest.mock import patch

import h5py
import ml_dtypes
import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays.calls.prepare import prepared
from cqsa_arrays.calls.resumable.share import run_share
from cqsa_arrays.durable import Share, Stop
from cqsa_arrays.planner import patch_boxes, spare, streaming
from cqsa_arrays.scoring.ranges import Range
from cqsa_arrays.storage.grids.source import copyable_patches
from cqsa_arrays.storage.sources.converted import ConvertedSource
from cqsa_arrays.system.workers import reusable_workers
from support.cases.patch_cases import random_patches
from support.requests import attention_request

STORED_TYPES = ["u1", "u2", ">i2", "i4", "u8", "f2", "f4", ">f4", "f8", ml_dtypes.bfloat16]
ROW_TYPES = ["float16", "bfloat16", "float32", "float64"]
ONE = Range(0, 1)


def random_cells(rng, shape, stored):
    """Return random numbers of the type ``stored``. Some floats are NaN."""
    numbers = 100 * rng.random(shape)
    if np.dtype(stored).kind not in "iu":
        numbers[rng.random(shape) < 0.1] = np.nan
    return numbers.astype(stored)


def check_random_slots(seed, count, *, max_rank=4, row_types=ROW_TYPES):
    """Fill slots with random blocks of random patches, and compare their bytes with those from the host.

    Returns how often each kind of case was reached.
    """
    import cupy

    from cqsa_arrays.engine.cuda.arena import StagingPool
    from cqsa_arrays.engine.cuda.patches import DevicePatches
    from cqsa_arrays.engine.cuda.upload import Slot, UploadPipeline

    rng = np.random.default_rng(seed)
    reached = Counter()
    with reusable_workers(3, "reader") as readers:
        stream = cupy.cuda.Stream(non_blocking=True)
        upload = UploadPipeline(cupy.cuda.Device(), StagingPool(2, 1 << 20), stream, None, readers)
        while reached["cases"] < count:
            case = random_patches(rng, max_rank, max_elements=20_000)
            cells = random_cells(rng, case.shape, STORED_TYPES[rng.integers(len(STORED_TYPES))])
            fill = [None, 2.5][rng.integers(2)]
            rows = cqsa.patches(cells, **case.arguments, dtype=rng.choice(row_types), fill=fill)
            with closing(rows.source()) as source:
                if "float64" in row_types and rng.random() < 0.2:
                    source = ConvertedSource(source, np.dtype("f8"))
                patches = copyable_patches(source)
                if patches is None:
                    assert np.prod(case.size) == 1
                    continue
                block = Range(*sorted(rng.choice(len(rows) + 1, 2, replace=False).tolist()))
                expected = np.empty((1, 1, len(block), source.shape[3]), source.dtype)
                source.read(ONE, ONE, block, expected)

                max_cells = 1 + len(block) // int(rng.integers(1, 8))
                box_bytes = patch_boxes.box_bytes(patches.geometry, source.dtype.itemsize, max_cells)
                upload.box = cupy.zeros(box_bytes, "u1")
                guard_bytes = 64
                slot = Slot(cupy.zeros(expected.nbytes + guard_bytes, "u1"), cupy.cuda.Event(disable_timing=True))
                cupy.cuda.Device().synchronize()
                DevicePatches(patches, source.dtype, max_cells, upload).fill(slot, (), block)
                slot.wait_enqueued()
                slot.arrived.synchronize()
                assert slot.memory.get().tobytes() == expected.tobytes() + bytes(guard_bytes), (case, block, max_cells)
            reached["cases"] += 1
            reached["channels"] += bool(case.channels)
            reached["wraps"] += "wrap" in case.edges
            reached["fills"] += patches.fills_cells
            reached["several boxes"] += max_cells < len(block)
    return reached


class StopAt(Stop):
    """Stops a run at the ``at``-th place where it could stop."""

    def __init__(self, at):
        super().__init__()
        self._places_left = at

    def reason_within(self, ahead_s):
        self._places_left -= 1
        return None if self._places_left >= 0 else "enough"


@contextmanager
def blocks_made_on_gpu():
    """Yield a list of the blocks whose patches a GPU makes."""
    from cqsa_arrays.engine.cuda.patches import DevicePatches

    blocks = []
    usual_fill = DevicePatches.fill

    def fill(self, slot, used, block):
        blocks.append(block)
        usual_fill(self, slot, used, block)

    with patch.object(DevicePatches, "fill", fill):
        yield blocks


@contextmanager
def boxes_of_at_most(size_bytes):
    """Let a GPU make patches from boxes of this size, however small. Yields a list of the blocks that it makes."""
    with (
        patch.object(spare, "MAX_BOX_BYTES", size_bytes),
        patch.object(patch_boxes, "MIN_PATCH_BYTES", 0),
        blocks_made_on_gpu() as blocks,
    ):
        yield blocks


def random_job(rng, grid, *, lanes=1, device="cuda:0", row_type="float32"):
    """Return the arguments of a job in the current folder, whose queries and keys are patches of a ``grid``."""
    channels = [(), (2,)][rng.integers(2)]
    cells = random_cells(rng, (*grid, *channels), rng.choice(["u2", "f4"]))
    edges = rng.choice(["reflect", "wrap"], len(grid)).tolist()
    arguments = {"axes": range(len(grid)), "dtype": row_type, "fill": 2.5, "edges": edges}
    keys = cqsa.patches(cells, 3, **arguments)
    queries = keys if rng.integers(2) else cqsa.patches(cells[::-1].copy(), 3, **arguments)
    options = cqsa.Options(durable=True, sync=False, lanes=lanes, chunks=7)  # so that slots are used again
    return {
        "q": queries,
        "k": keys,
        "v": cqsa.patches(cells, 1, **arguments),
        "mask": cqsa.grid_window(grid, 1),
        "score": cqsa.gaussian(100),
        "device": device,
        "out": "out.h5",
        "options": options,
    }


def output_bytes(job):
    """Finish ``job``. Return the bytes of its output, and remove that."""
    cqsa.attention(**job)
    with h5py.File("out.h5") as file:
        data = file["out"][...].tobytes(), file["lse"][...].tobytes()
    os.remove("out.h5")
    return data


def check_job(job, box_bytes):
    """The output is the same whether the host or the GPU makes the patches."""
    with boxes_of_at_most(0) as blocks:
        expected = output_bytes(job)
    assert not blocks
    with boxes_of_at_most(box_bytes) as blocks:
        assert output_bytes(job) == expected
    assert blocks
    return expected


def check_resumed_job(job, box_bytes):
    """Likewise if a job has room for boxes only before it is stopped, or only afterwards."""
    expected = check_job(job, box_bytes)
    for before, after in (0, box_bytes), (box_bytes, 0):
        with (
            boxes_of_at_most(before) as early_blocks,
            prepared(attention_request(**job)) as begun,
            pytest.raises(cqsa.JobStopped),
        ):
            run_share(begun, Share(), StopAt(3))
        with boxes_of_at_most(after) as late_blocks:
            assert output_bytes(job) == expected
        assert (bool(early_blocks), bool(late_blocks)) == (before > 0, after > 0)


def check_sliding_job(seed, box_bytes):
    """Likewise if key blocks slide through a volume, and are the query tiles too."""
    job = random_job(np.random.default_rng(seed), (20, 7, 8))
    job |= {"q": job["k"], "options": cqsa.Options(durable=True, sync=False)}
    with patch.object(streaming, "DEVICE_SLIDING_TOKENS", (128,)):
        assert cqsa.plan(**job).chosen.residency.slides
        check_resumed_job(job, box_bytes)
