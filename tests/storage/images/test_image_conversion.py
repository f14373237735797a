"""``cqsa convert`` copies NIfTI, MRC and TIFF files as their libraries read them."""

import gzip
import json
import os
import subprocess
import sys
from collections import Counter
from pathlib import Path

import netCDF4
import nibabel
import numpy as np
import pytest
import tifffile
from support.cases.image_copies import assert_same, copy_of, refusal
from support.cases.image_files import random_values, write_mrc, write_nifti, write_scan, write_tiff
from support.command_line import environment, run_command, run_without_trial
from support.fresh_process import in_fresh_process
from support.peak import added_by

import cqsa_arrays as cqsa
from cqsa_arrays.cli.image_conversion import convert_image, image_files
from cqsa_arrays.storage.images import image

VOLUME = random_values(np.random.default_rng(0), (6, 20, 30), "u2")
NAMES = ["a.nii", "a.nii.gz", "a.mrc", "a.map.gz", "a.tif"]


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


TRAITS = {
    write_nifti: "plain scaled colour compressed big_endian five_axes version_2",
    write_mrc: "compressed big_endian volume_stack extended_header",
    write_tiff: "shaped plain ome imagej compressed tiled big_endian colour five_axes volumetric bigtiff",
}


@pytest.mark.parametrize("write", TRAITS, ids=lambda write: write.__name__)
def test_copy_of_a_random_file_equals_what_its_library_reads(write, tmp_path, monkeypatch):
    reached = Counter()
    for seed in range(80):
        rng = np.random.default_rng(seed)
        path, expected, traits = write(rng, tmp_path / f"scan-{seed}")
        pieces = rng.choice([0.5, 3, 10, 40])
        monkeypatch.setattr(image, "PIECE_BYTES", max(1, int(expected.nbytes / pieces)))
        assert_same(copy_of(path), expected)
        reached.update(traits)
    assert {trait for trait, count in reached.items() if count >= 3} == set(TRAITS[write].split())


@pytest.mark.parametrize("name", NAMES)
def test_convert_prints_a_name_that_patches_accepts(name, capsys):
    write_scan(name, VOLUME)
    done = run_command(capsys, "convert", name, "-o", "a.h5")
    assert (done.code, done.err, done.out.splitlines()[-1]) == (0, "", "Use it as a.h5:/image")
    rows = cqsa.patches("a.h5:/image", 1)
    assert np.array_equal(np.asarray(rows).reshape(rows.grid), VOLUME)


def test_convert_writes_other_formats_and_types(capsys):
    write_scan("a.nii", VOLUME)
    assert run_without_trial(capsys, "convert", "a.nii", "-o", "a.npy", "--dtype", "same").out.endswith("as a.npy\n")
    assert_same(np.load("a.npy"), VOLUME)
    done = run_without_trial(capsys, "convert", "a.nii", "-o", "a.nc", "--dtype", "float32", "--json")
    assert json.loads(done.out)["datasets"][0]["name"] == "/image"
    with netCDF4.Dataset("a.nc") as file:
        assert_same(np.asarray(file["image"][:]), VOLUME.astype("f4"))
    assert run_without_trial(capsys, "convert", "a.nii", "-o", "a.safetensors", "--dtype", "bfloat16").code == 0
    copy = np.asarray(cqsa.open("a.safetensors:/image"))
    assert_same(copy, VOLUME.astype(copy.dtype))


@pytest.mark.parametrize(("rank", "out", "is_usable"), [(5, "a.h5", True), (5, "a.npy", False), (6, "a.h5", False)])
def test_convert_prints_no_name_for_a_copy_with_too_many_axes(rank, out, is_usable, capsys):
    write_scan("a.nii", np.ones((2,) * rank, "u1"))
    done = run_without_trial(capsys, "convert", "a.nii", "-o", out)
    assert (done.code, "Use it as" in done.out, f"has {rank} axes" in done.err) == (0, is_usable, not is_usable)
    if is_usable:
        assert cqsa.patches("a.h5:/image", 1).grid == (2,) * rank


