"""``cqsa convert`` refuses a TIFF file that lacks pixels, and copies an odd one that has them all."""

import logging
import os
import struct
import zlib
from collections import Counter
from pathlib import Path

import numpy as np
import pytest
import tifffile
from support.cases.image_copies import assert_same, copy_and_warnings, copy_of, refusal
from support.cases.image_files import pick, random_values, write_tiff

import cqsa_arrays as cqsa
from cqsa_arrays.storage.images import image

VOLUME = random_values(np.random.default_rng(0), (6, 25, 30), "u2")
DESCRIPTIONS = {
    "shaped": '{"shape": [6, 25, 30]}',
    "imagej": "ImageJ=1.54f\nimages=6\nslices=6\n",
    "ome": (
        '<?xml version="1.0"?><OME><Image><Pixels DimensionOrder="XYZCT" Type="uint16" SizeX="30" SizeY="25" SizeZ="6"'
        ' SizeC="1" SizeT="1"><TiffData IFD="0" PlaneCount="6"/></Pixels></Image></OME>'
    ),
}


@pytest.fixture(autouse=True)
def in_empty_folder_without_logs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(logging.getLogger("tifffile"), "disabled", True)


def write_pages(name, planes, description=None, **options):
    """Write each directory before its pixels, and the description into the first."""
    with tifffile.TiffWriter(name) as file:
        for number, plane in enumerate(planes):
            file.write(plane, description=None if number else description, metadata=None, **options)


def change_tag(name, tag, change):
    with tifffile.TiffFile(name, mode="r+b") as file:
        entry = file.pages[-1].tags[tag]
        entry.overwrite(change(entry.value), dtype="I")


def patch_entry(name, tag, position, content):
    with tifffile.TiffFile(name) as file:
        offset = file.pages.first.tags[tag].offset
    with open(name, "r+b") as file:
        file.seek(offset + position)
        file.write(content)


def test_a_random_file_that_is_cut_anywhere_is_refused_or_copied_exactly(tmp_path, monkeypatch):
    refused = Counter()
    copied = 0
    for seed in range(60):
        rng = np.random.default_rng(seed)
        path, expected, traits = write_tiff(rng, tmp_path / f"scan-{seed}")
        monkeypatch.setattr(image, "PIECE_BYTES", pick(rng, 500, 1 << 20))
        size = path.stat().st_size
        cuts = [*rng.integers(1, size, 3), *(size - rng.integers(1, [3, 20, min(size, 1000)]))]
        for cut in sorted(cuts, reverse=True):
            os.truncate(path, cut)
            try:
                assert_same(copy_of(path), expected)
                copied += 1
            except cqsa.StorageError:
                refused.update(traits)
    assert min(refused[trait] for trait in ("plain", "shaped", "imagej", "ome", "bigtiff", "tiled", "compressed")) >= 20
    assert copied >= 10  # cut in padding, or in the directories after the pixels of ImageJ


@pytest.mark.parametrize("compression", [None, "zlib"])
@pytest.mark.parametrize("kind", [*DESCRIPTIONS, "plain", "loop"])
def test_a_stack_that_ends_at_a_page_or_in_zeros_is_refused(kind, compression):
    if kind == "loop":
        for plane in VOLUME:
            tifffile.imwrite("a.tif", plane, append=True, compression=compression)
    else:
        write_pages("a.tif", VOLUME, DESCRIPTIONS.get(kind), compression=compression)
    with tifffile.TiffFile("a.tif") as file:
        offsets = [page.offset for page in file.pages]
    content = Path("a.tif").read_bytes()
    cut_files = [content[: offsets[1]], content[: offsets[5] + 14], content[: offsets[3]].ljust(len(content), b"\0")]
    if not compression:
        cut_files.append(content[:-100])
    for cut_file in cut_files:
        Path("a.tif").write_bytes(cut_file)
        with pytest.raises(cqsa.StorageError, match=r"truncated|not finished"):
            copy_of("a.tif")


