"""MRC files from before the standard of 2014: unsigned bytes, and headers without a signature."""

import gzip
import struct
from pathlib import Path

import mrcfile
import numpy as np
import pytest
from support.cases.image_copies import assert_same, copy_and_warnings, copy_of, refusal
from support.cases.image_files import random_values

import cqsa_arrays as cqsa

BYTES = random_values(np.random.default_rng(0), (4, 10, 12), "u1")
ROWS = np.ones((4, 3), "f4")


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_changed(name, values, changes):
    """Write an MRC file, and replace the bytes at some offsets of its header."""
    mrcfile.new(name, values).close()
    content = bytearray(Path(name).read_bytes())
    for offset, replacement in changes.items():
        content[offset : offset + len(replacement)] = replacement
    Path(name).write_bytes(gzip.compress(content) if name.endswith(".gz") else content)


@pytest.mark.parametrize(
    ("imod_flags", "low", "high", "dtype", "remark"),
    [
        (0, 0, 100, "u1", "unsigned"),
        (12, 0, -1, "u1", "unsigned"),
        (None, 3, 250, "u1", "unsigned"),
        (1, -128, 127, "i1", ""),
        (None, -128, 127, "i1", ""),
        (None, 0, -1, "i1", ""),
        (None, 0, 4000, "i1", ""),
    ],
)
def test_bytes_have_the_sign_that_the_header_gives(imod_flags, low, high, dtype, remark, caplog):
    caplog.set_level("INFO", "cqsa_arrays")
    changes = {76: struct.pack("<2f", low, high)}
    if imod_flags is not None:
        changes[152] = b"IMOD" + struct.pack("<i", imod_flags)
    write_changed("a.mrc", BYTES.view("i1"), changes)
    assert_same(copy_of("a.mrc"), BYTES.view(dtype))
    assert ("unsigned" in caplog.text) == bool(remark)


def test_a_header_that_gives_both_signs_is_refused(capsys):
    write_changed("a.mrc", BYTES.view("i1"), {76: struct.pack("<2f", 3, 250), 152: b"IMOD" + struct.pack("<i", 1)})
    assert "mrcfile.read(name)" in refusal(capsys, "a.mrc")
    assert_same(mrcfile.read("a.mrc").view("uint8"), BYTES.view("u1"))


def test_the_flag_of_imod_concerns_only_bytes(capsys):
    write_changed("a.mrc", BYTES.view("i2"), {152: b"IMOD" + bytes(4)})
    assert_same(copy_and_warnings(capsys, "a.mrc")[0], BYTES.view("i2"))


@pytest.mark.parametrize("changes", [{208: bytes(4)}, {212: bytes(4)}, {208: bytes(8)}], ids=["MAP", "stamp", "both"])
@pytest.mark.parametrize(("name", "dtype"), [("a.mrc", "<f4"), ("a.st", ">i2"), ("a.rec.gz", "<u2")])
def test_a_file_without_signature_is_copied_and_never_replaced(changes, name, dtype, capsys):
    values = BYTES.astype(dtype)
    write_changed(name, values, changes)
    copy, warnings = copy_and_warnings(capsys, name)
    assert_same(copy, values)
    assert warnings == ""
    content = Path(name).read_bytes()
    with pytest.raises(cqsa.ArgumentError, match=r"an output never replaces|extension"):
        cqsa.attention(ROWS, ROWS, ROWS, out=name, options=cqsa.Options(overwrite=True))
    assert Path(name).read_bytes() == content


def test_a_cut_file_without_signature_is_refused(capsys):
    write_changed("a.mrc", BYTES.astype("f4"), {208: bytes(8)})
    Path("a.mrc").write_bytes(Path("a.mrc").read_bytes()[:-1])
    assert "truncated" in refusal(capsys, "a.mrc")


def test_small_integers_are_not_taken_for_a_header(capsys):
    np.full(1000, 2, "i4").tofile("ids.map")
    assert "does not begin with a header" in refusal(capsys, "ids.map")
    cqsa.attention(ROWS, ROWS, ROWS, out="ids.map", options=cqsa.Options(overwrite=True))
    assert cqsa.open("ids.map:/out").shape == ROWS.shape