def test_the_signature_decides_whatever_the_name(capsys):
    for name, other in (("a.nii.gz", "a.Nii"), ("a.mrc", "a.mrcs"), ("a.tif", "a.map")):
        write_scan(name, VOLUME)
        os.rename(name, other)
        assert_same(copy_of(other), VOLUME)


def test_cifti_has_the_axes_that_nibabel_gives():
    axes = nibabel.cifti2.SeriesAxis(0, 1, 4), nibabel.cifti2.BrainModelAxis.from_mask(np.ones(7), "cortex_left")
    values = random_values(np.random.default_rng(0), (4, 7), "f4")
    nibabel.save(nibabel.Cifti2Image(values, axes), "a.dtseries.nii")
    assert_same(copy_of("a.dtseries.nii"), values)


@pytest.mark.parametrize("piece_bytes", [100, 1 << 20])
def test_unusual_tiff_files_equal_what_tifffile_reads(piece_bytes, monkeypatch):
    monkeypatch.setattr(image, "PIECE_BYTES", piece_bytes)
    tifffile.imwrite("one-page.tif", VOLUME, imagej=True, truncate=True)
    tifffile.imwrite("bits.tif", VOLUME > 30000, photometric="minisblack")
    tile = VOLUME[0, :16, :16]
    tifffile.imwrite("sparse.tif", iter([tile, None, None, tile]), shape=(30, 30), dtype="u2", tile=(16, 16))
    with tifffile.TiffWriter("apart.tif") as file:
        for plane in VOLUME:
            file.write(plane, metadata=None)
    for name in ("one-page.tif", "bits.tif", "apart.tif"):
        assert_same(copy_of(name), tifffile.imread(name))
    sparse = tifffile.imread("sparse.tif").astype("f4")
    sparse[:16, 16:] = sparse[16:, :16] = np.nan
    assert_same(copy_of("sparse.tif"), sparse)
    gel_tags = [(33445, "I", 1, 2, True), (33446, "2I", 1, (1, 4), True)]  # square roots, and their scale
    tifffile.imwrite("gel.tif", VOLUME[0], extratags=gel_tags, metadata=None)
    assert_same(copy_of("gel.tif"), VOLUME[0].astype("f4") ** 2 / 4)


def test_further_series_and_slices_are_refused_but_not_padding(capsys):
    with tifffile.TiffWriter("a.tif") as file:
        file.write(VOLUME)
        file.write(VOLUME[0, :5])
    assert "has 2 series" in refusal(capsys, "a.tif")
    assert_same(copy_of("a.tif", 0), VOLUME)
    for name in ("a.mrc", "a.nii"):
        write_scan(name, VOLUME)
        Path(name).write_bytes(Path(name).read_bytes() + bytes(10))
        assert_same(copy_of(name), VOLUME)
        Path(name).write_bytes(Path(name).read_bytes() + VOLUME.tobytes())
        assert "may lack slices" in refusal(capsys, name)


def test_a_thumbnail_is_no_further_series():
    with tifffile.TiffWriter("a.tif") as file:
        file.write(VOLUME)
        file.write(VOLUME[0, :5, :3], subfiletype=1, photometric="minisblack")
    assert_same(copy_of("a.tif"), VOLUME)


def test_slices_in_a_doubtful_order_are_refused_until_they_are_renamed(capsys):
    names = ["z0.25.tif", "z0.5.tif"]
    for name, plane in zip(names, VOLUME, strict=False):
        tifffile.imwrite(name, plane)
    assert "Rename them" in refusal(capsys, "z*.tif")
    for number, name in enumerate(names):
        Path(name).rename(f"z{number:03}.tif")
    assert_same(copy_of("z*.tif"), VOLUME[:2])


