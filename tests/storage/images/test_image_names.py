"""Scans and their names outside ``cqsa convert``: the advice for inputs, and the protection from outputs."""

import shlex
from pathlib import Path

import h5py
import mrcfile
import nibabel
import numpy as np
import pytest
import tifffile
from support.cases.image_files import write_scan
from support.command_line import run_without_trial
from support.ray_stand_in import Ray

import cqsa_arrays as cqsa
from cqsa_arrays.distributed import attend as attend_on_cluster

VOLUME = np.random.default_rng(0).normal(size=(5, 6, 7)).astype("f4")
ROWS = VOLUME[0]
FORMATS = {"a b.nii": "NIfTI", "a.nii.gz": "NIfTI", "a.mrc": "MRC", "a.rec.gz": "MRC", "a.tif": "TIFF"}
OVERWRITE = cqsa.Options(overwrite=True)


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def follow_advice(capsys, message: str) -> np.ndarray:
    """Run the command at the end of ``message``, and return the array that it names."""
    done = run_without_trial(capsys, *shlex.split(message.rpartition(": cqsa ")[2]))
    return np.asarray(cqsa.open(done.out.rpartition("Use it as ")[2].strip()))


@pytest.mark.parametrize("name", FORMATS)
def test_refusals_name_the_format_and_a_command_that_works(name, capsys):
    write_scan(name, VOLUME)
    messages = []
    for call in (
        lambda: cqsa.open(name),
        lambda: cqsa.patches(name, 3),
        lambda: cqsa.patches(f"{name}:/image", 3),
        lambda: cqsa.attention(name, name, name),
        lambda: cqsa.attention(ROWS, ROWS, ROWS, mask=name),
        lambda: cqsa.segments(name),
    ):
        with pytest.raises(cqsa.CqsaError) as raised:
            call()
        messages.append(str(raised.value))
    for words in (["info"], ["verify"], ["plan"], ["plan", "--patch", "3"], ["convert", "-o", "b.h5", "--q"]):
        messages.append(run_without_trial(capsys, *words, name).err)
    for message in messages:
        assert (f"{FORMATS[name]} format" in message, "cqsa convert" in message, "raw" in message) == (
            True,
            True,
            False,
        )
    assert np.array_equal(follow_advice(capsys, messages[0]), VOLUME)


def test_the_advice_for_a_pattern_of_tiff_files_converts_all_of_them(capsys):
    for number, plane in enumerate(VOLUME):
        write_scan(f"slice-{number}.tif", plane)
    with pytest.raises(cqsa.ArgumentError, match="stack of images in TIFF format") as raised:
        cqsa.patches("slice-*.tif", (3, 3, 3))
    assert np.array_equal(follow_advice(capsys, str(raised.value)), VOLUME)


def test_the_advice_for_the_object_of_a_library_gives_its_voxels():
    for name in ("a.nii.gz", "a.mrc", "a.tif"):
        write_scan(name, VOLUME)
    with mrcfile.mmap("a.mrc") as mrc, tifffile.TiffFile("a.tif") as tiff:
        for array in (nibabel.load("a.nii.gz"), mrc, tiff):
            with pytest.raises(cqsa.ArgumentError) as raised:
                cqsa.patches(array, 1)
            voxels = eval(raised.value.remedy.partition(": ")[2].rstrip("."), {"array": array})
            assert np.array_equal(np.asarray(cqsa.patches(voxels, 1)).ravel(), VOLUME.ravel())


def test_raw_descriptions_and_other_formats_under_the_name_of_an_image_keep_working(capsys):
    write_scan("a.mrc", VOLUME)
    write_scan("a.nii", VOLUME)
    with h5py.File("hdf5.nii", "w", userblock_size=512) as file:
        file["q"] = VOLUME
    with open("hdf5.nii", "r+b") as file:  # a user block may hold anything
        file.write(Path("a.nii").read_bytes()[:512])
    with open("numpy.map", "wb") as file:
        np.save(file, VOLUME)
    for source in ("a.mrc:5x6x7:float32:1024", "*.mrc:5x6x7:float32:1024", "hdf5.nii:/q", "hdf5.nii", "numpy.map"):
        assert run_without_trial(capsys, "convert", source, "-o", "copy.npy", "--overwrite").code == 0
        assert np.array_equal(np.load("copy.npy"), VOLUME)
    assert np.array_equal(cqsa.open("a.mrc", shape=VOLUME.shape, dtype="float32", offset=1024), VOLUME)


