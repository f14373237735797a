"""Public functions say what they return, and the reference lists every class of ours that a user receives."""

import builtins
import inspect
import re
import shutil
from typing import Any

import numpy as np
import pytest
from support.api_reference import entries

import cqsa_arrays as cqsa
from cqsa_arrays.distributed import forecast

ENTRIES = entries()
LISTED_CLASSES = {entry.value for entry in ENTRIES if inspect.isclass(entry.value)}


def annotations_of(entry):
    """Return the annotations of what a function returns, or of the documented members of a class, by name."""
    value = entry.value
    if inspect.isfunction(value):
        return {entry.name: inspect.signature(value).return_annotation}
    fields = getattr(value, "__dataclass_fields__", {})
    annotations = {name: fields[name].type for name in entry.attributes if name in fields}
    for name in entry.members:
        member = getattr(value, name)
        function = member.fget if isinstance(member, property) else member
        annotations[name] = inspect.signature(function).return_annotation
    return annotations


@pytest.mark.parametrize("entry", [entry for entry in ENTRIES if callable(entry.value)], ids=lambda entry: entry.name)
def test_annotations_name_only_listed_classes(entry):
    namespace = vars(builtins) | vars(inspect.getmodule(entry.value))
    for name, annotation in annotations_of(entry).items():
        assert isinstance(annotation, str), f"{name} has no annotation"
        # Array is an array of the caller's library, which has no type that could be named.
        for word in set(re.findall(r"(?<![\w.])\w+", annotation)) - {"Array"}:
            named = namespace[word]
            is_ours = inspect.isclass(named) and named.__module__.startswith("cqsa_arrays")
            assert named is not Any, f"{name} -> {annotation}"
            assert not is_ours or named in LISTED_CLASSES, f"{name} -> {annotation}"


def test_results_are_of_listed_classes(tmp_path):
    """An annotation may name a base class, so this checks the classes of actual results."""
    x = np.random.default_rng(0).standard_normal((50, 4))
    path = tmp_path / "x.npy"
    np.save(path, x)
    out = tmp_path / "out.h5"
    best = tmp_path / "best.h5"
    statistics = cqsa.statistics(x, x, x)
    results = [
        cqsa.attention(path, path, path, out=out, options=cqsa.Options(durable=True)),
        *cqsa.top_k(path, path, 3, out=best),
        cqsa.resume(out),
        cqsa.status(out),
        *cqsa.status(out).lanes,
        cqsa.open(out),
        cqsa.open(path),
        cqsa.verify(out),
        cqsa.verify(best),
        cqsa.verify(statistics, x, x, x),
        cqsa.compare(x, x.copy()),
        cqsa.compare((x, x), (x.copy(), x.copy())),
        cqsa.compare(statistics, cqsa.statistics(x, x, x)),
        cqsa.compare(best, shutil.copy(best, tmp_path / "copy.h5")),
        cqsa.kernel_matrix(x, score=cqsa.gaussian(1)),
        *cqsa.top_k.plan(x, x, 3),
        forecast(cqsa.plan(x, x, x), 2),
    ]
    assert {type(result) for result in results} - LISTED_CLASSES == set()


def test_documented_attributes_exist():
    for entry in ENTRIES:
        fields = getattr(entry.value, "__dataclass_fields__", None)
        if fields is not None:
            assert [name for name in entry.attributes if name not in fields and not hasattr(entry.value, name)] == []