def test_a_missing_slice_of_a_stated_number_is_refused(capsys):
    for number in (1, 3):
        tifffile.imwrite(f"z{number}-of-3.tif", VOLUME[0])
    assert "without shard 2 of 3" in refusal(capsys, "z*.tif")


# ---- patterns


@pytest.mark.parametrize("colours", [(), (3,)])
def test_slices_are_stacked_in_natural_order(colours):
    volume = random_values(np.random.default_rng(0), (12, 9, 8, *colours), "u1")
    for number, plane in enumerate(volume):
        tifffile.imwrite(f"slice-{number}.tif", plane, compression="lzw" if number % 2 else None)
    assert_same(copy_of("slice-*.tif"), volume)
    assert_same(copy_of("*"), volume)  # which now matches the copy too


def test_an_ome_series_in_many_files_is_read_by_one_name_or_by_a_pattern():
    planes = "".join(
        f'<TiffData FirstZ="{z}" IFD="0" PlaneCount="1"><UUID FileName="z{z}.ome.tif">urn:uuid:{z}</UUID></TiffData>'
        for z in range(len(VOLUME))
    )
    sizes = 'SizeX="30" SizeY="20" SizeZ="6" SizeC="1" SizeT="1"'
    pixels = f'<Pixels DimensionOrder="XYZCT" Type="uint16" {sizes}>{planes}</Pixels>'
    for z, plane in enumerate(VOLUME):
        xml = f'<?xml version="1.0"?><OME UUID="urn:uuid:{z}"><Image>{pixels}</Image></OME>'
        tifffile.imwrite(f"z{z}.ome.tif", plane, description=xml, metadata=None, compression="zlib")
    assert_same(copy_of("z0.ome.tif"), VOLUME)
    assert_same(copy_of("z*.ome.tif"), VOLUME)


def test_a_pattern_of_unlike_files_is_refused(capsys):
    write_scan("s1.tif", VOLUME[0])
    write_scan("s2.tif", VOLUME[0, :5])
    write_scan("t1.nii", VOLUME)
    assert "s2.tif holds uint16 of shape (5, 30), but s1.tif holds uint16 of shape (20, 30)" in refusal(
        capsys, "s*.tif"
    )
    assert "Only TIFF files are stacked" in refusal(capsys, "?1.*")


# ---- errors


@pytest.mark.parametrize("name", [*NAMES, "lzw.tif", "jpeg.tif", "imagej.tif"])
def test_a_truncated_file_is_refused(name, capsys):
    if name in NAMES:
        write_scan(name, VOLUME)
    elif name == "imagej.tif":
        tifffile.imwrite(name, VOLUME, imagej=True)
    else:
        tifffile.imwrite(name, VOLUME.astype("u1"), compression=name.removesuffix(".tif"), metadata=None)
    content = Path(name).read_bytes()
    for share in (0, 0.001, 0.05, 0.5, 0.9):
        Path(name).write_bytes(content[: int(share * len(content))])
        assert f"{name} cannot be read as" in refusal(capsys, name)


@pytest.mark.parametrize("name", ["a.nii", "a.mrc"])
def test_a_changed_byte_in_a_gzipped_file_is_refused(name, capsys):
    write_scan(name, VOLUME)
    content = bytearray(gzip.compress(Path(name).read_bytes(), compresslevel=0))  # only the checksum can tell
    content[-100] ^= 1
    Path(f"{name}.gz").write_bytes(content)
    assert "CRC" in refusal(capsys, f"{name}.gz")


def test_a_header_of_a_huge_image_is_refused_before_the_copy_is_allocated(capsys):
    header = nibabel.Nifti1Header()
    header.set_data_shape((30000,) * 3)
    Path("a.nii.gz").write_bytes(gzip.compress(header.binaryblock + bytes(100)))
    assert "truncated" in refusal(capsys, "a.nii.gz")


