"""``cqsa convert`` names what a file says about its numbers and the copy does not carry."""

import struct
from pathlib import Path

import mrcfile
import numpy as np
import pytest
import tifffile
from support.cases.image_copies import assert_same, copy_and_warnings, refusal

VALUES = np.arange(24, dtype="i2").reshape(4, 6)


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("items", "warning"),
    [
        ([("offset", "273.15"), ("scale", "0.01")], "without its scale 0.01 and offset 273.15."),
        ([("offset", "-5"), ("scale", "1")], "without its offset -5.0."),
        ([("scale", "1"), ("scale", "2")], "without its scale of each band."),
        ([("offset", "0"), ("scale", "1.0"), ("description", "7")], ""),
        ([("scale", "<")], ""),
    ],
)
def test_a_scale_or_offset_gets_a_warning(items, warning, capsys):
    xml = "".join(f'<Item name="{role.upper()}" sample="0" role="{role}">{text}</Item>' for role, text in items)
    tifffile.imwrite("a.tif", VALUES, extratags=[(42112, "s", 0, f"<GDALMetadata>{xml}</GDALMetadata>", True)])
    copy, warnings = copy_and_warnings(capsys, "a.tif")
    assert_same(copy, VALUES)
    assert warning in warnings
    assert bool(warning) == bool(warnings)


@pytest.mark.parametrize(("dtype", "text"), [("f4", "-1.7976931348623157e+308"), ("f2", "-99999"), ("?", "0")])
def test_a_no_data_value_that_the_copy_cannot_carry_gets_a_warning(dtype, text, capsys):
    tifffile.imwrite("a.tif", VALUES.astype(dtype), extratags=[(42113, "s", 0, text, True)])
    assert f"cannot carry its no-data value {text}" in copy_and_warnings(capsys, "a.tif")[1]


IMOD_FLAG = {152: b"IMOD" + struct.pack("<i", 17)}
TITLE = {224: b"SerialEMCCD: Dose frac. image, 4 bits packed"}


@pytest.mark.parametrize(
    ("dtype", "width", "changes", "is_packed"),
    [
        ("i1", 8, IMOD_FLAG, True),
        ("i1", 8, {12: struct.pack("<i", 101)}, True),
        ("i1", 4, TITLE, True),
        ("i1", 8, TITLE, False),
        ("<i2", 8, IMOD_FLAG, False),
    ],
)
def test_two_values_in_a_byte_are_refused(dtype, width, changes, is_packed, capsys):
    values = np.ones((2, 8, width), dtype)
    mrcfile.new("a.mrc", values).close()
    with open("a.mrc", "r+b") as file:
        for offset, content in changes.items():
            file.seek(offset)
            file.write(content)
    if is_packed:
        assert "two 4-bit values" in refusal(capsys, "a.mrc")
    else:
        assert_same(copy_and_warnings(capsys, "a.mrc")[0], values)


def test_an_intact_subsampled_tiff_is_refused_for_the_true_reason(capsys):
    pixels = bytes([100, 110, 128, 128]) * 32  # Y Y Cb Cr for each two of 8 x 8 pixels
    values = {256: 8, 257: 8, 258: 8, 259: 1, 262: 6, 273: 8, 277: 3, 278: 8, 279: len(pixels)}
    entries = [struct.pack("<HHII", tag, 3, 1, value) for tag, value in values.items()]
    entries.append(struct.pack("<HHIHH", 530, 3, 2, 2, 1))
    directory = struct.pack("<H", len(entries)) + b"".join(entries) + bytes(4)
    Path("a.tif").write_bytes(b"II*\0" + struct.pack("<I", 8 + len(pixels)) + pixels + directory)
    assert "subsampling not supported" in refusal(capsys, "a.tif")
