"""Imitate a disk that answers one kind of call with an error. Each function takes a monkeypatch and the errno."""

from __future__ import annotations

import mmap
import os
import stat
from collections.abc import Callable

import pytest


def _refuse(patch: pytest.MonkeyPatch, module: object, name: str, code: int, applies: Callable[..., bool]) -> list:
    """Let the function ``name`` fail if its first argument ``applies``. Return the list of the refused arguments."""
    usual = getattr(module, name, None)
    refused = []

    def call(first, *arguments, **keywords):
        if applies(first):
            refused.append(first)
            raise OSError(code, os.strerror(code))
        return usual(first, *arguments, **keywords)

    patch.setattr(module, name, call, raising=False)
    return refused


def refuse_folder_syncs(patch: pytest.MonkeyPatch, code: int) -> list:
    patch.delattr("fcntl.F_FULLFSYNC", raising=False)  # macOS would not call fsync
    return _refuse(patch, os, "fsync", code, lambda descriptor: stat.S_ISDIR(os.fstat(descriptor).st_mode))


def refuse_reservations(patch: pytest.MonkeyPatch, code: int) -> list:
    return _refuse(patch, os, "posix_fallocate", code, lambda descriptor: True)


def refuse_chmod(patch: pytest.MonkeyPatch, code: int) -> list:
    return _refuse(patch, os, "chmod", code, lambda path: True)


def refuse_links(patch: pytest.MonkeyPatch, code: int) -> list:
    return _refuse(patch, os, "link", code, lambda path: True)


def refuse_folder_renames(patch: pytest.MonkeyPatch, code: int) -> list:
    return _refuse(patch, os, "rename", code, os.path.isdir)


def refuse_maps(patch: pytest.MonkeyPatch, code: int) -> list:
    refused = []

    class AnonymousMap(mmap.mmap):  # a class, because isinstance is called with it
        def __new__(cls, descriptor, *arguments, **keywords):
            if descriptor != -1:
                refused.append(descriptor)
                raise OSError(code, os.strerror(code))
            return super().__new__(cls, descriptor, *arguments, **keywords)

    patch.setattr(mmap, "mmap", AnonymousMap)
    return refused
