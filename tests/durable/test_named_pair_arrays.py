"""A job reads a mask or bias along the axes that it began with, which the names of its dimensions have chosen."""

import logging

import numpy as np
import pytest
import xarray as xr
from support.cases.dense import assert_close, dense, stop_job
from support.cases.key_vector_calls import exact_results
from support.cases.named_pair_arrays import AXES, CUBE, INPUTS, OBLONG, SQUARE, write_call
from support.dask_cluster import local_client

import cqsa_arrays as cqsa
from cqsa_arrays import distributed
from cqsa_arrays.cli.main import main
from cqsa_arrays.verification.partial import verify_partial
from cqsa_arrays.verification.recomputation import compare_with_device

pytest.importorskip("netCDF4")

DURABLE = cqsa.Options(durable=True, lanes=2, chunks=3)


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def by_resume(call):
    cqsa.resume("out.h5")


def by_lanes(call):
    while cqsa.run_lane("out.h5") is not None:
        pass


def by_same_call(call):
    cqsa.attention(*INPUTS, **call.keywords, device="cpu", out="out.h5", options=DURABLE)


def by_resume_command(call):
    assert main(["resume", "out.h5", "--quiet"]) == 0


def by_lane_command(call):
    assert main(["lane", "out.h5", "--quiet"]) == 0


ROUTES = (by_resume, by_lanes, by_same_call, by_resume_command, by_lane_command)


def assert_continues(call, finish, caplog):
    stop_job(*INPUTS, **call.keywords, device="cpu")
    caplog.clear()
    with caplog.at_level(logging.WARNING):
        assert verify_partial("out.h5").passed
        finish(call)
        assert cqsa.verify("out.h5").passed
        assert compare_with_device("out.h5", "cpu").passed
    assert not caplog.messages
    assert_close(cqsa.open("out.h5:/out"), dense(call.q, call.k, call.v, call.seen, call.added), 1e-11)


@pytest.mark.parametrize("finish", ROUTES)
def test_each_route_continues_a_job_with_vectors_of_queries_and_heads(finish, caplog):
    assert_continues(write_call(SQUARE, masks=[("time",)], bias=("head",)), finish, caplog)


@pytest.mark.parametrize("axis", AXES)
def test_vectors_keep_their_axis_if_all_axes_have_one_length(axis, caplog):
    assert_continues(write_call(CUBE, masks=[(axis,)], bias=(axis,)), by_resume, caplog)


@pytest.mark.parametrize("dimensions", [("head", "time"), ("time", "batch"), ("source", "time"), ("batch", "source")])
def test_arrays_of_two_axes_keep_them(dimensions, caplog):
    assert_continues(write_call(CUBE, masks=[dimensions], bias=dimensions), by_resume, caplog)


@pytest.mark.parametrize("seed", range(12))
def test_drawn_dimensions(seed, caplog):
    rng = np.random.default_rng([4, seed])

    def draw_dimensions():
        return tuple(map(str, rng.permutation(AXES)[: rng.choice([1, 1, 1, 2, 3])]))

    lengths = (CUBE, SQUARE, OBLONG)[seed % 3]
    masks = [draw_dimensions() for _ in range(rng.integers(3))]
    call = write_call(lengths, masks=masks, bias=draw_dimensions(), seed=seed)
    assert_continues(call, ROUTES[seed % len(ROUTES)], caplog)


@pytest.mark.parametrize("operation", ["column_sums", "attention_backward"])
def test_a_call_of_several_passes_resumes(operation):
    call = write_call(SQUARE, masks=[("time",), ("head",)], bias=("time",))
    arrays = INPUTS[:2] if operation == "column_sums" else (*INPUTS, "in.nc:/q")
    options = cqsa.Options(durable=True, lanes=2, chunks=3, max_time=1e-9)
    with pytest.raises(cqsa.JobStopped):
        getattr(cqsa, operation)(*arrays, **call.keywords, device="cpu", out="out.h5", options=options)

    results = cqsa.resume("out.h5")

    results = results if isinstance(results, tuple) else (results,)
    expected = exact_results(operation, call.q, call.k, call.v, call.seen, call.added)
    for result, exact in zip(results, expected, strict=True):
        assert_close(result, exact, 1e-11)
    assert cqsa.verify("out.h5").passed
    assert compare_with_device("out.h5", "cpu").passed


@pytest.mark.slow
@pytest.mark.parametrize("is_copied", [False, True])
def test_the_workers_of_a_cluster_keep_the_axes(is_copied):
    call = write_call(CUBE, masks=[("time",), ("batch",)], bias=("head",))
    with local_client(processes=False) as client, xr.open_dataset("in.nc") as file:
        keywords = call.keywords
        if is_copied:
            keywords = {"mask": cqsa.window(None, None) & file.flags0 & file.flags1, "bias": file.weights}
        out = distributed.attend(client, *INPUTS, **keywords, device="cpu", out="out.h5", memory="64MiB", lanes=2)
    assert_close(out, dense(call.q, call.k, call.v, call.seen, call.added), 1e-11)
