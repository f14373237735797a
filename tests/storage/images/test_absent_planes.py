"""An OME-TIFF whose description has no page for some planes keeps the others at their indices."""

from collections import Counter

import numpy as np
import pytest
import tifffile
from support.cases.image_copies import assert_same, copy_and_warnings, refusal
from support.cases.image_files import pick

IMAGE = np.random.default_rng(0).integers(1, 60000, (3, 2, 8, 9)).astype("u2")
PLANES = list(np.ndindex(3, 2))


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def group(page, plane, count='PlaneCount="1"', link=""):
    z, c = plane
    return f'<TiffData IFD="{page}" FirstZ="{z}" FirstC="{c}" {count}>{link}</TiffData>'


def write(name, planes, *images, **options):
    """Write these ``planes`` of IMAGE, with a description of ``images``. Each is a list of groups."""
    sizes = 'DimensionOrder="XYCZT" Type="uint16" SizeX="9" SizeY="8" SizeZ="3" SizeC="2" SizeT="1"'
    elements = "".join(f"<Image><Pixels {sizes}>{''.join(groups)}</Pixels></Image>" for groups in images)
    pages = np.stack([IMAGE[plane] for plane in planes])
    xml = f'<?xml version="1.0"?><OME>{elements}</OME>'
    tifffile.imwrite(name, pages, description=xml, metadata=None, photometric="minisblack", **options)


def only(planes):
    expected = np.full(IMAGE.shape, np.nan, "f4")
    for plane in planes:
        expected[plane] = IMAGE[plane]
    return expected


def test_random_planes_keep_their_indices(capsys):
    reached = Counter()
    for seed in range(30):
        rng = np.random.default_rng(seed)
        present = [PLANES[number] for number in rng.permutation(6)[: rng.integers(1, 6)]]
        absent = sorted(set(PLANES) - set(present))
        count = pick(rng, 'PlaneCount="1"', 'NumPlanes="1"', "")
        groups = [group(page, plane, count) for page, plane in enumerate(present)]
        names_absent = pick(rng, False, True)
        if names_absent:
            groups += [group(0, plane, 'PlaneCount="0"') for plane in absent]
        compression = pick(rng, None, "zlib")
        write("a.tif", present, groups, compression=compression, tile=pick(rng, None, (16, 16)))
        copy, warnings = copy_and_warnings(capsys, "a.tif")
        assert_same(copy, only(present))
        assert f"no page for {len(absent)} plane" in warnings
        assert f"is {list(absent[0])} of" in warnings
        reached.update([absent[0], absent[-1], names_absent, compression])
    assert min(reached[case] for case in (PLANES[0], PLANES[-1], False, True, None, "zlib")) >= 3


def test_a_later_series_may_lack_a_plane(capsys):
    images = [group(0, PLANES[0], 'PlaneCount="6"')], [group(6, PLANES[1], 'PlaneCount="5"')]
    write("a.tif", PLANES + PLANES[1:], *images, compression="zlib")
    assert_same(copy_and_warnings(capsys, "a.tif", "--series", "1")[0], only(PLANES[1:]))
    assert_same(copy_and_warnings(capsys, "a.tif", "--series", "all")[0], np.stack([IMAGE, only(PLANES[1:])]))


def test_another_series_may_lack_all_planes(capsys):
    images = [group(0, PLANES[1], 'PlaneCount="5"')], ['<TiffData PlaneCount="0"/>']
    write("a.tif", PLANES[1:], *images, compression="zlib")
    assert_same(copy_and_warnings(capsys, "a.tif")[0], only(PLANES[1:]))


def test_a_set_of_files_may_lack_a_plane_but_no_page_that_it_names(capsys):
    link = '<UUID FileName="b.tif">urn:uuid:b</UUID>'
    groups = [group(0, PLANES[0], 'PlaneCount="2"'), group(0, PLANES[3], 'PlaneCount="3"', link)]
    write("a.tif", PLANES[:2], groups, compression="zlib")
    write("b.tif", PLANES[3:], groups, compression="zlib")
    assert_same(copy_and_warnings(capsys, "a.tif")[0], only(PLANES[:2] + PLANES[3:]))
    write("b.tif", PLANES[3:5], groups, compression="zlib")
    assert "lacks pages" in refusal(capsys, "a.tif")


@pytest.mark.parametrize(
    "groups",
    [["<TiffData/>"], [group(page, plane) for page, plane in enumerate(PLANES)], [group(0, PLANES[0])]],
    ids=["no count", "more pages", "fewer pages"],
)
def test_pages_that_the_description_does_not_place_are_copied_as_they_are(groups, capsys):
    write("a.tif", PLANES[3:], groups, compression="zlib")
    copy, warnings = copy_and_warnings(capsys, "a.tif")
    assert_same(copy, IMAGE.reshape(6, 8, 9)[3:])
    assert "description does not fit" in warnings
