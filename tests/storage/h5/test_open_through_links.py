"""Open datasets behind a soft link to an external link. Their ``name`` is no path in their ``file``, or a wrong one."""

from __future__ import annotations

import json
from collections.abc import Callable

import h5py
import numpy as np
import pytest
from support.cases.storage_files import normal

import cqsa_arrays as cqsa
from cqsa_arrays.durable.workers.checkpoint import LaneCheckpoint
from cqsa_arrays.storage.metadata.dataset_names import name_in_file

TOKENS = 60
X = normal((TOKENS, 8), "f8")
VALUES = normal((TOKENS, 8), "f8", seed=1)
OTHER = normal((TOKENS, 8), "f8", seed=2)
# Paths in the master. In the other file, their group is missing; only their dataset is; or they name other data.
ROUTES = ["entry/data/frames", "frames", "other", "entry/group/frames"]


def reference(values: np.ndarray, bias: np.ndarray | float = 0.0) -> np.ndarray:
    weights = np.exp(X @ X.T / np.sqrt(8) + bias)
    return weights @ values / weights.sum(axis=1, keepdims=True)


def assert_close(result: object, expected: np.ndarray) -> None:
    np.testing.assert_allclose(result, expected, rtol=0, atol=1e-12, equal_nan=False)


@pytest.fixture(autouse=True)
def master(tmp_path, monkeypatch) -> None:
    """Write master.h5, in which all ``ROUTES`` lead to data.h5:/scan/frames, and x.npy."""
    monkeypatch.chdir(tmp_path)
    np.save("x.npy", X)
    with h5py.File("master.h5", "w") as file:
        file["detector/frames"] = h5py.ExternalLink("data.h5", "/scan/frames")
        file["detector/group"] = h5py.ExternalLink("data.h5", "/scan")
        file["entry/group"] = h5py.SoftLink("/detector/group")
        for route in ROUTES[:3]:
            file[route] = h5py.SoftLink("/detector/frames")


def write_data(values: np.ndarray = VALUES, storage: str = "contiguous") -> None:
    with h5py.File("data.h5", "w") as file:
        file["other"] = OTHER
        if storage == "virtual":
            file["source"] = values
            layout = h5py.VirtualLayout(values.shape, values.dtype)
            layout[...] = h5py.VirtualSource(".", "/source", values.shape)
            file.create_group("scan").create_virtual_dataset("frames", layout)
        else:
            file.create_dataset("scan/frames", data=values, compression="gzip" if storage == "gzip" else None)


def recorded_name(path: str, argument: str) -> str | None:
    with h5py.File(path) as file:
        return json.loads(file.attrs["inputs"])[argument].get("dataset")


def stop_job(monkeypatch: pytest.MonkeyPatch, call: Callable[[], object]) -> None:
    reached = LaneCheckpoint.reached

    def stop(checkpoint: LaneCheckpoint, *position: object) -> None:
        checkpoint._stop.ask("test")
        reached(checkpoint, *position)

    with monkeypatch.context() as patch:
        patch.setattr(LaneCheckpoint, "reached", stop)
        with pytest.raises(cqsa.JobStopped):
            call()


@pytest.mark.parametrize("storage", ["contiguous", "gzip", "virtual"])
@pytest.mark.parametrize("route", ROUTES)
def test_the_output_records_the_input_that_was_read(route, storage):
    write_data(storage=storage)
    with h5py.File("master.h5") as file:
        assert_close(cqsa.attention("x.npy", "x.npy", file[route], out="out.h5"), reference(VALUES))
    assert recorded_name("out.h5", "v") == "/scan/frames"
    assert cqsa.verify("out.h5").passed


@pytest.mark.parametrize("route", ROUTES)
def test_a_job_is_resumed(route, monkeypatch):
    write_data()
    options = cqsa.Options(durable=True, checkpoint=0, threads=1)
    with h5py.File("master.h5") as file:
        stop_job(monkeypatch, lambda: cqsa.attention("x.npy", "x.npy", file[route], out="out.h5", options=options))
    assert_close(cqsa.resume("out.h5"), reference(VALUES))
    assert cqsa.verify("out.h5").passed


@pytest.mark.parametrize("argument", ["mask", "bias"])
@pytest.mark.parametrize("route", ["entry/data/frames", "other"])
def test_a_mask_or_a_bias_is_found_again(route, argument):
    pairs = bias = normal((TOKENS, TOKENS), "f8", seed=3)
    if argument == "mask":
        pairs = bias > 0
        bias = np.where(pairs, 0, -np.inf)
    write_data(pairs)
    with h5py.File("master.h5") as file:
        result = cqsa.attention("x.npy", "x.npy", "x.npy", out="out.h5", **{argument: file[route]})
    assert_close(result, reference(X, bias))
    assert cqsa.verify("out.h5").passed


def test_views_grids_and_comparisons_read_it():
    write_data()
    with h5py.File("master.h5") as file:
        dataset = file["entry/data/frames"]
        result = cqsa.attention(X, X, dataset.astype("f8"))
        assert_close(result, reference(VALUES))
        assert cqsa.verify(result, X, X, dataset).passed
        assert cqsa.compare(dataset, VALUES).passed
        np.testing.assert_array_equal(cqsa.patches(dataset, 3), cqsa.patches(VALUES, 3))


def test_it_is_not_taken_for_the_dataset_that_has_its_name():
    write_data(storage="gzip")
    with h5py.File("data.h5", "r+") as file:
        del file["other"]
        file.create_dataset("other", data=X, compression="gzip")
    with h5py.File("master.h5") as file, h5py.File("data.h5") as data:
        assert_close(cqsa.attention(data["other"], data["other"], file["other"]), reference(VALUES))


