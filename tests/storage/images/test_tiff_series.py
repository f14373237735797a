"""Which pixels of a TIFF file or an OME set ``cqsa convert`` copies, and what it says about the others."""

import os
import shutil
from collections import Counter
from itertools import product

import numpy as np
import pytest
import tifffile
from support.cases.image_copies import assert_same, copy_and_warnings, copy_of, refusal
from support.cases.image_files import pick, random_values, write_scan
from support.command_line import run_without_trial

import cqsa_arrays as cqsa

STACKS = random_values(np.random.default_rng(0), (3, 5, 10, 12), "u2")
VOLUME = STACKS[0]
NAMESPACE = "http://www.openmicroscopy.org/Schemas/OME/2016-06"


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_ome_set(stacks, file_of, uuid_of=lambda name: f"urn:uuid:{name}", root_uuid_of=None, **options):
    """Write plane z of stack p to ``file_of(p, z)``. Each file describes all stacks. Return the planes of each file."""
    count, depth, height, width = stacks.shape
    sizes = f'DimensionOrder="XYZCT" Type="uint16" SizeX="{width}" SizeY="{height}" SizeZ="{depth}" SizeC="1" SizeT="1"'
    planes_by_file = {}
    images = ""
    for p in range(count):
        planes = ""
        for z in range(depth):
            name = file_of(p, z)
            earlier = planes_by_file.setdefault(name, [])
            link = f'<UUID FileName="{name}">{uuid_of(name)}</UUID>'
            planes += f'<TiffData FirstZ="{z}" IFD="{len(earlier)}" PlaneCount="1">{link}</TiffData>'
            earlier.append((p, z))
        images += f'<Image ID="Image:{p}"><Pixels {sizes}>{planes}</Pixels></Image>'
    for name, planes in planes_by_file.items():
        xml = f'<?xml version="1.0"?><OME xmlns="{NAMESPACE}" UUID="{(root_uuid_of or uuid_of)(name)}">{images}</OME>'
        pages = np.stack([stacks[plane] for plane in planes])
        tifffile.imwrite(name, pages, description=xml, metadata=None, photometric="minisblack", **options)
    return planes_by_file


SPLITS = {
    "one file": lambda p, z: "all.ome.tif",
    "positions": lambda p, z: f"p{p}.ome.tif",
    "planes": lambda p, z: f"p{p}-z{z}.ome.tif",
    "depths": lambda p, z: f"z{z}.ome.tif",
    "pairs": lambda p, z: f"p{p // 2}-z{z // 2}.ome.tif",
}


def test_each_file_of_a_random_ome_set_gives_its_own_series_unless_that_lacks_a_file(tmp_path, monkeypatch):
    reached = Counter()
    for seed, split in product(range(6), SPLITS):
        rng = np.random.default_rng([seed, len(split)])
        os.mkdir(tmp_path / f"{split}-{seed}")
        monkeypatch.chdir(tmp_path / f"{split}-{seed}")
        stacks = STACKS[: rng.integers(1, 4), : rng.integers(2, 5)]
        options = {"compression": pick(rng, None, "zlib"), "bigtiff": pick(rng, False, True)}
        planes_by_file = write_ome_set(stacks, SPLITS[split], tile=pick(rng, None, (16, 16)), **options)
        name = pick(rng, *planes_by_file)
        assert_same(copy_of(name, "all"), stacks)
        number = int(rng.integers(len(stacks)))
        assert_same(copy_of(name, number), tifffile.imread(SPLITS[split](number, 0), series=number))
        lost = pick(rng, *planes_by_file)
        if seed % 2:
            os.remove(lost)
        else:
            os.truncate(lost, rng.integers(8, os.path.getsize(lost) - 300))
        for name in sorted(planes_by_file.keys() - {lost}):
            own, _ = planes_by_file[name][0]
            is_whole = all(p != own for p, _ in planes_by_file[lost])
            reached[is_whole, own > 0] += 1
            if is_whole:
                assert_same(copy_of(name, own), stacks[own])
                if len({position for position, _ in planes_by_file[name]}) == 1:
                    assert_same(copy_of(name), stacks[own])
                else:
                    with pytest.raises(cqsa.ArgumentError, match="--series N"):
                        copy_of(name)
            else:
                with pytest.raises(cqsa.StorageError):
                    copy_of(name)
    assert len(reached) == 4
    assert min(reached.values()) >= 3, reached


@pytest.mark.parametrize("compression", [None, "zlib"])
@pytest.mark.parametrize(
    "uuids",
    [{}, {"uuid_of": lambda name: ""}, {"root_uuid_of": lambda name: "urn:uuid:p0.ome.tif"}],
    ids=["valid", "empty", "of the first file"],
)
def test_files_of_positions_give_their_own_pixels(compression, uuids, capsys):
    write_ome_set(STACKS, SPLITS["positions"], compression=compression, **uuids)
    copy, warnings = copy_and_warnings(capsys, "p2.ome.tif")
    assert_same(copy, STACKS[2])
    assert warnings == ""
    assert_same(copy_of("p2.ome.tif", "all"), STACKS)
    copy, warnings = copy_and_warnings(capsys, "p*.ome.tif")
    assert_same(copy, STACKS)
    assert warnings == ""
    assert "expected at most 0" in refusal(capsys, "p*.ome.tif", "--series", "1")


def test_a_renamed_file_gives_its_own_pixels():
    write_ome_set(STACKS, SPLITS["positions"])
    os.rename("p1.ome.tif", "renamed.ome.tif")
    assert_same(copy_of("renamed.ome.tif"), STACKS[1])
    write_ome_set(STACKS[:1], SPLITS["one file"], root_uuid_of=lambda name: "")
    os.rename("all.ome.tif", "renamed.ome.tif")
    write_ome_set(STACKS[1:2], SPLITS["one file"])  # another image takes the name
    assert_same(copy_of("renamed.ome.tif"), STACKS[0])


