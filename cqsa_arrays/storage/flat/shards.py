"""The index of a sharded safetensors checkpoint: a JSON file that names the shard of each array."""

from __future__ import annotations

import json
import os

from ...system.errors import StorageError
from ..base.signatures import refuse_other_format
from .array import MAX_HEADER_BYTES, damaged, missing_array


def read_index(path: str) -> dict[str, str] | None:
    """Return the path of each array's shard; None if ``path`` is no index. Raises StorageError if it is damaged."""
    if not (path.lower().endswith(".index.json") and os.path.isfile(path)):
        return None
    refuse_other_format(path)
    if os.path.getsize(path) > MAX_HEADER_BYTES:
        raise damaged(path, f"it is longer than the {MAX_HEADER_BYTES} bytes that an index may have")
    try:
        with open(path, "rb") as file:
            shards = dict(json.load(file)["weight_map"])
    except (OSError, ValueError, KeyError, TypeError, RecursionError) as error:
        raise damaged(path, f"it has no weight_map that names shards ({error})") from error
    for name, shard in shards.items():
        if not (isinstance(name, str) and isinstance(shard, str) and shard == os.path.basename(shard)):
            raise damaged(path, f"the shard {shard!a:.80} is not a file in its folder")
    return {name: os.path.join(os.path.dirname(path), shard) for name, shard in shards.items()}


def shard_of(path: str, name: str, argument: str) -> str:
    """Return the file with the array ``name``: its shard if ``path`` is an index, else ``path``."""
    shards = read_index(path)
    if shards is None:
        return path
    name = name.removeprefix("/")
    shard = shards.get(name)
    if shard is None:
        raise missing_array(path, name, shards, argument)
    if not os.path.isfile(shard):
        raise StorageError(f"{shard}, the shard with {name}, is missing. Copy it to the folder of {path}.")
    return shard