def test_the_space_for_reordering_is_checked_before_it_is_filled(capsys, monkeypatch):
    write_scan("a.nii", VOLUME)
    answers = iter([True, False])  # for the copy, and for the temporary file
    monkeypatch.setattr("cqsa_arrays.system.disks.has_free_space", lambda folder, size_bytes: next(answers))
    assert "a temporary file" in refusal(capsys, "a.nii")


def test_a_nifti_header_without_the_offset_of_its_voxels_is_refused(capsys):
    header = nibabel.Nifti1Header()
    header.set_data_shape((4, 5, 6))
    Path("a.nii").write_bytes(header.binaryblock + bytes(4 + 4 * 120))
    assert "where the voxels begin" in refusal(capsys, "a.nii")


@pytest.mark.parametrize("name", ["a.nii", "a.mrc", "a.tif"])
def test_complex_numbers_and_a_layout_are_refused(name, capsys):
    write_scan(name, VOLUME.astype("c8"))
    assert "complex64, but only real numbers" in refusal(capsys, name)
    assert "--layout" in refusal(capsys, name, "--layout", "nhd")


@pytest.mark.parametrize(("name", "library"), [("a.nii", "nibabel"), ("a.mrc", "mrcfile"), ("a.tif", "tifffile")])
def test_a_missing_library_is_named(name, library, capsys, monkeypatch):
    write_scan(name, VOLUME)
    monkeypatch.setitem(sys.modules, library, None)
    assert f'extra "images". Install it: pip install {library}' in refusal(capsys, name)


@pytest.mark.slow
def test_a_compression_that_needs_imagecodecs_names_it():
    tifffile.imwrite("a.tif", VOLUME, compression="lzw")
    code = "import sys; sys.modules['imagecodecs'] = None; from cqsa_arrays.cli import main; sys.exit(main())"
    command = [sys.executable, "-c", code, "convert", "a.tif", "-o", "a.h5"]
    done = subprocess.run(command, env=environment(), capture_output=True, text=True)
    assert (done.returncode, "pip install imagecodecs" in done.stderr, os.listdir()) == (2, True, ["a.tif"]), done


# ---- cost


@pytest.mark.parametrize("name", ["a.nii.gz", "a.map.gz"])
def test_a_gzipped_file_is_unpacked_once(name, monkeypatch):
    values = random_values(np.random.default_rng(0), (40, 50, 60, 5), "u2")
    write_scan(name, values)
    monkeypatch.setattr(image, "PIECE_BYTES", 50_000)
    packed_bytes = []
    read = gzip._PaddedFile.read

    def counting_read(file, size):
        content = read(file, size)
        packed_bytes.append(len(content))
        return content

    monkeypatch.setattr(gzip._PaddedFile, "read", counting_read)
    assert_same(copy_of(name), values)
    assert 1 <= sum(packed_bytes) / os.path.getsize(name) < 2


def peaks_of_conversions(folder: str, names: list[str]) -> dict[str, int]:
    os.chdir(folder)
    image.PIECE_BYTES = 1 << 20
    peaks = {}
    for name in names:
        for _ in range(2):  # the first conversion loads the library
            peaks[name] = added_by(convert_image, image_files(name, "a.h5"), "a.h5", dtype=None, overwrite=True)
    return peaks


@pytest.mark.slow
def test_memory_does_not_grow_with_the_image(tmp_path):
    volume = np.zeros((32, 512, 1024), "u2")  # 32 MiB
    for name in NAMES:
        write_scan(name, volume)
    tifffile.imwrite("pages.tif", volume, compression="zlib")
    tifffile.imwrite("strips.tif", volume.reshape(4096, -1), compression="zlib")
    tifffile.imwrite("tiles.tif", volume.reshape(256, -1), compression="zlib", tile=(256, 256))
    peaks = in_fresh_process(peaks_of_conversions, str(tmp_path), sorted(os.listdir()))
    assert max(peaks.values()) < 10 << 20, peaks
