"""A record packs a long table of pieces, and reads either form."""

import base64
import json
import zlib

import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays.scoring.masking import intervals
from cqsa_arrays.scoring.masking.base import Mask
from cqsa_arrays.scoring.masking.tables import END
from cqsa_arrays.system.caches import clear_plan_caches
from cqsa_arrays.system.json_text import compact, json_text


def text_of(table, level=9):
    """Pack a table as the manual describes it."""
    differences = np.diff(table, axis=1, prepend=0).astype("<i8")
    return base64.b64encode(zlib.compress(differences.tobytes(), level)).decode()


def long_mask(seed):
    rng = np.random.default_rng(seed)
    count = intervals.MAX_LISTED_PIECES + 1
    ids = np.repeat(np.arange(count), rng.integers(1, 9, count))
    return cqsa.segments(ids) & cqsa.window(*rng.integers(1, 5, 2).tolist())


@pytest.mark.parametrize("seed", range(3))
def test_a_long_table_is_stored_in_a_third_of_its_lists(seed):
    mask = long_mask(seed)
    stored = json.loads(json_text(mask.json_record()))
    listed = mask.table.tolist()
    assert len(json.dumps(stored)) < len(json.dumps(listed)) / 3
    for table in (stored["table"], text_of(mask.table), listed):
        assert Mask.from_dict(stored | {"table": table}) == mask


def test_the_json_of_a_plan_lists_a_long_table():
    mask = long_mask(0)
    x = np.zeros((mask.sizes[2].start, 1), "float32")
    plan = json.loads(cqsa.plan(x, x, x, mask=mask, device="cpu").to_json())
    assert plan["problem"]["mask"]["table"] == mask.table.tolist()


def test_masks_that_hold_packed_tables_are_read_back(monkeypatch):
    monkeypatch.setattr(intervals, "MAX_LISTED_PIECES", 0)
    ids = np.random.default_rng(0).integers(0, 3, (70, 12)).repeat(3, axis=1)
    layers = cqsa.segments(ids[0])
    for mask in (layers, cqsa.segments(ids), layers & (lambda query, key: (query + key) % 3 > 0)):
        text = json_text(mask.json_record())
        assert text == json.dumps(compact(mask.json_record()))
        assert '"table": "' in text
        assert Mask.from_dict(json.loads(text)) == mask


TABLE = [[-END, 2], [0, 2], [0, 0], [2, 4], [0, 0]]


@pytest.mark.parametrize(
    "table",
    [
        "",
        "ü",
        text_of(TABLE)[:-8],
        text_of(TABLE) + "!",
        base64.b64encode(b"no stream").decode(),
        base64.b64encode(zlib.compress(b"")).decode(),
        base64.b64encode(zlib.compress(bytes(41))).decode(),
        text_of(TABLE[:4]),
        text_of([[0, 2], *TABLE[1:]]),
        text_of([[-END, -END], *TABLE[1:]]),
        text_of([*TABLE[:4], [0, 2]]),
        text_of([*TABLE[:3], [2, 2 * END + 1], [0, 0]]),
        [*TABLE[:4], [0]],
        [[]] * 5,
        None,
    ],
)
def test_a_damaged_table_is_refused(table):
    stored = cqsa.segments([0, 0, 1, 1]).to_dict()
    assert Mask.from_dict(stored | {"table": text_of(TABLE)}) == cqsa.segments([0, 0, 1, 1])
    with pytest.raises(ValueError, match="not a mask"):
        Mask.from_dict(stored | {"table": table})


def test_a_finished_job_is_recognized_under_another_zlib(tmp_path, monkeypatch):
    def attend(mask):
        options = cqsa.Options(durable=True, sync=False)
        cqsa.attention(*[tmp_path / "x.npy"] * 3, mask=mask, out=out, device="cpu", options=options)

    out = tmp_path / "out.h5"
    monkeypatch.setattr(intervals, "MAX_LISTED_PIECES", 0)
    np.save(tmp_path / "x.npy", np.random.default_rng(0).standard_normal((60, 4), "float32"))
    ids = np.arange(60) // 3
    attend(cqsa.segments(ids))
    written = out.read_bytes()

    monkeypatch.setattr(zlib, "Z_BEST_SPEED", zlib.Z_NO_COMPRESSION)
    clear_plan_caches()  # a kept plan has its mask's text
    assert compact(cqsa.segments(ids).json_record())["table"].encode() not in written
    attend(cqsa.segments(ids))
    assert out.read_bytes() == written
    with pytest.raises(cqsa.ArgumentError, match="already exists"):
        attend(cqsa.segments(ids // 2))
