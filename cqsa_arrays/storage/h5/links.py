"""Find datasets in an HDF5 file, link by link, so that no other file is opened without permission."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass

import h5py
from h5py import h5l, h5o

from ...system.disks import absolute_path
from ...system.errors import ArgumentError, StorageError, as_storage_error
from ...system.wording import Choice, joined_words
from ..base.output_names import TABLES
from ..base.signatures import WRITE_AGAIN
from ..metadata.conventions import refuse_group
from ..metadata.placeholders import NAMESAKE_PREFIX, is_placeholder

MAX_LINKS = 64
MAX_NAMES = 20

H5PY_ERRORS = (OSError, RuntimeError, KeyError, ValueError, TypeError)
"""Exceptions that h5py raises for a damaged file. It translates each class of HDF5 errors to one of them."""


@dataclass(frozen=True, slots=True)
class External:
    """The target of an external link: the file as named in the link, and the rest of the path inside that file."""

    file: str
    name: str


def storage_errors(location: str) -> AbstractContextManager[None]:
    """Convert errors that h5py raises in this block to a StorageError that names ``location``."""
    return as_storage_error(f"{location} is damaged", WRITE_AGAIN, H5PY_ERRORS)


def encoded(name: str) -> bytes:
    """Encode ``name`` for HDF5. Surrogates stand for bytes that are not UTF-8, as in Python's file names.

    Raises ArgumentError for text that cannot be encoded.
    """
    try:
        return name.encode("utf-8", "surrogateescape")
    except UnicodeEncodeError as error:
        raise ArgumentError("dataset", ascii(name), "a name in UTF-8") from error


def decoded(name: bytes | str) -> str:
    """The inverse of ``encoded``."""
    return name.decode("utf-8", "surrogateescape") if isinstance(name, bytes) else name


def find(file: h5py.File, name: str, argument: str) -> h5py.Dataset | External:
    """Find the dataset ``name`` of ``file``, through hard and soft links. Stops at an external link and returns it.

    Raises ArgumentError, listing the datasets present, if there is none of that name; StorageError for a damaged file.
    """
    location = f"{file.filename}:{name}"
    link_names = _link_names(encoded(name))  # the components of the path that remain to be followed
    soft_links = 0
    with storage_errors(location):
        node = file["/"]
    while link_names:
        link_name = link_names.pop(0)
        with storage_errors(location):
            if not isinstance(node, h5py.Group) or not node.id.links.exists(link_name):
                raise _missing(file, name, argument)
            kind = node.id.links.get_info(link_name).type
            if kind == h5l.TYPE_HARD:
                node = _variable_or_node(node, link_name)
                continue
            target = node.id.links.get_val(link_name)
        if kind == h5l.TYPE_EXTERNAL:
            target_file, target_path = target
            rest = b"/".join([*_link_names(target_path), *link_names])
            return External(os.fsdecode(target_file), "/" + decoded(rest))
        soft_links += 1
        if kind != h5l.TYPE_SOFT:
            raise StorageError(f"{location} leads through a link of an unknown type. Name the dataset directly.")
        if soft_links > MAX_LINKS:
            raise StorageError(f"{location} leads through more than {MAX_LINKS} soft links, probably in a cycle.")
        link_names = _link_names(target) + link_names
        if target.startswith(b"/"):  # a relative target starts from the group that holds the link
            node = file["/"]
    if isinstance(node, h5py.Group):
        with storage_errors(location):
            refuse_group(node, location, argument)  # gives a better message for a sparse matrix or an Octave variable
    if not isinstance(node, h5py.Dataset):
        raise _missing(file, name, argument, "a group" if isinstance(node, h5py.Group) else "a data type")
    return node


def _variable_or_node(group: h5py.Group, name: bytes) -> h5py.HLObject:
    """Return the node ``name``, or the netCDF variable of that name if the node only stands for a dimension."""
    node = group[name]
    stored_name = NAMESAKE_PREFIX.encode() + name
    links = group.id.links
    has_namesake = links.exists(stored_name) and links.get_info(stored_name).type == h5l.TYPE_HARD
    return group[stored_name] if has_namesake and is_placeholder(node) else node


def _link_names(path: bytes) -> list[bytes]:
    return [link_name for link_name in path.split(b"/") if link_name not in (b"", b".")]


def has_link(file: h5py.File, name: str) -> bool:
    """Whether ``name`` is a dataset of ``file``, or leads to another file."""
    try:
        find(file, name, "array")
    except ArgumentError:
        return False
    return True


@dataclass(frozen=True, slots=True)
class SourceSearch:
    """Finds the sources of a virtual dataset in the last of the ``visited`` files. ``follow`` explains ``anywhere``.

    ``prefix`` is the folder that the access properties of the dataset name.
    """

    visited: tuple[str, ...]
    anywhere: bool
    prefix: str = ""

    def find(self, source: External) -> str:
        """Return the path of the file of ``source``. Raises as ``follow`` does."""
        return follow(
            source, self.visited[-1], self.visited, anywhere=self.anywhere, is_source=True, prefix=self.prefix
        )

    def places(self, file: str) -> Iterator[str]:
        """Yield the paths at which ``find`` looks for ``file``."""
        return _places(file, self.visited[-1], "HDF5_VDS_PREFIX", self.prefix)

    def depends_on_working_directory(self, file: str) -> bool:
        """Whether ``find`` tries a relative path before it finds ``file``, or finds it by one."""
        for place in self.places(file):
            if not os.path.isabs(place):
                return True
            if os.path.exists(place):
                break
        return False


def virtual_prefix(dataset: h5py.Dataset) -> str:
    """Return the folder in which the access properties of ``dataset`` tell HDF5 to look for sources; "" if none."""
    return os.fsdecode(dataset.id.get_access_plist().get_virtual_prefix())


def follow(
    link: External, origin: str, visited: Sequence[str], *, anywhere: bool, is_source: bool = False, prefix: str = ""
) -> str:
    """Return the path of the file to which ``link`` leads from ``origin``, the last of the ``visited`` files.

    ``is_source`` says that it is the source of a virtual dataset. Raises StorageError if the file is missing or,
    unless links may lead ``anywhere``, outside the folder of the first file.
    """
    if len(visited) > MAX_LINKS:
        links = "virtual datasets" if is_source else "external links"
        raise StorageError(f"{visited[0]} leads through more than {MAX_LINKS} {links}, probably in a cycle.")
    if is_source and link.file == ".":
        return origin
    relation = "a virtual dataset with the source" if is_source else "an external link to"
    location = f"{origin} has {relation} {link.file}:{link.name}"
    places = _places(link.file, origin, "HDF5_VDS_PREFIX" if is_source else "HDF5_EXT_PREFIX", prefix)
    path = next(filter(os.path.exists, places), None)
    if path is None:
        raise StorageError(f"{location}, which is missing. Copy it there, or beside {os.path.basename(origin)}.")
    path = absolute_path(path)
    is_beside = os.path.dirname(path) == os.path.dirname(visited[0])
    if anywhere or (is_beside and not os.path.islink(path) and not os.path.islink(visited[0])):  # the quick case
        return path
    home = os.path.dirname(os.path.realpath(visited[0]))
    if not os.path.realpath(path).startswith(os.path.join(home, "")):
        remedy = "Pass " if is_source else "Name that file and dataset directly, or pass "
        raise StorageError(
            f"{location}, which is outside {home} and not followed. {remedy}", Choice("follow_links", True),
            " if you trust this file.",
        )  # fmt: skip
    return path


def _places(name: str, origin: str, variable: str, own_prefix: str) -> Iterator[str]:
    """Yield the places where HDF5 looks for the file ``name`` that ``origin`` refers to, in HDF5's order.

    The environment ``variable`` lists folders, and ``own_prefix`` is one more. An absolute path that does not exist
    counts only by its last name.
    """
    if os.path.isabs(name):
        yield name
        name = os.path.basename(name)
    folder = os.path.dirname(absolute_path(origin))
    for prefix in filter(None, os.environ.get(variable, "").split(os.pathsep)):
        yield os.path.join(prefix.replace("${ORIGIN}", folder), name)
    if own_prefix:
        yield os.path.join(own_prefix, name)
    yield os.path.join(folder, name)
    yield name
    yield os.path.join(os.path.dirname(os.path.realpath(origin)), name)


def datasets(file: h5py.File) -> Iterator[tuple[str, h5py.Dataset | External | StorageError]]:
    """Yield the names of the datasets and external links of ``file`` in order, with the object or its error.

    Each group is visited once, however many names it has. The tables of an output are left out. Raises StorageError if
    the root itself is damaged.
    """
    pending: list[tuple[bytes, External | None]] = [(b"/", None)]
    visited = set()
    while pending:
        name, link = pending.pop()
        if link is not None:
            yield decoded(name), link
            continue
        try:
            with storage_errors(f"{file.filename}:{decoded(name)}"):
                node = file[name]
                if isinstance(node, h5py.Dataset):
                    yield decoded(name), node
                elif isinstance(node, h5py.Group) and decoded(name) != f"/{TABLES}":
                    address = h5o.get_info(node.id).addr
                    if address not in visited:
                        visited.add(address)
                        pending += reversed(_children(node, name))
        except StorageError as error:
            if name == b"/":
                raise
            yield decoded(name), error


def _children(group: h5py.Group, name: bytes) -> list[tuple[bytes, External | None]]:
    """Full names of the hard and external links of ``group``, the latter with their targets."""
    names: list[bytes] = []
    group.id.links.iterate(names.append)
    children: list[tuple[bytes, External | None]] = []
    for child in names:
        kind = group.id.links.get_info(child).type
        full_name = name.rstrip(b"/") + b"/" + child
        if kind == h5l.TYPE_HARD:
            children.append((full_name, None))
        elif kind == h5l.TYPE_EXTERNAL:
            target_file, target_path = group.id.links.get_val(child)
            children.append((full_name, External(os.fsdecode(target_file), decoded(target_path))))
    return children


def _missing(file: h5py.File, name: str, argument: str, other_kind: str = "") -> ArgumentError:
    """Return the error for a ``name`` that is not in ``file``, or that is an object of an ``other_kind``."""
    names = [path for path, dataset in datasets(file) if not isinstance(dataset, StorageError)]
    if len(names) > MAX_NAMES:
        names = [*names[:MAX_NAMES], "others"]
    present = joined_words(names) or "no datasets"
    if other_kind:
        found = f"{name} in {file.filename}, which is {other_kind}"
        sentence = f"{name} in {file.filename} is {other_kind}, not a dataset"
        remedy = f"The file has {present}."
    else:
        found = f"no {name} in {file.filename}"
        sentence = f"{file.filename} has no dataset {name}"
        remedy = f"It has {present}." if names else "It has no datasets at all."
    return ArgumentError(argument, found, f"a dataset {name}", remedy, sentence=sentence)
