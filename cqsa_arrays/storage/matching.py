"""Match the axes of the inputs by the names of their dimensions, and positions on these axes by their labels.

Nothing is copied: names choose the layout in which an input is read, and labels the indices of each slice.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Mapping
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from ..scoring.recipes import has_labels, recipe_of
from ..system.errors import ArgumentError
from ..system.wording import Choice, Phrase
from .adapters import MatchedArray, as_source, check_open
from .conventions import library_of
from .coordinates import stored_coordinates
from .dimensions import dimension_names
from .labels import check_positions, first_difference, has_same_labels, permutation, warn_of_moved_labels
from .layout import PAIR_INPUTS, Layout
from .libraries.sliced import is_frame
from .parameters import read_whole

# Names that xarray and netCDF give to unnamed dimensions: equal ones need not be the same axis.
_GENERATED = re.compile(r"(phony_)?dim_\d+")
_HEADS = re.compile(r"heads?", re.IGNORECASE)
_TOKENS = re.compile(r"(time|token|sample|point)s?|seq(uence)?", re.IGNORECASE)

# For each axis of an input, the input and axis whose order it must have.
_PARTNERS = {
    "q": {},
    "k": {"b": "qb", "h": "qh", "d": "qd"},
    "v": {"b": "kb", "h": "kh", "n": "kn"},
    **{name: {"b": "qb", "h": "qh", "n": "qn", "d": "kn"} for name in PAIR_INPUTS},
}
_LIKE_RESULT = {"b": "qb", "h": "qh", "n": "qn", "d": "vd"}


@dataclass(slots=True)
class _Axes:
    """The axes of one input in their stored order: letters as in a layout, and any names and labels."""

    letters: str = ""
    names: tuple[Any, ...] = ()
    labels: list[Any] = field(default_factory=list)

    @property
    def letter_by_name(self) -> dict[Any, str]:
        pairs = zip(self.names, self.letters, strict=False)
        return {name: axis for name, axis in pairs if self.names.count(name) == 1 and not _GENERATED.match(str(name))}

    def name_of(self, letter: str) -> Any:
        return next((name for name, axis in self.letter_by_name.items() if axis == letter), None)

    def labels_of(self, letter: str) -> Any:
        return dict(zip(self.letters, self.labels, strict=False)).get(letter)

    def letters_for(self, letter_by_name: Mapping[Any, str]) -> str:
        """Return the letters if these names have these axes. Other dimensions take the last free ones, in order."""
        fixed = {name: letter_by_name[name] for name in self.letter_by_name if name in letter_by_name}
        free = [letter for letter in self.letters if letter not in fixed.values()]
        return "".join(fixed.get(name) or free.pop() for name in reversed(self.names))[::-1] or self.letters


def match_arrays(arrays: Mapping[str, Any], layout: str | None) -> dict[str, Any]:
    """Return q, k, v, mask and bias by name; those with named dimensions or labels as a ``MatchedArray``.

    Other arrays have the axes of the result. Raises ArgumentError if names leave the token axis open, or if labels
    contradict each other.
    """
    layouts = dict.fromkeys(arrays.keys() - PAIR_INPUTS, layout)
    with ExitStack() as stack:
        axes = {name: _axes_of(array, name, layouts.get(name), stack) for name, array in arrays.items()}
        return _matched(arrays, axes, layout)


def _matched(arrays: Mapping[str, Any], axes: Mapping[str, _Axes], layout: str | None) -> dict[str, Any]:
    matched = dict(arrays)
    if named := [name for name in axes if axes[name].letters]:
        if layout is None:
            _choose_query_axes(axes["q"], axes["k"])
        _match_names(axes)
    for name in named:
        matched[name] = MatchedArray(arrays[name], Layout(axes[name].letters), _match_labels(axes, name))
    reordered = matched["k"].positions.keys() & set("bh") if "k" in named and arrays["v"] is not None else ()
    if any(not axes["k"].labels_of(letter).equals(axes["v"].labels_of(letter)) for letter in reordered):
        found = "heads or batch entries without the labels of k, which are in another order than those of q"
        raise ArgumentError("v", found, "labels that say which order it has", "Give it the coordinates of k.")
    return matched


def match_rows(
    arrays: Mapping[str, Any], layouts: Mapping[str, str | Layout | None], labelled: Mapping[str, str],
    features: Mapping[str, tuple[str, ...]],
) -> dict[str, Any]:  # fmt: skip
    """Return the ``arrays`` that have names or labels, matched to the first on their ``labelled`` axes.

    Their last axes hold ``features``. One with the labels of an earlier axis of the same features gets its order.
    """
    with ExitStack() as stack:
        axes = {name: _axes_of(array, name, layouts[name], stack) for name, array in arrays.items()}
        (first, model), matched = next(iter(axes.items())), {}
        if layouts[first] is None:
            _choose_query_axes(model, model)
        earlier: dict[str, list[tuple[str, Any]]] = defaultdict(list)
        for name, own in axes.items():
            letters = labelled.get(name, "")
            own.letters = own.letters_for({key: a for key, a in model.letter_by_name.items() if a in letters})
            orders = {a: _reordering(own.labels_of(a), model.labels_of(a), name, first + a) for a in letters}
            for letter, feature in zip("dn", reversed(features[name]), strict=False):
                if (labels := own.labels_of(letter)) is not None and orders.get(letter) is None:
                    orders[letter] = _feature_order(labels, name, earlier[feature])
                    earlier[feature].append((name, labels))
            if own.letters:
                positions = {axis: order for axis, order in orders.items() if order is not None}
                matched[name] = MatchedArray(arrays[name], Layout(own.letters), positions)
        return matched


def _feature_order(labels: Any, argument: str, earlier: list[tuple[str, Any]]) -> np.ndarray | None:
    """Match the first of the ``earlier`` axes that has the same labels. Others may stand for other quantities."""
    alike = [(name, wanted) for name, wanted in earlier if len(wanted) == len(labels)]
    for name, wanted in alike:
        if has_same_labels(labels, wanted):
            return _reordering(labels, wanted, argument, f"{name}d")
    for name, wanted in alike:
        warn_of_moved_labels(labels, wanted, argument, name)
    return None


def match_parameters(made: Any, q: Any, k: Any, layout: str | None) -> Any:
    """Return a mask or score, made again with its labelled ids, lengths or bandwidths in the order of q and k."""
    with ExitStack() as stack:
        axes = {"q": _axes_of(q, "q", layout, stack), "k": _axes_of(k, "k", layout, stack)}
        if layout is None:
            _choose_query_axes(axes["q"], axes["k"])
        axes["k"].letters = axes["k"].letters_for(axes["q"].letter_by_name)
        return _remade(made, axes)


def _remade(made: Any, axes: Mapping[str, _Axes]) -> Any:
    if (recipe := recipe_of(made)) is None:
        return made
    arguments = {name: _remade(value, axes) for name, value in recipe.arguments.items()}
    if "key_ids" in recipe.partners and arguments.get("key_ids") is None:
        ids, keys = arguments["query_ids"], axes["k"].labels_of("n")
        if any(permutation(labels, keys) is not None for labels in _indexes(ids)):  # keys may have their own order
            arguments["key_ids"] = ids
    for name, partners in recipe.partners.items():
        if has_labels(arguments.get(name)) and (array := arguments[name]).ndim:
            arguments[name] = _aligned(array, name, partners[-array.ndim :], axes)
    return recipe.function(**arguments)


def _aligned(array: Any, argument: str, partners: tuple[str, ...], axes: Mapping[str, _Axes]) -> np.ndarray:
    """Return the values of a small labelled array, in the order of the axes ``partners``."""
    if dimension_names(array) == tuple(axes[name[0]].name_of(name[1]) for name in reversed(partners)):
        array = array.T
    values = read_whole(array, argument)
    for axis, (labels, partner) in enumerate(zip(_indexes(array), partners, strict=True)):
        name, letter = partner[0], partner[1]
        name = "k" if letter != "n" and axes[name].labels_of(letter) is None else name
        # Beside xarray and files, the default index of pandas is only a count.
        if not (is_frame(array) and axes[name].names and np.array_equal(labels, range(len(labels)))):
            indices = _reordering(labels, axes[name].labels_of(letter), argument, name + letter)
            values = values if indices is None else values.take(indices, axis)
    return values


def _indexes(array: Any) -> list[Any]:
    if library_of(array) == "xarray" and hasattr(array, "indexes"):
        return [array.indexes.get(name) for name in dimension_names(array) or ()]
    return list(array.axes) if is_frame(array) else []


def _axes_of(array: Any, argument: str, layout: str | Layout | None, stack: ExitStack) -> _Axes:
    check_open(array, argument)
    names = dimension_names(array) or ()
    labels = _indexes(array)
    if not (names or labels):
        return _Axes()
    with closing(as_source(array, argument, layout)) as source:
        return _Axes(source.layout.name, names, labels or stored_coordinates(array, names, stack))


def _choose_query_axes(q: _Axes, k: _Axes) -> None:
    """Settle the axes of q in a call without a layout. If q and k disagree, only usual names tell which is right."""
    agreed = _agree(q, k)
    for axes in (q, k):
        head = next((name for name in axes.letter_by_name if _HEADS.fullmatch(str(name))), None)
        # Batch entries and heads are computed alike, and beside usual tokens "head" may be the head dimension.
        if head and "h" in axes.letters and axes.name_of("b") != head and not (agreed and _has_usual_tokens(axes)):
            axes.letters = axes.letters_for({head: "h"})
    if _agree(q, k):
        return
    q_fits, k_fits = _has_usual_tokens(q), _has_usual_tokens(k)
    if k_fits and not q_fits:
        q.letters = q.letters_for(k.letter_by_name)
    elif q_fits == k_fits:
        remedy = Phrase.of("Name the axes of q with ", Choice("layout"), ": the other arrays are matched to it.")
        raise ArgumentError("k", f"the dimensions {k.names}", f"the order of those of q, {q.names}", remedy)


def _agree(q: _Axes, k: _Axes) -> bool:
    pairs = ({letter, k.letter_by_name.get(name, letter)} for name, letter in q.letter_by_name.items())
    return all(len(letters) == 1 or letters == {"b", "h"} for letters in pairs)


def _has_usual_tokens(axes: _Axes) -> bool:
    return bool(_TOKENS.fullmatch(str(axes.name_of("n"))))


def _match_names(axes: Mapping[str, _Axes]) -> None:
    q, k, v = (axes[name] for name in "qkv")
    k.letters = k.letters_for(q.letter_by_name)
    v.letters = v.letters_for(k.letter_by_name or q.letter_by_name)
    for name in axes.keys() - _PARTNERS.keys():
        axes[name].letters = axes[name].letters_for(q.letter_by_name)
    of_pairs = {q.name_of(letter): letter for letter in "bh"}
    queries, keys = q.name_of("n"), k.name_of("n") or v.name_of("n")
    if queries != keys and None not in (queries, keys):  # else the name may stand for either
        of_pairs |= {queries: "n", keys: "d"}
    for name in PAIR_INPUTS:
        axes[name].letters = axes[name].letters_for(of_pairs)
        if not axes[name].names and _has_labels(axes[name], k, q) and not _has_labels(axes[name], q, k):
            axes[name].letters = "dn"  # a DataFrame with a row for each key


def _has_labels(pairs: _Axes, rows: _Axes, columns: _Axes) -> bool:
    """Whether a bias or mask has the token labels of these two inputs, in any order."""
    sides = zip("nd", (rows, columns), strict=True)
    return all(permutation(pairs.labels_of(letter), side.labels_of("n")) is not None for letter, side in sides)


def _match_labels(axes: Mapping[str, _Axes], argument: str) -> dict[str, np.ndarray]:
    """Return the indices that give axes of ``argument`` the order of their partners, and note the new order."""
    own, positions = axes[argument], {}
    for letter, partner in _PARTNERS.get(argument, _LIKE_RESULT).items():
        labels, wanted = own.labels_of(letter), axes[partner[0]].labels_of(partner[1])
        if (indices := _reordering(labels, wanted, argument, partner)) is not None:
            positions[letter], own.labels[own.letters.index(letter)] = indices, wanted
    return positions


def _reordering(labels: Any, wanted: Any, argument: str, partner: str) -> np.ndarray | None:
    """Return the index of each ``wanted`` label in ``labels``; None to pair them by position."""
    if labels is None or wanted is None or len(labels) != len(wanted) or first_difference(labels, wanted) is None:
        return None
    if (indices := permutation(labels, wanted)) is None:
        check_positions(labels, wanted, argument, partner[:-1], of_features=partner[-1] == "d")
    return indices
