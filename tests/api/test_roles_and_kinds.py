"""The same values give the result of the formula in every role, as every kind of array, and on every route."""

from contextlib import ExitStack
from typing import NamedTuple

import numpy as np
import pytest
from support.cases.roles_and_kinds import GRAD, KINDS, ROLES, as_stored, attention, exists, in_file, query_gradient
from support.ray_stand_in import Ray

import cqsa_arrays as cqsa
from cqsa_arrays.calls.run import work_on
from cqsa_arrays.distributed import run
from cqsa_arrays.durable import Share

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning:zarr")
# A mask or score holds their values. The others are read block by block, so a cluster needs their files.
HELD_ROLES = ("ids", "positions", "table")
# The record of a job has the places of these kinds.
FOUND_KINDS = ("h5py", "name", "opened name", "pattern", "result")
REORDERED_KINDS = ("xarray", "lazy xarray", "pandas")
SAMPLE_SIZE = 150


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def local(operation, arguments, keywords):
    return operation(*arguments, **keywords)


def stop_job(operation, arguments, keywords):
    keywords = keywords | {"out": "job.h5", "options": cqsa.Options(durable=True, lanes=2)}
    work_on(operation.request(*arguments, **keywords), Share(most_lanes=1, finishes=False))
    assert not cqsa.status("job.h5").finished
    return keywords


def repeated(operation, arguments, keywords):
    return operation(*arguments, **stop_job(operation, arguments, keywords))


def resumed(operation, arguments, keywords):
    stop_job(operation, arguments, keywords)
    result = cqsa.resume("job.h5")
    assert cqsa.verify("job.h5").passed
    return result


def cluster(operation, arguments, keywords):
    return run(Ray(), operation, *arguments, **keywords, out="cluster.h5", memory="1GiB", lanes=2)


ROUTES = {route.__name__: route for route in (local, repeated, resumed, cluster)}


class Cell(NamedTuple):
    role: str
    kind: str
    form: str
    route: str

    @property
    def refusal(self):
        """What the error says, if the call must be refused."""
        is_read_by_workers = self.route == "cluster" and self.role not in HELD_ROLES
        is_reordered = self.form == "reordered"
        if is_read_by_workers and self.kind == "pandas" and is_reordered and self.role in ("mask", "bias"):
            return "a cluster does not reorder them"  # it compares their labels before it looks for their files
        if is_read_by_workers and self.kind in ("NumPy", "pandas", "netCDF4"):
            return "workers can only read arrays in files"  # and could not decode them as the caller's netCDF4 does
        if not is_reordered:
            return None
        if self.kind not in REORDERED_KINDS:
            return "its labels .* do not match"  # another order of a file would need random reads
        if self.role in ("positions", "table"):
            return "its labels .* do not match"  # a function may index one table by queries and by keys
        return "a cluster does not reorder them" if is_read_by_workers else None  # its copies keep their order


CELLS = [
    Cell(role, name, form, route)
    for role in ROLES
    for name, kind in KINDS.items()
    for form in kind.forms
    for route in ROUTES
    if exists(role, name, form) and (route != "resumed" or name in FOUND_KINDS)
]
SAMPLE = {CELLS[number] for number in np.random.default_rng(0).choice(len(CELLS), SAMPLE_SIZE, replace=False)}


def first_array(result):
    return np.asarray(result[0] if isinstance(result, tuple) else result)


@pytest.mark.parametrize(
    "cell", [pytest.param(cell, id="-".join(cell), marks=() if cell in SAMPLE else pytest.mark.slow) for cell in CELLS]
)
def test_a_cell_has_the_value_of_the_formula_or_its_refusal(cell):
    role, kind, route = ROLES[cell.role], KINDS[cell.kind], ROUTES[cell.route]
    with ExitStack() as files:
        call = role.call(kind.make(as_stored(role, cell.form), files), kind.other)
        if cell.refusal:
            with pytest.raises(cqsa.ArgumentError, match=cell.refusal):
                route(*call)
            return
        result = first_array(route(*call))
    if result.ndim == 3:  # it has the layout of q or x
        result = result[:, 0]
    np.testing.assert_allclose(result, role.expected, atol=1e-12, strict=True)


def test_the_sample_reaches_every_role_kind_form_and_route():
    assert [set(values) for values in zip(*SAMPLE, strict=True)] == [set(values) for values in zip(*CELLS, strict=True)]


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize("is_name", [True, False], ids=["name", "result"])
@pytest.mark.parametrize("out", ["forward.h5", "forward.nc", "forward.npy", "forward.safetensors", "forward.zarr"])
def test_every_output_serves_as_forward(out, is_name, route, caplog):
    _, inputs, _ = attention(in_file)
    result = cqsa.attention(*inputs, out=out, options=cqsa.Options(check_inputs="full"))
    call = cqsa.attention_backward, [*inputs, in_file(GRAD, "grad")], {"forward": out if is_name else result}
    np.testing.assert_allclose(first_array(ROUTES[route](*call)), query_gradient(), atol=1e-12)
    assert "runs again" not in caplog.text
