"""Plants faults in the CUDA kernels. It imports CuPy."""

from dataclasses import replace
from pathlib import Path

from cqsa_arrays.engine.cuda import patch_self_test, self_test
from cqsa_arrays.kernels.cuda import cubin
from cqsa_arrays.kernels.cuda.cache import cache_file
from cqsa_arrays.kernels.cuda.source import flattened


def as_in_a_new_process():
    cubin.load.cache_clear()
    self_test._CLEARED.clear()
    patch_self_test._PASSED.clear()
    patch_self_test._FAILED.clear()


class Sabotage:
    """Changes the text of kernels. No self-test has passed at first; compiled code stays cached."""

    def __init__(self, monkeypatch, verdicts_folder):
        def verdict_file(*key):
            file = cache_file(*key)
            return replace(file, folders=file.folders and [verdicts_folder])

        self._monkeypatch = monkeypatch
        monkeypatch.setattr(self_test, "cache_file", verdict_file)
        as_in_a_new_process()

    def __call__(self, old, new, source=None):
        """Replace ``old`` in the text of ``source``, or of all kernels."""

        def broken(path):
            if source not in (None, Path(path).name):
                return flattened(path)
            assert old in flattened(path)
            return flattened(path).replace(old, new)

        self._monkeypatch.setattr(cubin, "flattened", broken)
        as_in_a_new_process()

    def undo(self):
        self._monkeypatch.setattr(cubin, "flattened", flattened)
        as_in_a_new_process()
