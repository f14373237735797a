"""A NumPy column is the mask or bias that 0.10.7 has recorded with an element for each key. Another column is not."""

import h5py
import numpy as np
import pytest
from store_numpy_columns import AXES, FULL_CHECK, JOB, KEYS, SAMPLED_CHECK, attend, column, inputs, keywords
from support.cases.dense import assert_close, dense, distances

import cqsa_arrays as cqsa
from cqsa_arrays.kernels.cpu.processor import this_instruction_set

EACH_CHECK = pytest.mark.parametrize(("path", "options"), [("sampled.h5", SAMPLED_CHECK), ("full.h5", FULL_CHECK)])


@pytest.fixture(autouse=True)
def stored_outputs(unpack, name):
    unpack("90071422-numpy-columns", name)


def visible_pairs(name):
    """A bias that is the same for all keys does not change the weights."""
    if column(name).dtype != bool:
        return True
    if name == "combined":
        q, k, _, _ = inputs(name)
        return ((distances(q, k) <= 0) & (np.arange(KEYS) % 3 > 0)) | column(name)
    return column(name)


def exact_gradients(name):
    q, k, v, grad = inputs(name)  # they have one feature, so the scale is 1
    weights = dense(q, k, np.broadcast_to(np.eye(KEYS), (*k.shape[:-1], KEYS)), visible_pairs(name))
    grad_scores = weights * grad * (v.mT - weights @ v)
    return grad_scores @ k, grad_scores.mT @ q, weights.mT @ grad


def assert_is_used_as_forward(name, path, options, caplog):
    gradients = cqsa.attention_backward(*inputs(name), forward=path, options=options, **keywords(name, column(name)))
    assert "runs again" not in caplog.text
    for gradient, exact in zip(gradients, exact_gradients(name), strict=True):
        assert_close(gradient, exact, 1e-12)


def other_column(name):
    other = column(name)
    other.flat[-1] = not other.flat[-1]
    return other


@EACH_CHECK
@pytest.mark.parametrize("name", AXES)
def test_an_output_serves_as_forward(name, path, options, caplog):
    assert_is_used_as_forward(name, path, options, caplog)


@EACH_CHECK
@pytest.mark.parametrize("name", AXES)
def test_an_output_of_another_column_is_refused_as_forward(name, path, options):
    with pytest.raises(cqsa.ArgumentError, match=r"was computed with another (bias|mask\d) than"):
        cqsa.attention_backward(*inputs(name), forward=path, options=options, **keywords(name, other_column(name)))


@pytest.mark.parametrize("name", AXES)
def test_a_stopped_job_continues_and_then_serves_as_forward(name, caplog):
    if this_instruction_set() != "avx2":
        pytest.skip("jobs and plans belong to an instruction set")
    attend(name, "stopped.h5", JOB)
    with h5py.File("stopped.h5") as file:
        assert "0.10.7" in file.attrs["versions"]  # it has not begun anew
    assert_is_used_as_forward(name, "stopped.h5", SAMPLED_CHECK, caplog)


def verify_with_files(name, array):
    """Verify the output after saving its inputs, which were in memory. ``array`` is the column."""
    q, k, v, _ = inputs(name)
    argument = "mask" if array.dtype == bool else "bias"
    files = {}
    for input_name, elements in {"q": q, "k": k, "v": v, argument: array}.items():
        files[input_name] = f"{input_name}.npy"
        np.save(files[input_name], elements)
    return cqsa.verify("full.h5", rows=None, check_inputs="full", **files)


@pytest.mark.parametrize("name", ["mask", "bias", "heads", "batch"])
def test_an_output_is_verified_with_its_column_in_a_file(name):
    assert verify_with_files(name, column(name)).passed
    with pytest.raises(cqsa.StorageError, match=r"is not the input that full\.h5 was computed from"):
        verify_with_files(name, other_column(name))


@pytest.mark.parametrize("name", ["mask"])
def test_the_column_is_not_blamed_for_a_damaged_output(name):
    with h5py.File("full.h5", "r+") as file:
        file["out"][...] = 42
    report = verify_with_files(name, column(name))
    assert report.verdict == "failed"
    assert "has changed" not in str(report)
