"""Options remain a frozen dataclass, and those that releases have pickled keep their values."""

import dataclasses
import inspect
import pickle

import pytest

import cqsa_arrays as cqsa

OPTIONS = cqsa.Options(threads=3, lanes=2, restart=True)
PICKLES = {
    "dc534db": b"\x80\x02ccqsa_arrays.options\nOptions\nq\x00)\x81q\x01]q\x02(NNX\x04\x00\x00\x00autoq\x03NK\x03"
    b"\x89\x89\x89\x89K\x02NN\x88eb.",
    "2f2028e": b"\x80\x02ccqsa_arrays.calls.options\nOptions\nq\x00)\x81q\x01]q\x02(NNX\x04\x00\x00\x00autoq\x03NK\x03"
    b"\x89\x89N\x89\x89K\x02NN\x88X\x07\x00\x00\x00sampledq\x04Neb.",
    "current": pickle.dumps(OPTIONS),
}


@pytest.mark.parametrize("release", PICKLES)
def test_pickles(release):
    assert pickle.loads(PICKLES[release]) == OPTIONS


def test_pickles_with_the_earlier_names_of_times():
    released = (
        b"\x80\x02ccqsa_arrays.calls.options\nOptions\n)\x81}(X\x0c\x00\x00\x00checkpoint_sK\x05"
        b"X\n\x00\x00\x00max_time_sX\x02\x00\x00\x008hub."
    )
    assert pickle.loads(released) == cqsa.Options(checkpoint=5, max_time="8h")


def test_options_are_a_frozen_dataclass():
    assert {OPTIONS, dataclasses.replace(OPTIONS)} == {OPTIONS}
    assert inspect.signature(cqsa.Options).parameters.keys() == dataclasses.asdict(OPTIONS).keys()
    with pytest.raises(TypeError, match="unexpected keyword argument 'thread'"):
        cqsa.Options(thread=2)
    with pytest.raises(dataclasses.FrozenInstanceError):
        OPTIONS.threads = 1
