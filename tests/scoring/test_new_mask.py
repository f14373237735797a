"""Masks that the library does not know, whole in this file: every room takes them without another change."""

from __future__ import annotations

import re
from contextlib import nullcontext
from dataclasses import dataclass, replace
from functools import cache, partial
from pathlib import Path
from typing import ClassVar

import h5py
import numpy as np
import pytest
from support.cases.dense import assert_close, dense
from support.cover_check import check_cover
from support.engine_fixtures import own_threads, two_processors  # noqa: F401
from support.simulated_gpu.simulated_cuda import simulated_gpu

import cqsa_arrays as cqsa
from cqsa_arrays import Options
from cqsa_arrays.cover import CqsCover, RectangularCover
from cqsa_arrays.scoring.masking.base import IntervalMask, Mask
from cqsa_arrays.scoring.ranges import Cut, Range
from cqsa_arrays.verification.partial import verify_partial
from cqsa_arrays.verification.recomputation import compare_with_device


@dataclass(frozen=True)
class Staircase(IntervalMask):
    """Every ``rows`` rows the interval of ``width`` keys moves on by ``step``; row 0 is row ``first`` of the stairs."""

    rows: int
    step: int
    width: int
    first: int = 0
    kind: ClassVar[str] = "staircase of a test"

    def bounds(self, rows: Range) -> np.ndarray:
        low = np.arange(rows.start + self.first, rows.stop + self.first) // self.rows * self.step
        return np.stack([low, low + self.width])

    def runs(self, rows: Range) -> tuple[Range, ...]:
        low, high = ((row + self.first) // self.rows * self.step for row in (rows.start, rows.stop - 1))
        return (Range(low, high + self.width),)

    def shifted(self, rows: int) -> Mask:
        return replace(self, first=self.first + rows)


@dataclass(frozen=True)
class Strip(IntervalMask):
    """All rows see the keys ``low <= j < high``."""

    low: int
    high: int
    kind: ClassVar[str] = "strip of a test"

    def bounds(self, rows: Range) -> np.ndarray:
        return np.tile([[self.low], [self.high]], len(rows))

    def runs(self, rows: Range) -> tuple[Range, ...]:
        return (Range(self.low, self.high),) if self.low < self.high else ()

    def shifted(self, rows: int) -> Mask:
        return self


@dataclass(frozen=True)
class WindowAndGlobal(Mask):
    """Row i sees the ``width`` keys up to its own, and the first ``everywhere`` keys: two intervals."""

    width: int
    everywhere: int
    first: int = 0
    kind: ClassVar[str] = "window and global keys of a test"

    @property
    def layers(self) -> tuple[IntervalMask, ...]:
        first = cqsa.lengths(self.everywhere)
        return (first | cqsa.window(self.width - 1, 0, offset=self.first)).layers

    def shifted(self, rows: int) -> Mask:
        return replace(self, first=self.first + rows)


@dataclass(frozen=True)
class OfEachHead(Mask):
    """Batch entry b has ``keys - b * less`` keys, of which head h sees those from ``h * skipped`` on."""

    keys: int
    less: int
    skipped: int
    kind: ClassVar[str] = "lengths of batch entries and heads of a test"
    by_batch: ClassVar[bool] = True
    by_head: ClassVar[bool] = True

    @property
    def layers(self) -> tuple[IntervalMask, ...]:
        return (Strip(0, self.keys),)

    def of(self, batch: int, head: int) -> Mask:
        return Strip(head * self.skipped, self.keys - batch * self.less)

    def shifted(self, rows: int) -> Mask:
        return self


@dataclass(frozen=True)
class OfEachEntry(OfEachHead):
    """The same for all heads of a batch entry."""

    kind: ClassVar[str] = "lengths of batch entries of a test"
    by_head: ClassVar[bool] = False

    def of(self, batch: int, head: int) -> Mask:
        return super().of(batch, 0)


QUERIES, KEYS = 1000, 1300
ROW, KEY = np.arange(QUERIES)[:, None], np.arange(KEYS)
# With what each row sees, counted by hand. The last rows see no key of the stairs, and some chunks of keys are seen by
# no row of a chunk of queries.
STAIRS = Staircase(5, 7, 90)
MASKS = {
    cqsa.window(150, 30, offset=7): (ROW + 7 - 150 <= KEY) & (ROW + 7 + 30 >= KEY),
    STAIRS: (ROW // 5 * 7 <= KEY) & (ROW // 5 * 7 + 90 > KEY),
    WindowAndGlobal(150, 20): ((ROW >= KEY) & (ROW < KEY + 150)) | (KEY < 20),
    OfEachEntry(1200, 500, 350): (ROW >= 0) & (np.array([1200, 700]).reshape(2, 1, 1, 1) > KEY),
    OfEachHead(1200, 500, 350): np.stack(
        [[(ROW >= 0) & (head <= KEY // 350) & (KEY + batch * 500 < 1200) for head in range(2)] for batch in range(2)]
    ),
}
by_cover = pytest.mark.parametrize("cover", ["cqs", "rectangular"])
by_mask = pytest.mark.parametrize("mask", MASKS, ids=lambda mask: mask.kind)


def arrays(dtype: str = "f4") -> list[np.ndarray]:
    rng = np.random.default_rng(0)
    return [rng.standard_normal((2, 2, tokens, 8)).astype(dtype) for tokens in (QUERIES, KEYS, KEYS)]


@cache
def expected(mask: Mask, key_heads: int = 2) -> np.ndarray:
    """The formula in float64."""
    q, k, v = arrays()
    return dense(q, k[:, :key_heads], v[:, :key_heads], MASKS[mask])


def least(mask: Mask, **call) -> int:
    with pytest.raises(cqsa.BudgetError) as caught:
        cqsa.plan(*arrays(), mask=mask, memory=1, **call)
    return int(re.search(r"Pass memory=(\d+)", str(caught.value))[1])


@by_mask
def test_covers_hold_each_pair_once(mask) -> None:
    for kind, chunks in ((CqsCover, (13, 13)), (RectangularCover, (7, 9))):
        cuts = (Cut(tokens, parts, 8) for tokens, parts in zip((QUERIES, KEYS), chunks, strict=True))
        seen = np.broadcast_to(MASKS[mask], (2, 2, QUERIES, KEYS))[1, 1]
        assert check_cover(kind(*cuts, mask.of(1, 1))).counted_pairs == seen.sum()


@by_mask
# The covers differ where chunks are many, alike on both devices. With much room, heads of different masks could share
# a step.
@pytest.mark.parametrize(
    ("device", "cover", "room"),
    [
        ("cpu", "cqs", 1.0),
        ("cpu", "rectangular", 1.0),
        ("cpu", "cqs", 100.0),
        pytest.param("cuda", "cqs", 1.0, marks=pytest.mark.slow),
        pytest.param("cuda", "rectangular", 100.0, marks=pytest.mark.slow),
    ],
)
def test_both_devices_compute_it(mask, cover, device, room) -> None:
    call = {"device": device, "options": Options(cover=cover)}
    with simulated_gpu(1) if device == "cuda" else nullcontext():
        out = cqsa.attention(*arrays(), mask=mask, memory=int(room * least(mask, **call)), **call)
    report = cqsa.compare(np.asarray(out), expected(mask), tolerance=1e-6)
    assert report.passed, report


@by_cover
@pytest.mark.parametrize("device", ["cpu", "cuda"])
def test_heads_that_share_keys_may_see_different_ones(cover, device) -> None:
    mask, (q, k, v) = OfEachHead(1200, 500, 350), arrays()
    with simulated_gpu(1):
        out = cqsa.attention(q, k[:, :1], v[:, :1], mask=mask, device=device, options=Options(cover=cover))
    report = cqsa.compare(np.asarray(out), expected(mask, key_heads=1), tolerance=1e-6)
    assert report.passed, report


@pytest.mark.slow
# Each kind of mask is stored and restored. Each cover resumes with one mask for all heads, and with several.
@pytest.mark.parametrize(
    ("mask", "cover"),
    list(zip(MASKS, ("rectangular", "cqs", "cqs", "rectangular", "cqs"), strict=True)),
    ids=lambda value: getattr(value, "kind", value),
)
def test_a_job_goes_on_with_the_same_bits_and_is_verified(mask, cover, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    with h5py.File("qkv.h5", "w") as file:
        file.update(dict(zip("qkv", arrays(), strict=True)))
    inputs = ("qkv.h5:/q", "qkv.h5:/k", "qkv.h5:/v")
    options = Options(cover=cover, durable=True, lanes=2, threads=2, max_time=1e-6)
    where = {"device": "cpu", "out": "out.h5", "options": options}
    runs, call = 0, partial(cqsa.attention, *inputs, mask=mask, memory=int(1.2 * least(mask, **where)), **where)
    while runs < 50:
        runs += 1
        try:
            call()
            break
        except cqsa.JobStopped:
            if runs == 1:
                assert cqsa.status("out.h5").state == "stopped"
            if runs == 5:
                assert verify_partial("out.h5").passed
            call = partial(cqsa.resume, "out.h5", max_time=1e-6)
    assert 1 < runs < 50
    one_run = {**where, "out": "one_run.h5", "options": replace(options, max_time=None)}
    cqsa.attention(*inputs, mask=mask, memory=int(1.2 * least(mask, **where)), **one_run)
    assert np.array_equal(cqsa.open("out.h5").out, cqsa.open("one_run.h5").out)
    report = cqsa.compare(cqsa.open("out.h5").out, expected(mask), tolerance=1e-6)
    assert report.passed, report
    report = cqsa.verify("out.h5")
    assert report.passed, report
    assert compare_with_device("out.h5", "cpu", rows=64).passed


def test_where_the_mask_is_not_known_its_outputs_are_refused(tmp_path: Path, monkeypatch) -> None:
    q, k, v = arrays()
    cqsa.attention(q, k, v, mask=STAIRS, device="cpu", out=tmp_path / "out.h5")
    monkeypatch.delitem(Mask.kinds, Staircase.kind)
    with pytest.raises(cqsa.ArgumentError, match="staircase of a test"):
        cqsa.verify(tmp_path / "out.h5")


def test_they_combine_and_transpose() -> None:
    x, (i, j) = np.random.default_rng(0).standard_normal((200, 4)), np.ogrid[:200, :200]
    stairs, shown = Staircase(10, 10, 30), (j >= i // 10 * 10) & (j < i // 10 * 10 + 30)
    for mask, expected in (
        (cqsa.causal() & stairs, shown & (j <= i)),
        (stairs | cqsa.causal(), shown | (j <= i)),
        (stairs.transposed() & (j % 50 > 0), shown.T & (j % 50 > 0)),
    ):
        assert_close(cqsa.attention(x, x, x, mask=mask), dense(x, x, x, expected))


def test_a_combination_with_masks_of_each_head_is_stored():
    x = np.ones((2, 40, 2), "f4")
    mask = WindowAndGlobal(5, 2) & (lambda head, key: key >= head)
    resolved = cqsa.plan(x, x, x, mask=mask).problem.attention.mask
    assert Mask.from_dict(resolved.to_dict()) == resolved