@pytest.mark.parametrize(
    ("image_class", "suffix", "format_name"),
    [
        (nibabel.Nifti1Pair, "", "NIfTI"),
        (nibabel.Nifti2Pair, ".gz", "NIfTI"),
        (nibabel.AnalyzeImage, "", "Analyze"),
    ],
)
def test_the_advice_for_a_pair_of_files_is_the_call_that_reads_it(image_class, suffix, format_name, capsys):
    image_class(VOLUME, np.eye(4)).to_filename(f"it's.img{suffix}")
    for name in (f"it's.img{suffix}", f"it's.hdr{suffix}"):
        with pytest.raises(cqsa.CqsaError) as raised:
            cqsa.patches(name, 3)
        commands = (["convert", "-o", "a.h5"], ["info"], ["plan", "--patch", "3"], ["convert", "-o", "a.h5", "--q"])
        for message in (str(raised.value), *(run_without_trial(capsys, *words, name).err for words in commands)):
            assert (f"{format_name} format" in message, "raw" in message) == (True, False), message
            call = message.partition("Read it with ")[2].partition(", and pass")[0]
            assert np.array_equal(eval(call, {"np": np, "nibabel": nibabel}), VOLUME)


def test_a_raw_description_reads_the_image_of_a_pair_and_is_advised_beside_another_header():
    nibabel.Nifti1Pair(VOLUME, np.eye(4)).to_filename("a.img")
    assert np.array_equal(cqsa.open("a.img:7x6x5:float32"), VOLUME.T)
    Path("a.hdr").write_bytes(b"ENVI\n" * 100)
    with pytest.raises(cqsa.ArgumentError, match="raw file"):
        cqsa.patches("a.img", 3)


@pytest.mark.parametrize("name", ["a.nii", "a.nii.gz", "a.mrc", "a.map.gz"])
@pytest.mark.parametrize("out", ["scan.nii", "scan.h5", "scan.npy"])
def test_no_output_replaces_a_scan(name, out, capsys):
    write_scan(name, VOLUME)
    content = Path(name).rename(out).read_bytes()
    np.save("x.npy", ROWS)
    for options in (OVERWRITE, cqsa.Options(), cqsa.Options(overwrite=True, durable=True, restart=True)):
        with pytest.raises(cqsa.ArgumentError, match="an output never replaces"):
            cqsa.attention("x.npy", "x.npy", "x.npy", out=out, options=options)
    assert "an output never replaces" in run_without_trial(capsys, "convert", "x.npy", "-o", out, "--overwrite").err
    assert run_without_trial(capsys, "convert", out, "-o", out, "--overwrite").code == 2
    assert run_without_trial(capsys, "make", out, "--tokens", "8", "--overwrite").code == 2
    assert Path(out).read_bytes() == content


def test_an_array_with_the_letters_of_the_mrc_signature_is_replaced():
    np.save("a.npy", np.frombuffer(b"MAP " * 100, "u1"))
    assert Path("a.npy").read_bytes()[208:212] == b"MAP "
    cqsa.attention(ROWS, ROWS, ROWS, out="a.npy", options=OVERWRITE)
    assert np.load("a.npy").shape == ROWS.shape


@pytest.mark.parametrize("out", ["clean.nii", "clean.MRC"])
def test_a_new_output_cannot_have_the_name_of_an_image(out, capsys):
    with pytest.raises(cqsa.ArgumentError, match=r"cannot be written\. Write clean\.h5"):
        cqsa.attention(ROWS, ROWS, ROWS, out=Path(out))
    np.save("x.npy", ROWS)
    attend = ["attend", "--q", "x.npy", "--k", "x.npy", "--v", "x.npy", "-o"]
    for words in (["convert", "x.npy", "-o"], ["make", "--tokens", "8"], attend):
        done = run_without_trial(capsys, *words, out)
        assert (done.code, "cannot be written" in done.err) == (2, True)
    assert [path.name for path in Path().iterdir()] == ["x.npy"]


def interrupt():
    raise KeyboardInterrupt


def test_a_job_that_has_such_a_name_is_finished(monkeypatch):
    np.save("x.npy", ROWS)
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr("cqsa_arrays.storage.writing.partfile._SCAN_FORMATS", {})
        with pytest.raises(KeyboardInterrupt):
            attend_on_cluster(
                Ray(after_task=interrupt), "x.npy", "x.npy", "x.npy", out="clean.nii", memory="1GiB", lanes=2
            )
    cqsa.resume("clean.nii")
    assert h5py.is_hdf5("clean.nii")
    assert cqsa.verify("clean.nii").passed


@pytest.mark.parametrize(("out", "remarks"), [("clean.map", 1), ("clean.REC", 1), ("clean.h5", 0)])
def test_an_output_with_the_name_of_an_image_is_hdf5_with_one_remark(out, remarks, caplog, capsys):
    caplog.set_level("INFO", "cqsa_arrays")
    cqsa.attention(ROWS, ROWS, ROWS, out=Path(out))
    assert caplog.text.count(f"{out} will be an HDF5 file") == remarks
    np.save("x.npy", ROWS)
    attend = ["attend", "--q", "x.npy", "--k", "x.npy", "--v", "x.npy", "-o"]
    for words in (["convert", "x.npy", "-o"], ["make", "--tokens", "8"], attend):
        done = run_without_trial(capsys, *words, out, "--overwrite")
        assert (done.code, done.err.count("will be an HDF5 file"), h5py.is_hdf5(out)) == (0, remarks, True)
