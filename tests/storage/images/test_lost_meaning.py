"""``cqsa convert`` applies what a file says about its numbers, or refuses it."""

import struct
from pathlib import Path

import mrcfile
import numpy as np
import pytest
import tifffile
from support.cases.image_copies import assert_same, copy_and_warnings, copy_of, refusal

import cqsa_arrays as cqsa
from cqsa_arrays.storage.images import image

VALUES = np.arange(24, dtype="i2").reshape(4, 6)


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def scaling_tag(items):
    """``items`` are the role, the band and the text of each factor."""
    xml = "".join(f'<Item sample="{band}" role="{role}">{text}</Item>' for role, band, text in items)
    return 42112, "s", 0, f"<GDALMetadata>{xml}</GDALMetadata>", True


@pytest.mark.parametrize(
    ("items", "expected"),
    [
        ([("offset", 0, "273.15"), ("scale", 0, "0.01")], VALUES * 0.01 + 273.15),
        ([("offset", 0, "-5"), ("scale", 0, "1")], VALUES - 5.0),
        ([("offset", 0, "0"), ("scale", 0, "1.0"), ("description", 0, "7")], VALUES),
        ([("scale", 0, "<")], VALUES),
    ],
)
def test_a_scale_and_an_offset_are_applied(items, expected, capsys):
    tifffile.imwrite("a.tif", VALUES, extratags=[scaling_tag(items)])
    copy, warnings = copy_and_warnings(capsys, "a.tif")
    assert_same(copy, expected)
    assert warnings == ""


@pytest.mark.parametrize("piece_bytes", [50, 1 << 20])
@pytest.mark.parametrize(("planes", "axis"), [("contig", -1), ("separate", 0)])
def test_each_band_has_its_own_scale_and_gaps_stay_gaps(planes, axis, piece_bytes, monkeypatch):
    monkeypatch.setattr(image, "PIECE_BYTES", piece_bytes)
    tags = [scaling_tag([("scale", 1, "0,5"), ("offset", 2, "3")]), (42113, "s", 0, "7", True)]
    bands = np.stack(3 * [VALUES], axis)
    tifffile.imwrite("a.tif", bands, photometric="minisblack", planarconfig=planes, extratags=tags)
    values = np.where(VALUES == 7, np.nan, VALUES)
    assert_same(copy_of("a.tif"), np.stack([values, values / 2, values + 3], axis))


def test_each_slice_has_its_own_scale():
    tifffile.imwrite("a0.tif", VALUES, extratags=[(42113, "s", 0, "7", True)])
    tifffile.imwrite("a1.tif", VALUES, extratags=[scaling_tag([("scale", 0, "0.5")])])
    assert_same(copy_of("a*.tif"), np.stack([np.where(VALUES == 7, np.nan, VALUES), VALUES / 2]))


@pytest.mark.parametrize(("dtype", "text"), [("f4", "-1.7976931348623157e+308"), ("f2", "-99999")])
def test_a_no_data_value_beyond_the_type_marks_the_cells_that_have_overflowed_or_were_clipped(dtype, text, capsys):
    values = VALUES.astype(dtype)
    values[0, :2] = -np.inf, np.finfo(dtype).min
    tifffile.imwrite("a.tif", values, extratags=[(42113, "s", 0, text, True)])
    expected = np.where(VALUES < 2, np.nan, VALUES).astype(dtype)
    assert_same(copy_and_warnings(capsys, "a.tif")[0], expected)
    copy_of("a.tif")
    assert_same(cqsa.open("copy.h5:/image")[...], expected)


def test_booleans_are_copied_without_their_no_data_value(capsys):
    tifffile.imwrite("a.tif", VALUES > 7, extratags=[(42113, "s", 0, "0", True)])
    copy, warnings = copy_and_warnings(capsys, "a.tif")
    assert_same(copy, VALUES > 7)
    assert "lacks its no-data value 0" in warnings


def test_a_file_whose_scale_is_cut_off_is_refused(capsys):
    tifffile.imwrite("a.tif", VALUES, extratags=[scaling_tag([("scale", 0, "0.5")])])
    with tifffile.TiffFile("a.tif") as file:
        entry = file.pages.first.tags[42112].offset
    with open("a.tif", "r+b") as stream:
        stream.seek(entry + 8)  # the offset of its text
        stream.write(struct.pack("<I", 1 << 20))
    assert "tag 42112" in refusal(capsys, "a.tif")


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
