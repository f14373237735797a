"""Attention from its formula in float64, and a job that is checked against it at every stage."""

import numpy as np

import cqsa_arrays as cqsa
from cqsa_arrays.calls.prepare import prepared
from cqsa_arrays.calls.resumable.share import run_share
from cqsa_arrays.durable import Share
from cqsa_arrays.verification.recomputation import compare_with_device
from support.requests import attention_request


def dense(q, k, v, seen=True, bias=0.0):
    """Query heads may share a key head. Rows that see nothing are 0."""
    q, k, v = (np.asarray(one, "f8") for one in (q, k, v))
    if q.ndim == k.ndim == v.ndim > 2 and q.shape[-3] > k.shape[-3]:
        k, v = (np.repeat(one, q.shape[-3] // k.shape[-3], axis=-3) for one in (k, v))
    scores = np.where(seen, q @ k.swapaxes(-1, -2) / np.sqrt(q.shape[-1]) + bias, -np.inf)
    largest = scores.max(-1, keepdims=True)
    weights = np.exp(scores - np.where(largest == -np.inf, 0, largest))
    total = weights.sum(-1, keepdims=True)
    return weights / np.where(total == 0, 1, total) @ v


def distances(q, k):
    """Return the position of each key less that of each query."""
    return np.arange(k.shape[-2]) - np.arange(q.shape[-2])[:, None]


def assert_close(out, expected, tolerance=2e-5):
    np.testing.assert_allclose(np.asarray(out, "f8"), expected, tolerance, tolerance, strict=True)


def stop_job(q, k, v, **arguments):
    """Leave an unfinished job of out.h5."""
    options = cqsa.Options(durable=True, lanes=2, chunks=3, check_inputs="full")
    with prepared(attention_request(q=q, k=k, v=v, **arguments, out="out.h5", options=options)) as job:
        assert run_share(job, Share(most_lanes=1)).left


def assert_job(expected, *inputs, **arguments):
    """A job that is stopped and resumed from its record gives ``expected``, and is verified."""
    stop_job(*inputs, **arguments)
    assert_close(cqsa.resume("out.h5"), expected)
    assert cqsa.verify("out.h5", check_inputs="full").passed
    assert compare_with_device("out.h5", "cpu").passed
