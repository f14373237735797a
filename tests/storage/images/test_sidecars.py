"""A GeoTIFF is refused if a mask or a sidecar changes its values, and only then."""

from pathlib import Path

import numpy as np
import pytest
import tifffile
from support.cases.image_copies import copy_and_warnings, refusal

COUNTS = np.random.default_rng(0).integers(1, 3000, (40, 48)).astype("i2")
SCALE = '<GDALMetadata><Item sample="0" role="scale">0.01</Item></GDALMetadata>'


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_masked(place, is_valid):
    with tifffile.TiffWriter("a.tif") as file:
        file.write(COUNTS, metadata=None)
        if place == "behind an overview":
            file.write(COUNTS[::2, ::2], subfiletype=1, metadata=None)
        if place == "beside":
            tifffile.imwrite("a.tif.msk", is_valid * np.uint8(255), tile=(16, 32), metadata=None)
        else:
            file.write(is_valid, photometric="mask", subfiletype=4, metadata=None)


@pytest.mark.parametrize("place", ["inside", "behind an overview", "beside"])
def test_a_mask_is_refused_if_it_hides_a_cell(place, capsys):
    is_valid = np.ones(COUNTS.shape, bool)
    write_masked(place, is_valid)
    np.testing.assert_array_equal(copy_and_warnings(capsys, "a.tif")[0], COUNTS)
    is_valid[-1, -1] = False
    write_masked(place, is_valid)
    for words in (["a.tif"], ["a.tif", "--series", "0"], ["*.tif"]):
        assert "has a mask for missing cells" in refusal(capsys, *words)


def test_the_mask_itself_is_copied(capsys):
    write_masked("inside", COUNTS > 500)
    np.testing.assert_array_equal(copy_and_warnings(capsys, "a.tif", "--series", "1")[0], COUNTS > 500)


def write_with_sidecar(band, tags=()):
    tifffile.imwrite("a.tif", COUNTS, metadata=None, extratags=[(code, "s", 0, text) for code, text in tags])
    text = f'<PAMDataset><SRS>WGS 84</SRS><PAMRasterBand band="1">{band}</PAMRasterBand></PAMDataset>'
    Path("a.tif.aux.xml").write_text(text, encoding="utf-8")


@pytest.mark.parametrize(
    ("band", "tags"),
    [
        ("<NoDataValue>-9.999E+03</NoDataValue>", []),
        ("<NoDataValue>0</NoDataValue>", [(42113, "-9999")]),
        ("<Offset>5</Offset>", []),
        ("<Scale>0.1</Scale>", [(42112, SCALE)]),
    ],
)
def test_a_sidecar_that_changes_values_is_refused(band, tags, capsys):
    write_with_sidecar(band, tags)
    for source in ("a.tif", "*.tif"):
        assert "a.tif.aux.xml gives" in refusal(capsys, source)


@pytest.mark.parametrize(
    ("band", "tags", "scale"),
    [
        ('<Metadata><MDI key="STATISTICS_MEAN">3</MDI></Metadata>', [], 1),
        ("<Offset>0</Offset><Scale>1</Scale><NoDataValue>nan</NoDataValue>", [], 1),
        ("<NoDataValue>-9.999E+03</NoDataValue><Scale>0.01</Scale>", [(42113, "-9999"), (42112, SCALE)], 0.01),
        ("<unclosed>", [], 1),
    ],
)
def test_any_other_sidecar_is_ignored(band, tags, scale, capsys):
    write_with_sidecar(band, tags)
    np.testing.assert_array_equal(copy_and_warnings(capsys, "a.tif")[0], COUNTS * scale)