@pytest.mark.parametrize("route", ["entry/data/frames", "other"])
def test_out_may_be_another_dataset_but_not_the_input(route):
    write_data()
    with h5py.File("master.h5", "r+") as file, h5py.File("data.h5", "r+") as data:
        with pytest.raises(cqsa.ArgumentError, match="/scan/frames"):
            cqsa.attention(X, X, file[route], out=data["scan/frames"])
        with pytest.raises(cqsa.ArgumentError, match="/scan/frames"):
            cqsa.attention(X, X, data["scan/frames"], out=file[route])
        cqsa.attention(X, X, file[route], out=data["other"])
        assert_close(data["other"], reference(VALUES))
        cqsa.attention(X, X, data["other"], out=file[route])
        assert_close(data["scan/frames"], reference(reference(VALUES)))


def test_out_may_not_be_the_dataset_behind_a_view():
    write_data()
    with h5py.File("master.h5", "r+") as file, pytest.raises(cqsa.ArgumentError, match="/scan/frames"):
        cqsa.attention(X, X, file["other"].astype("f8"), out=file["detector/frames"])


@pytest.mark.parametrize("route", ["entry/data/frames", "other"])
def test_coordinates_are_found_beside_the_dataset(route):
    write_data(X)
    with h5py.File("data.h5", "r+") as file:
        scan = file["scan"]
        for axis, name in enumerate(["time", "channel"]):
            scan[name] = 10 * np.arange(X.shape[axis])
            scan[name].make_scale()
            scan["frames"].dims[axis].attach_scale(scan[name])
        scan["angle"] = VALUES[:, 0]
        scan["angle"].dims[0].attach_scale(scan["time"])
        scan["frames"].attrs["coordinates"] = "angle"
    with h5py.File("master.h5") as file:
        assert_close(cqsa.attention(file[route], X, X, out="out.h5"), reference(X))
    with h5py.File("out.h5") as file:
        np.testing.assert_array_equal(file["angle"], VALUES[:, 0])
    assert cqsa.verify("out.h5", k="x.npy", v="x.npy").passed


def test_a_scale_names_its_dimension_as_its_own_file_does():
    write_data(VALUES[:, 0])
    with h5py.File("data.h5", "r+") as file:
        file["scan/frames"].make_scale()
    with h5py.File("master.h5") as file:
        cqsa.attention(file["other"], X[:, :1], X[:, :1], out="linked.h5")
    cqsa.attention("data.h5:/scan/frames", X[:, :1], X[:, :1], out="named.h5")
    with h5py.File("linked.h5") as linked, h5py.File("named.h5") as named:
        assert list(linked) == list(named)
        np.testing.assert_array_equal(linked["frames"], VALUES[:, 0])


@pytest.mark.parametrize("route", ["entry/data/frames", "other"])
def test_the_mark_of_octave_is_read_from_its_own_group(route):
    write_data()
    with h5py.File("data.h5", "r+") as file:
        file["scan"].attrs["OCTAVE_NEW_FORMAT"] = 1
    with h5py.File("master.h5") as file, pytest.raises(cqsa.ArgumentError, match="Octave"):
        cqsa.attention(X, X, file[route])


@pytest.mark.parametrize("name", ["/a", "/z", "/soft"])
def test_a_name_that_leads_to_the_dataset_is_kept(name):
    with h5py.File("data.h5", "w") as file:
        file["a"] = VALUES
        file["z"] = file["a"]
        file["soft"] = h5py.SoftLink("/z")
    with h5py.File("data.h5") as file:
        cqsa.attention("x.npy", "x.npy", file[name], out="out.h5")
    assert recorded_name("out.h5", "v") == name


def test_a_dataset_without_a_name_is_read_and_written():
    write_data()
    with h5py.File("master.h5", "r+") as file:
        removed = file["other"]
        del removed.file["scan/frames"]
        anonymous = file.create_dataset(None, VALUES.shape, "f8")
        cqsa.attention(X, X, removed, out=anonymous)
        assert_close(cqsa.attention(X, X, anonymous, out="out.h5"), reference(reference(VALUES)))
    assert recorded_name("out.h5", "v") is None


@pytest.mark.parametrize("seed", range(10))
def test_the_name_leads_to_the_dataset_after_any_chain_of_links(seed):
    rng = np.random.default_rng(seed)
    paths = [f"{group}/{name}".encode("latin-1") for group in ("", "/g", "/g/h") for name in "abc\xe9"]
    made: list[tuple[str, bytes]] = []
    # Each file links only to itself and to earlier ones. All use the same few names.
    for file_name in ("0.h5", "1.h5", "2.h5"):
        with h5py.File(file_name, "w") as file:
            file.create_group("g/h")
            for index in rng.permutation(len(paths))[:6]:
                path = paths[index]
                if not made or rng.random() < 0.2:
                    file[path] = np.full(2, len(made))
                else:
                    target_file, target = made[rng.integers(max(0, len(made) - 4), len(made))]
                    if target_file == file_name:
                        file.id.links.create_soft(path, target)
                    else:
                        file.id.links.create_external(path, target_file.encode(), target)
                made.append((file_name, path))
    for file_name, path in made:
        with h5py.File(file_name) as file:
            dataset = file[path]
            np.testing.assert_array_equal(dataset.file[name_in_file(dataset)], dataset)
