"""Match the axes of the inputs by the names of their dimensions, and positions on these axes by their labels.

Nothing is copied: names choose the layout in which an input is read, and labels the indices of each slice.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass, field
from functools import cache
from typing import Any

import numpy as np

from ...scoring.recipes import Recipe, has_labels, nested_operands, recipe_of
from ...system.errors import ArgumentError
from ...system.wording import Advice, Choice, Phrase
from ..base.layout import PAIR_INPUTS, Layout, parse_layout
from ..coordinates.column_names import (
    check_column_names,
    check_column_order,
    is_in_file,
    is_reordering,
    order_without_case,
)
from ..coordinates.labels import (
    are_equal,
    are_positions,
    check_levels,
    check_positions,
    comparing,
    first_difference,
    has_same_labels,
    permutation,
)
from ..coordinates.stored_labels import StoredLabels
from ..kinds.argument import Argument
from ..kinds.describe import describe_argument
from ..libraries.sliced import is_frame
from ..metadata.conventions import joined_variables, library_of
from ..opening.disk_array import DiskArray
from ..parts.agreement import check_joined_variables
from .dimensions import is_generated
from .pairing import Axis, axes_of, check_labels
from .parameter_labels import Parameter, kept_axes, with_file_labels

_HEADS = re.compile(r"heads?", re.IGNORECASE)
_TOKENS = re.compile(r"(time|token|sample|point)s?|seq(uence)?", re.IGNORECASE)

# For each axis of an input, its partner: the axis whose order of labels it must have. A partner is written as the name
# of an input and the letter of an axis, so "kn" is the token axis of k.
_PARTNERS = {
    "q": {},
    "k": {"b": "qb", "h": "qh", "d": "qd"},
    "v": {"b": "kb", "h": "kh", "n": "kn"},
    **{name: {"b": "qb", "h": "qh", "n": "qn", "d": "kn"} for name in PAIR_INPUTS},
}
# The partners of all other inputs, which have the axes of the result.
_LIKE_RESULT = {"b": "qb", "h": "qh", "n": "qn", "d": "vd"}
# The partners whose names are matched without regard to case.
_COLUMNS = ("qd", "kd")
_TRANSPOSED_PARTNERS = {"qn": "kn", "kn": "qn"}
_REORDERING = Advice(
    "Give it the order of the input, with reindex() of pandas or xarray, or pass its .values to pair them by position.",
    "Save it in the order of the input, or as a .npy file to pair them by position.",
)


@dataclass(slots=True)
class _Axes:
    """The axes of one input in their stored order: letters as in a layout, and any names and labels."""

    letters: str = ""
    names: tuple[Any, ...] = ()
    labels: list[Any] = field(default_factory=list)
    # Returns the labels of an array in parts from its letters, which say along which axis the parts are joined.
    joined_labels: Callable[[str], list[Any]] | None = None

    @property
    def letter_by_name(self) -> dict[Any, str]:
        """The letter of each dimension whose name identifies it: the name is unique, and was not generated."""
        pairs = zip(self.names, self.letters, strict=False)
        return {name: axis for name, axis in pairs if self.names.count(name) == 1 and not is_generated(name)}

    def name_of(self, letter: str) -> Any:
        return next((name for name, axis in self.letter_by_name.items() if axis == letter), None)

    def labels_of(self, letter: str) -> Any:
        labels = self.labels if self.joined_labels is None else self.joined_labels(self.letters)
        return dict(zip(self.letters, labels, strict=False)).get(letter)

    def letters_for(self, letter_by_name: Mapping[Any, str]) -> str:
        """Return the letters that this input has if the names in ``letter_by_name`` get the letters given there.

        The other dimensions take the last of the remaining letters, in order. Without names, the letters do not change.
        """
        fixed = {name: letter_by_name[name] for name in self.letter_by_name if name in letter_by_name}
        free = [letter for letter in self.letters if letter not in fixed.values()]
        backwards = [fixed[name] if name in fixed else free.pop() for name in reversed(self.names)]
        return "".join(reversed(backwards)) or self.letters


def match_arrays(
    arrays: Mapping[str, Argument], layout: str | None, trusts_files: Callable[[], bool] = lambda: False
) -> dict[str, Argument]:
    """Return the open q, k, v, mask and bias by name; those with named dimensions or labels are ``matched``.

    Any further arrays have the axes of the result. Raises ArgumentError if the names do not determine the token axis,
    or if labels contradict each other. ``trusts_files`` is that of ``check_column_names``.
    """
    layouts = dict.fromkeys(arrays.keys() - PAIR_INPUTS, layout)
    axes = {name: _axes_of(array, layouts.get(name)) for name, array in arrays.items()}
    matched = dict(arrays)
    named = [name for name in axes if axes[name].letters]
    if named:
        if layout is None:
            _choose_query_axes(axes["q"], axes["k"])
        _match_names(axes)
    for name in named:
        positions = _match_labels(axes, name, trusts_files)
        matched[name] = arrays[name].matched(Layout(axes[name].letters), positions)
    if "k" in named and arrays["v"].given is not None:
        # If the heads or batch entries of k were reordered, those of v must have followed.
        reordered = set(matched["k"].positions or ()) & set("bh")
        if any(not are_equal(axes["v"].labels_of(letter), axes["k"].labels_of(letter)) for letter in reordered):
            found = "heads or batch entries without the labels of k, which are in another order than those of q"
            expected = "labels that say which order it has"
            sentence = (
                "k has its heads or batch entries in another order than q, and v lacks the labels that would show its"
                " own order"
            )
            raise ArgumentError("v", found, expected, "Give it the coordinates of k.", sentence=sentence)
    return matched


def match_rows(
    arrays: Mapping[str, Argument], layouts: Mapping[str, str | Layout | None], labelled: Mapping[str, str],
    features: Mapping[str, tuple[str, ...]],
) -> dict[str, Argument]:  # fmt: skip
    """Return those of the open ``arrays`` that have names or labels, ``matched``.

    ``labelled`` has, for each array, the letters of the axes that must match those of the first array. ``features``
    names what the last one or two axes of each array hold. If such an axis has the same labels as an earlier axis of
    the same feature, it is reordered to match that axis. Letters are those of layouts: "d" is the last axis of the
    features, and "n" the one before it.
    """
    axes_by_name = {name: _axes_of(array, layouts[name]) for name, array in arrays.items()}
    first_name, first_axes = next(iter(axes_by_name.items()))
    if layouts[first_name] is None:  # choose its axes by their names; there are no keys to compare with
        _choose_query_axes(first_axes, first_axes)
    matched = {}
    earlier_axes: dict[str, list[tuple[str, Any]]] = defaultdict(list)  # (array name, labels), by feature
    for name, axes in axes_by_name.items():
        letters = labelled.get(name, "")
        # A dimension that has the same name in the first array gets the same letter.
        shared = {dimension: letter for dimension, letter in first_axes.letter_by_name.items() if letter in letters}
        axes.letters = axes.letters_for(shared)
        # By letter: the indices that put an axis into the order of the first array, or None to leave it.
        orders = {
            letter: _reordering(axes.labels_of(letter), first_axes.labels_of(letter), name, first_name + letter)
            for letter in letters
        }
        for letter, feature in zip("dn", reversed(features[name]), strict=False):
            labels = axes.labels_of(letter)
            if labels is not None and orders.get(letter) is None:
                orders[letter] = _feature_order(labels, name, feature, earlier_axes[feature])
                earlier_axes[feature].append((name, labels))
        if axes.letters:  # an array without names or labels has none
            positions = {letter: order for letter, order in orders.items() if order is not None}
            matched[name] = arrays[name].matched(Layout(axes.letters), positions)
    return matched


def _feature_order(labels: Any, argument: str, feature: str, earlier: list[tuple[str, Any]]) -> np.ndarray | None:
    """Return the indices that give ``labels`` the order of the first ``earlier`` axis with the same labels.

    Returns None to pair them by position. Axes with other labels may hold other quantities, so they are an error only
    if a label is in two different places.
    """
    same_length = [(name, wanted) for name, wanted in earlier if len(wanted) == len(labels)]
    same_length.sort(key=lambda axis: isinstance(axis[1], StoredLabels))  # those of a file reorder nothing
    for name, wanted in same_length:
        with comparing(argument, name):
            if first_difference(labels, wanted) is None:
                return None
            if has_same_labels(labels, wanted):
                return _reordering(labels, wanted, argument, f"{name}d")
    for name, wanted in same_length:
        with comparing(argument, name):
            # The function of ``map_rows`` may subtract each of its "columns" from the next, whatever their names.
            check_positions(labels, wanted, argument, name, of_features=feature != "columns")
    return None


def match_parameters(
    mask_or_score: Any, inputs: Mapping[str, Argument], layout: str | None,
    trusts_files: Callable[[], bool] = lambda: False,
) -> Any:  # fmt: skip
    """Rebuild a mask or score with its labelled ids, lengths or bandwidths in the order of the open q, k and v.

    ``trusts_files`` is that of ``check_column_names``.
    """
    if recipe_of(mask_or_score) is None:
        return mask_or_score
    axes = _axes_of_inputs(inputs, layout)
    values = nested_operands([mask_or_score])
    # By the id of each value: whether it serves transposed, or not, or both.
    uses: dict[int, set[bool]] = defaultdict(set, {id(mask_or_score): {False}})
    for value in reversed(values):
        recipe = _recipe(value)
        for operand in filter(recipe_of, recipe.arguments.values()):
            uses[id(operand)] |= {is_transposed != _transposes(recipe) for is_transposed in uses[id(value)]}
    rebuilt: dict[tuple[int, bool], Any] = {}
    for value in values:
        for is_transposed in sorted(uses[id(value)]):
            rebuilt[id(value), is_transposed] = _rebuild(_recipe(value), rebuilt, axes, is_transposed=is_transposed)
        for argument, labels in _labels_of_columns(_recipe(value)):
            _check_names_of_columns(labels, argument, axes, trusts_files)
    return rebuilt[id(mask_or_score), False]


def _labels_of_columns(recipe: Recipe) -> Iterator[tuple[str, Any]]:
    """Yield the name and the labels of each parameter that has a number for each column, such as bandwidths."""
    if recipe.function is with_file_labels:
        for parameter in recipe.arguments["parameters"]:
            if parameter.partners[-1] in _COLUMNS:
                yield parameter.argument, parameter.axes[-1].labels
        return
    for name, partners in recipe.partners.items():
        array: Any = recipe.arguments.get(name)
        if partners[-1] in _COLUMNS and has_labels(array) and array.ndim:
            yield name, describe_argument(array, name).indexes[-1]


def _check_names_of_columns(
    labels: Any, argument: str, axes: Mapping[str, _Axes], trusts_files: Callable[[], bool]
) -> None:
    """Raise ArgumentError if these ``labels`` and the columns of q or of k have different text names."""
    for name in "qk":
        wanted = axes[name].labels_of("d")
        if labels is not None and wanted is not None and len(labels) == len(wanted):
            with comparing(argument, name):
                check_column_names(labels, wanted, argument, name, trusts_files)


def match_transposed_mask(array: Argument, inputs: Mapping[str, Argument], layout: str | None) -> Argument | None:
    """Return the array of a transposed mask with a row for each query, if its labels reorder it; otherwise None."""
    pairs = _axes_of(array, None)
    if not pairs.letters:
        return None
    pairs.letters = pairs.letters.translate(str.maketrans("nd", "dn"))
    positions = _match_labels(_axes_of_inputs(inputs, layout) | {"mask": pairs}, "mask")
    return array.matched(Layout(pairs.letters), positions) if positions else None


def compare_head_labels(array: Any, argument: str, inputs: Mapping[str, Argument], layout: str | None) -> None:
    """Raise ArgumentError if a vector with a value for each head has labels that contradict those of q and k."""
    compare_parameters([Parameter(argument, kept_axes(array, argument), ("qh",))], inputs, layout)


def compare_parameters(parameters: list[Parameter], inputs: Mapping[str, Argument], layout: str | None) -> None:
    """Raise ArgumentError if the labels of ``parameters`` contradict those of the inputs."""
    axes = _axes_of_inputs(inputs, layout)
    for parameter in parameters:
        _compare(parameter, axes)


def _axes_of_inputs(inputs: Mapping[str, Argument], layout: str | None) -> dict[str, _Axes]:
    """Return the axes of q, k and v by name, with the letters that a call gives them."""
    axes = {name: _axes_of(inputs[name], layout) for name in "qkv"}
    if layout is None:
        _choose_query_axes(axes["q"], axes["k"])
    axes["k"].letters = axes["k"].letters_for(axes["q"].letter_by_name)
    axes["v"].letters = axes["v"].letters_for(axes["k"].letter_by_name or axes["q"].letter_by_name)
    return axes


def _compare_with_values(labels: Any, argument: str, partner: str, axes: Mapping[str, _Axes]) -> None:
    """Raise ArgumentError if ``labels`` belong to keys that have none, and contradict those of the rows of v.

    They reorder nothing, because nothing says that k has the order of v rather than theirs.
    """
    if labels is None or partner != "kn" or argument == "v" or axes["k"].labels_of("n") is not None:
        return
    row_labels = axes["v"].labels_of("n")
    if row_labels is None:
        return
    if any(not isinstance(side, StoredLabels) and are_positions(side) for side in (labels, row_labels)):
        return
    check_labels(Axis(None, labels), Axis(None, row_labels), argument, "v", Phrase.of(_REORDERING))


def _recipe(value: Any) -> Recipe:
    recipe = recipe_of(value)
    assert recipe is not None
    return recipe


def _transposes(recipe: Recipe) -> bool:
    return recipe.function.__name__ == "transposed"


def _rebuild(
    recipe: Recipe, rebuilt: Mapping[tuple[int, bool], Any], axes: Mapping[str, _Axes], *, is_transposed: bool
) -> Any:
    """Rebuild a mask or score from aligned arguments, and from its ``rebuilt`` operands.

    The queries of a mask that ``is_transposed`` afterwards are the keys of the call, and the other way round.
    """
    if _transposes(recipe):  # each class has its own method, and another order of ids may give another class
        [operand] = recipe.arguments.values()
        return rebuilt[id(operand), not is_transposed].transposed()
    arguments = {name: rebuilt.get((id(given), is_transposed), given) for name, given in recipe.arguments.items()}
    if recipe.function is with_file_labels:
        for parameter in arguments["parameters"]:
            partners = _transposed(parameter.partners) if is_transposed else parameter.partners
            _compare(parameter._replace(partners=partners), axes)
        return arguments["operand"]
    if "key_ids" in recipe.partners and arguments.get("key_ids") is None:
        # The query ids also serve the keys, which may have another order. Pass them twice, to align each separately.
        ids = describe_argument(arguments["query_ids"])
        key_labels = axes["k"].labels_of("n")
        if any(permutation(labels, key_labels) is not None for labels in ids.indexes):
            arguments["key_ids"] = ids.given
        else:  # both sides follow the queries of the call
            is_transposed = False
            _compare_with_values(next(reversed(ids.indexes), None), "query_ids", "kn", axes)
    for name, partners in recipe.partners.items():
        array: Any = arguments.get(name)
        if not (has_labels(array) and array.ndim):
            continue
        partners = partners[-array.ndim :]
        if is_transposed:
            partners = _transposed(partners)
        match = _compared if recipe.by_position else _aligned
        arguments[name] = match(describe_argument(array, name), partners, axes)
    return recipe.function(**arguments)


def _transposed(partners: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(_TRANSPOSED_PARTNERS.get(partner, partner) for partner in partners)


def _compare(parameter: Parameter, axes: Mapping[str, _Axes]) -> None:
    """Raise ArgumentError if the names or labels of a ``parameter`` contradict those of its partners."""
    partners = parameter.partners[len(parameter.partners) - len(parameter.axes) :]
    for axis, partner in zip(parameter.axes, partners, strict=True):
        _compare_with_values(axis.labels, parameter.argument, partner, axes)
        letter = partner[1:]
        # q and k share all axes but the tokens, and some arguments have a value for each key head.
        for name in partner[0] if letter == "n" else "qk":
            input_axis = Axis(axes[name].name_of(letter), axes[name].labels_of(letter))
            if axis.is_comparable_with(input_axis):
                remedy = Phrase.of(_REORDERING)
                check_labels(axis, input_axis, parameter.argument, name, remedy, of_features=letter == "d")
                break


def _compared(array: Argument, partners: tuple[str, ...], axes: Mapping[str, _Axes]) -> np.ndarray:
    """Return the values of a small labelled array as they are. Raises ArgumentError if its labels contradict that."""
    _compare(Parameter(array.role, axes_of(array), partners), axes)
    return array.values()


def _aligned(array: Argument, partners: tuple[str, ...], axes: Mapping[str, _Axes]) -> np.ndarray:
    """Return the values of a small labelled array, with each axis in the order of its partner in ``partners``."""
    argument = array.role
    reversed_names = tuple(axes[partner[0]].name_of(partner[1]) for partner in reversed(partners))
    if array.dimensions == reversed_names:
        array = describe_argument(array.given.T, argument)
    values = array.values()
    for axis, (labels, partner) in enumerate(zip(array.indexes, partners, strict=True)):
        _compare_with_values(labels, argument, partner, axes)
        name = partner[0]
        letter = partner[1]
        if letter != "n" and _yields_to_keys(labels, partner, axes):
            name = "k"  # q and k share all axes but the tokens
        # If the partner is from xarray or a file, the default index of pandas gives positions, not labels.
        if is_frame(array.given) and axes[name].names and are_positions(labels):
            continue
        indices = _reordering(labels, axes[name].labels_of(letter), argument, name + letter)
        if indices is not None:
            values = values.take(indices, axis)
    return values


def _yields_to_keys(labels: Any, partner: str, axes: Mapping[str, _Axes]) -> bool:
    """Whether a parameter with these ``labels`` follows k, because only k has labels that can reorder it."""
    letter = partner[1]
    wanted = axes[partner[0]].labels_of(letter)
    if wanted is None:
        return True
    if _order_by_labels(labels, wanted, partner) is not None:
        return False
    return _order_by_labels(labels, axes["k"].labels_of(letter), partner) is not None


def _axes_of(described: Argument, layout: str | Layout | None) -> _Axes:
    """Return the axes of an open input; empty ones if it has no names or labels, or is matched already."""
    array, argument = described.given, described.role
    if described.is_matched:
        return _Axes()
    if described.stored is not None and described.stored.has_parts:
        return _axes_of_parts(array, argument, layout)
    if library_of(array) == "netCDF4" and len(joined_variables(array)) > 1:
        check_joined_variables(joined_variables(array), argument)
    names = described.dimensions or ()
    labels = described.indexes
    if not (names or labels):
        return _Axes()
    if described.has_indexes:  # only its rank decides its layout, so it need not be opened
        return _Axes(parse_layout(layout, array.ndim, argument).name, names, labels)
    with closing(described.tokens(layout)) as source:
        return _Axes(source.layout.name, names, labels or described.stored_labels)


def _axes_of_parts(array: DiskArray, argument: str, layout: str | Layout | None) -> _Axes:
    """Like ``_axes_of``. The parts can be joined only when the names have chosen the token axis."""
    first = array.first_part()
    names = first.stored.dimensions or ()
    if not (names or any(part.dimensions for part in array.stored.parts)):
        return _Axes()
    with closing(describe_argument(first.as_recorded(), argument).tokens(layout)) as source:
        letters = source.layout.name
    if array.stored.is_recorded:
        return _Axes(letters, names) if names else _Axes()

    def joined_labels(final_letters: str) -> list[Any]:
        joined = array.in_layout(Layout(final_letters))
        if argument not in PAIR_INPUTS or joined.ndim == 1:  # the others refuse patterns, with a better message
            joined.check_axes(argument)  # a part that is at odds with the others explains any further difference
        return joined.labels()

    return _Axes(letters, names, joined_labels=cache(joined_labels))


def _choose_query_axes(q: _Axes, k: _Axes) -> None:
    """Choose the letters of q in a call without a layout. Updates the letters of ``q`` and ``k``.

    A dimension named like "head" becomes the head axis. If q and k then disagree, the one whose token axis has a usual
    name, such as "time", is right. Raises ArgumentError if that holds for both or for neither.
    """
    agreed_before = _names_agree(q, k)
    for axes in (q, k):
        head = next((name for name in axes.letter_by_name if _HEADS.fullmatch(str(name))), None)
        if not head or "h" not in axes.letters:
            continue
        if axes.name_of("b") == head:  # no need to move it: batch entries and heads are computed alike
            continue
        if agreed_before and _has_usual_token_name(axes):  # a plausible order: "head" may mean the head dimension
            continue
        axes.letters = axes.letters_for({head: "h"})
    if _names_agree(q, k):
        return
    q_fits = _has_usual_token_name(q)
    k_fits = _has_usual_token_name(k)
    # If only q fits, it keeps its letters, and the caller matches k to them.
    if k_fits and not q_fits:
        q.letters = q.letters_for(k.letter_by_name)
    elif q_fits == k_fits:
        expected = f"the order of those of q, {q.names}"
        sentence = f"its dimensions {k.names} are in another order than those of q, {q.names}"
        raise ArgumentError("k", f"the dimensions {k.names}", expected, _order_remedy(q, k), sentence=sentence)


def _order_remedy(q: _Axes, k: _Axes) -> Phrase:
    """Return what to do if q and k have a dimension of the same name in different places."""
    if q.letters != "nd" or k.letters != "nd":
        return Phrase.of("Name the axes of q with ", Choice("layout"), ": the other arrays are matched to it.")
    # Two sets of points share the dimension of their coordinates. The ``stack`` of xarray leaves that one first.
    hints = [
        f"If the points of {name} are its columns, pass {name}.T."
        for name, axes, other in (("q", q, k), ("k", k, q))
        if axes.names[0] in other.names
    ]
    return Phrase.of(" ".join(hints), " For an array in a file, append .T to its name.")


def _names_agree(q: _Axes, k: _Axes) -> bool:
    """Whether each name that q and k share has the same letter in both. Batch and heads may be swapped."""
    pairs = ({letter, k.letter_by_name.get(name, letter)} for name, letter in q.letter_by_name.items())
    return all(len(letters) == 1 or letters == {"b", "h"} for letters in pairs)


def _has_usual_token_name(axes: _Axes) -> bool:
    return bool(_TOKENS.fullmatch(str(axes.name_of("n"))))


def _match_names(axes: Mapping[str, _Axes]) -> None:
    """Update the letters of all inputs, so that dimensions with equal names are the same axis as in q or k."""
    q, k, v = (axes[name] for name in "qkv")
    k.letters = k.letters_for(q.letter_by_name)
    v.letters = v.letters_for(k.letter_by_name or q.letter_by_name)
    for name in axes.keys() - _PARTNERS.keys():
        axes[name].letters = axes[name].letters_for(q.letter_by_name)
    # A mask or bias has its queries on the axis "n", and its keys on the axis "d".
    pair_letters = {q.name_of(letter): letter for letter in "bh"}
    queries = q.name_of("n")
    keys = k.name_of("n") or v.name_of("n")
    if queries != keys and None not in (queries, keys):  # else the name may stand for either
        pair_letters |= {queries: "n", keys: "d"}
    for name in PAIR_INPUTS:
        axes[name].letters = axes[name].letters_for(pair_letters)
        pairs = axes[name]
        if not pairs.names and _has_token_labels(pairs, k, q) and not _has_token_labels(pairs, q, k):
            pairs.letters = "dn"  # a DataFrame with a row for each key


def _has_token_labels(pairs: _Axes, rows: _Axes, columns: _Axes) -> bool:
    """Whether a bias or mask has the token labels of these two inputs, in any order."""
    sides = zip("nd", (rows, columns), strict=True)
    return all(permutation(pairs.labels_of(letter), side.labels_of("n")) is not None for letter, side in sides)


def _match_labels(
    axes: Mapping[str, _Axes], argument: str, trusts_files: Callable[[], bool] = lambda: False
) -> dict[str, np.ndarray]:
    """Return, by letter, the indices that give the axes of ``argument`` the order of their partners.

    Updates its labels to the new order, because later inputs are matched to them.
    """
    input_axes = axes[argument]
    positions = {}
    for letter, partner in _PARTNERS.get(argument, _LIKE_RESULT).items():
        labels = input_axes.labels_of(letter)
        _compare_with_values(labels, argument, partner, axes)
        wanted = axes[partner[0]].labels_of(partner[1])
        indices = _reordering(labels, wanted, argument, partner, trusts_files)
        if indices is not None:
            positions[letter] = indices
            input_axes.labels[input_axes.letters.index(letter)] = wanted
    return positions


def _reordering(
    labels: Any, wanted: Any, argument: str, partner: str, trusts_files: Callable[[], bool] = lambda: False
) -> np.ndarray | None:
    """Return the index of each ``wanted`` label in ``labels``; None to pair them by position."""
    if labels is None or wanted is None or len(labels) != len(wanted):
        return None
    with comparing(argument, partner[:-1]):
        check_levels(labels, wanted, argument, partner[:-1])
        if first_difference(labels, wanted) is None:
            return None
        indices = _order_by_labels(labels, wanted, partner)
        if indices is not None:
            return indices if is_reordering(indices) else None
        check_positions(labels, wanted, argument, partner[:-1], of_features=partner[-1] == "d")
        if partner in _COLUMNS:
            check_column_order(labels, wanted, argument, partner[:-1])
        if (argument, partner) == ("k", "qd"):
            check_column_names(labels, wanted, "k", "q", trusts_files)
    return None


def _order_by_labels(labels: Any, wanted: Any, partner: str) -> np.ndarray | None:
    """Return the ``permutation`` of two indexes, or else that of the names of columns without their case."""
    indices = permutation(labels, wanted)
    if indices is not None or partner not in _COLUMNS:
        return indices
    if labels is None or wanted is None or is_in_file(labels, wanted):
        return None
    return order_without_case(labels, wanted)