@pytest.mark.parametrize("imagej", [True, False])
@pytest.mark.parametrize("planes", [1, 1.5, 5.99])
def test_a_cut_stack_with_one_directory_is_refused(imagej, planes, capsys):
    tifffile.imwrite("a.tif", VOLUME, imagej=imagej, truncate=True)
    os.truncate("a.tif", os.path.getsize("a.tif") - int((6 - planes) * VOLUME[0].nbytes))
    assert "truncated" in refusal(capsys, "a.tif")


def test_an_imagej_stack_that_only_lacks_directories_is_copied(capsys):
    tifffile.imwrite("a.tif", VOLUME, imagej=True)
    os.truncate("a.tif", os.path.getsize("a.tif") - 300)
    copy, warnings = copy_and_warnings(capsys, "a.tif")
    assert_same(copy, VOLUME)
    assert "but all its pixels are there" in warnings


def test_pages_that_form_a_loop_are_refused(capsys):
    write_pages("a.tif", VOLUME)
    with tifffile.TiffFile("a.tif", mode="r+b") as file:
        file.filehandle.seek(file.pages.next_page_offset)
        file.filehandle.write(struct.pack("<I", file.pages.first.offset))
    assert "loop" in refusal(capsys, "a.tif")


@pytest.mark.parametrize("compression", [None, "lzw", "zlib", "packbits"])
@pytest.mark.parametrize("rows", [10, 40])
def test_a_strip_with_too_few_pixels_is_refused(compression, rows, capsys):
    tifffile.imwrite("a.tif", VOLUME[0], compression=compression, rowsperstrip=rows, metadata=None)
    change_tag("a.tif", "ImageLength", lambda rows: rows + 2)
    change_tag("a.tif", "RowsPerStrip", lambda _: rows)
    assert "truncated" in refusal(capsys, "a.tif")


@pytest.mark.parametrize("tile", [None, (16, 16)])
def test_a_short_segment_in_the_middle_is_refused(tile, capsys):
    segments = [zlib.compress(bytes(length)) for length in (512, 500, 512)]
    tifffile.imwrite(
        "a.tif", iter(segments), shape=(48, 16), dtype="u2", compression="zlib", rowsperstrip=16, tile=tile
    )
    assert "too few pixels" in refusal(capsys, "a.tif")


def test_empty_strips_are_refused_and_empty_tiles_are_nan_unless_gdal_left_them_out(capsys):
    tifffile.imwrite("a.tif", VOLUME[0], compression="zlib", rowsperstrip=10)
    change_tag("a.tif", "StripByteCounts", lambda lengths: (*lengths[:2], 0))
    assert "lacks 1 strip" in refusal(capsys, "a.tif")
    tifffile.imwrite("a.tif", iter([VOLUME[0, :16, :16], None]), shape=(16, 30), dtype="u2", tile=(16, 16))
    copy, warnings = copy_and_warnings(capsys, "a.tif")
    assert_same(copy, np.pad(VOLUME[0, :16, :16].astype("f4"), ((0, 0), (0, 14)), constant_values=np.nan))
    assert "leaves 1 of its tiles empty" in warnings
    geo_keys = [(34735, "H", 4, (1, 1, 0, 0), True)]
    tiles = iter([VOLUME[0, :16, :16], None])
    tifffile.imwrite("a.tif", tiles, shape=(16, 30), dtype="u2", tile=(16, 16), extratags=geo_keys)
    assert_same(copy_and_warnings(capsys, "a.tif")[0], np.pad(VOLUME[0, :16, :16], ((0, 0), (0, 14))))


# ---- intact files


@pytest.mark.parametrize("piece_bytes", [500, 1 << 20])
@pytest.mark.parametrize("byteorder", "<>")
@pytest.mark.parametrize(("dtype", "predictor"), [("u1", None), ("i2", 2), ("f4", None), ("f4", 3), ("f8", 3)])
def test_each_strip_is_decompressed_once(dtype, predictor, byteorder, piece_bytes, monkeypatch):
    colours = random_values(np.random.default_rng(0), (2, 25, 30, 3), dtype)
    options = {"compression": "zlib", "predictor": predictor, "byteorder": byteorder, "rowsperstrip": 10}
    tifffile.imwrite("a.tif", colours, photometric="rgb", **options)
    strips = []

    def decompress(content, out):
        strips.append(content)
        return zlib.decompress(content)

    monkeypatch.setattr(tifffile.TIFF, "DECOMPRESSORS", {tifffile.COMPRESSION.ADOBE_DEFLATE: decompress})
    monkeypatch.setattr(image, "PIECE_BYTES", piece_bytes)
    assert_same(copy_of("a.tif"), colours)
    assert len(strips) == 2 * 3