def test_a_series_with_a_missing_or_foreign_file_is_refused_and_its_slices_are_stacked(capsys):
    write_ome_set(STACKS[:1], SPLITS["depths"])
    shutil.copy("z1.ome.tif", "z3.ome.tif")
    assert "z3.ome.tif has another UUID" in refusal(capsys, "z0.ome.tif")
    os.remove("z3.ome.tif")
    assert "lacks 1 file, such as z3.ome.tif" in refusal(capsys, "z0.ome.tif")
    copy, warnings = copy_and_warnings(capsys, "z*.ome.tif")
    assert_same(copy, VOLUME[[0, 1, 2, 4]])
    assert "has 5 files, but the pattern matches 4" in warnings


def test_a_pattern_of_files_that_share_a_series_is_refused(capsys):
    write_ome_set(STACKS, SPLITS["depths"])
    assert "Name that file alone" in refusal(capsys, "z*.ome.tif")


@pytest.mark.parametrize("ome", [False, True])
@pytest.mark.parametrize("compression", [None, "lzw"])
def test_a_stack_that_was_saved_in_a_loop_has_a_series_for_each_slice(ome, compression, capsys):
    with tifffile.TiffWriter("a.tif", ome=ome) as file:
        for plane in VOLUME:
            file.write(plane, compression=compression)
    message = refusal(capsys, "a.tif")
    assert ("--series N" in message, "--series all" in message) == (True, True)
    for series, expected in (("0", VOLUME[0]), ("4", VOLUME[4]), ("all", VOLUME)):
        copy, warnings = copy_and_warnings(capsys, "a.tif", "--series", series)
        assert_same(copy, expected)
        assert warnings == ""
    shutil.copy("a.tif", "a2.tif")
    assert_same(copy_of("a*.tif", "all"), np.stack([VOLUME, VOLUME]))
    assert_same(copy_of("a*.tif", 3), VOLUME[[3, 3]])


def test_a_wrong_choice_of_series_is_refused(capsys):
    with tifffile.TiffWriter("a.tif") as file:
        file.write(VOLUME)
        file.write(VOLUME[0, :5])
    assert_same(copy_of("a.tif", 1), VOLUME[0, :5])
    assert "--series: found 2; expected at most 1" in refusal(capsys, "a.tif", "--series", "2")
    assert "number 1 is uint16 of shape (5, 12)" in refusal(capsys, "a.tif", "--series", "all")
    assert run_without_trial(capsys, "convert", "a.tif", "-o", "a.h5", "--series=-1").code == 2
    write_scan("a.mrc", VOLUME)
    np.save("a.npy", VOLUME)
    for name in ("a.mrc", "a.npy"):
        assert "only TIFF files have series" in refusal(capsys, name, "--series", "0")
    assert "only TIFF" not in run_without_trial(capsys, "convert", "gone.tif", "-o", "b.h5", "--series", "0").err


def test_a_page_of_another_type_amid_a_plain_stack_is_a_series_of_its_own(capsys):
    planes = STACKS.reshape(-1, 10, 12)
    with tifffile.TiffWriter("a.tif") as file:
        for number, plane in enumerate(planes):
            file.write(plane.view("f2") if number == 3 else plane, metadata=None)
    assert "has 2 series" in refusal(capsys, "a.tif")
    assert_same(copy_of("a.tif", 0), np.delete(planes, 3, axis=0))


@pytest.mark.parametrize("ome", [False, True])
def test_levels_of_lower_resolution_get_a_warning(ome, capsys):
    with tifffile.TiffWriter("a.tif", ome=ome) as file:
        file.write(VOLUME, subifds=1)
        file.write(VOLUME[:, ::2, ::2], subfiletype=1)
    copy, warnings = copy_and_warnings(capsys, "a.tif")
    assert_same(copy, VOLUME)
    assert (warnings.count("\n"), "1 level of lower resolution" in warnings) == (1, True)


@pytest.mark.parametrize("kind", ["ome", "imagej"])
def test_pages_that_no_description_mentions_are_refused(kind, capsys):
    tifffile.imwrite("a.tif", VOLUME, **{kind: True})
    tifffile.imwrite("a.tif", STACKS[1, :2], append="force", metadata=None)
    message = refusal(capsys, "a.tif")
    assert ("has 2 pages" in message, "--series 0" in message) == (True, True)
    assert_same(copy_of("a.tif", 0), VOLUME)


def test_a_file_of_an_ome_set_that_tifffile_has_described_too_is_copied_only_on_request(capsys):
    write_ome_set(STACKS[:1], SPLITS["depths"])
    tifffile.imwrite("z1.ome.tif", VOLUME[1], description=tifffile.tiffcomment("z1.ome.tif"), ome=False)
    assert "quoted pattern, or pass --series 0" in refusal(capsys, "z1.ome.tif")
    assert_same(copy_of("z1.ome.tif", 0), tifffile.imread("z1.ome.tif"))
    assert_same(copy_of("z*.ome.tif"), VOLUME)


def test_a_file_that_another_file_describes_gets_a_warning(capsys):
    xml = '<?xml version="1.0"?><OME><BinaryOnly MetadataFile="a.companion.ome" UUID="urn:uuid:1"/></OME>'
    tifffile.imwrite("a.tif", VOLUME, description=xml, metadata=None)
    copy, warnings = copy_and_warnings(capsys, "a.tif")
    assert_same(copy, VOLUME)
    assert "only its own pages" in warnings