@pytest.mark.parametrize("is_padded_at_right", [True, False])
def test_tiles_at_the_edges_may_lack_their_padding(is_padded_at_right):
    plane = np.pad(VOLUME[0], [(0, 0), (0, 2 * is_padded_at_right)])
    tiles = [plane[row : row + 16, column : column + 16] for row in (0, 16) for column in (0, 16)]
    segments = (zlib.compress(tile.tobytes()) for tile in tiles)
    tifffile.imwrite("a.tif", segments, shape=(25, 30), dtype="u2", compression="zlib", tile=(16, 16))
    assert_same(copy_of("a.tif"), VOLUME[0])


@pytest.mark.parametrize("compression", [None, "lzw", "zlib", "packbits", "jpeg"])
def test_an_overstated_last_strip_is_copied(compression):
    tifffile.imwrite("a.tif", VOLUME[0].astype("u1"), compression=compression, rowsperstrip=16, metadata=None)
    expected = tifffile.imread("a.tif")
    with tifffile.TiffFile("a.tif") as file:
        page = file.pages.first
        end = page.dataoffsets[-1] + page.databytecounts[-1]
        position = page.tags["StripByteCounts"].valueoffset
        lengths = np.full(2, page.databytecounts[0], "u2" if page.tags["StripByteCounts"].dtype == 3 else "u4")
    with open("a.tif", "r+b") as file:
        file.seek(position)
        file.write(lengths.tobytes())
    assert_same(copy_of("a.tif"), expected)
    os.truncate("a.tif", end - 10)
    with pytest.raises(cqsa.StorageError):
        copy_of("a.tif")


@pytest.mark.parametrize(("position", "content"), [(2, b"\0\0"), (8, b"\0\0\0\x70")], ids=["type", "offset"])
def test_an_odd_tag_is_ignored_unless_the_pixels_need_it(position, content, capsys):
    tifffile.imwrite("a.tif", VOLUME, rowsperstrip=5, extratags=[(65000, "s", 0, "of the microscope", True)])
    patch_entry("a.tif", 65000, position, content)
    copy, warnings = copy_and_warnings(capsys, "a.tif")
    assert_same(copy, VOLUME)
    assert "tag 65000" in warnings
    patch_entry("a.tif", 273, position, content)
    assert "tag 273" in refusal(capsys, "a.tif")


@pytest.mark.parametrize("kind", DESCRIPTIONS)
@pytest.mark.parametrize("pages", [1, 5])
def test_pages_that_kept_the_description_of_their_stack_are_copied_if_compressed(kind, pages, capsys):
    write_pages("a.tif", VOLUME[:pages], DESCRIPTIONS[kind], compression="lzw")
    copy, warnings = copy_and_warnings(capsys, "a.tif")
    assert_same(copy, VOLUME[:pages].squeeze())
    assert "description does not fit" in warnings
    write_pages("a.tif", VOLUME[:pages], DESCRIPTIONS[kind], extratags=[(65000, "s", 0, 20000 * "x", False)])
    refusal(capsys, "a.tif")


@pytest.mark.parametrize("kind", DESCRIPTIONS)
def test_slices_that_kept_the_description_of_their_stack_are_stacked(kind, capsys):
    for number, plane in enumerate(VOLUME):
        write_pages(f"s{number}.tif", [plane], DESCRIPTIONS[kind], compression="lzw")
    copy, warnings = copy_and_warnings(capsys, "s*.tif")
    assert_same(copy, VOLUME)
    assert warnings.count("\n") <= 1
