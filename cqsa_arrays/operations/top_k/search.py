"""Compiled code for a work item. Vectors compare each score with the floor of its row, which few keys pass."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np
from llvmlite import ir

from ...kernels.cpu.codegen.emitter import Emitter
from ...kernels.cpu.codegen.folding import place_of, row_of
from ...kernels.cpu.codegen.panels import PanelGroup, groups, scored_blocks
from ...kernels.cpu.codegen.records import CacheBlock, Item, Keys, Panel, item_of
from ...kernels.cpu.codegen.visible import parts
from ...kernels.cpu.codegen.work_queue import Work, update_atomic, wait_while
from ...kernels.cpu.tiles import BLOCK_KEYS, PART_KEYS
from ...scoring.masking.base import FAR
from ...system.ir_builder import I1, I32, I64, Value, Variable, subroutine
from . import screen
from .candidates import PanelRows, SearchCall, decode, encode, merge_into, partial_sort, state_entry
from .hidden_window import drop_hidden_keys, hide_scores
from .pairs import pair_score
from .sizes import ROW_BYTES

# The final distances are computed for one window of keys at a time, which stays in the third-level cache.
WINDOW_BYTES = 4 << 20
# Each window costs a pass over all candidates, so there is at most one more window for this many bytes of a key.
BYTES_PER_WINDOW = 256
# If sorted keys of a part pass for more rows than this, they may be ties.
CROWDED_ROWS = 4


def search(e: Emitter, call: SearchCall, work: Work, bits: int, distance: str) -> None:
    """Compute one work item. Candidates are entries of ``bits`` bits.

    ``distance`` is "gaussian" or "laplacian" if the call's scores are the products of ``screen``, and otherwise "".
    Candidates then hold only upper bounds, until ``_score`` replaces them at the end.
    """
    item = item_of(e, call, work.item)
    item.workspace = work.workspace
    # The scratch holds a block of scores, the panels, the candidates of each row, and the centre of the screen.
    panel_bytes = (call.head_dim * e.itemsize + ROW_BYTES) * e.tile.rows
    panels = e.at(work.scratch, BLOCK_KEYS)
    first_turn = item.segment * call.item_segments  # so far, ``item.segment`` numbers the item's share
    lists = panels + call.max_panels * panel_bytes
    centre = lists + call.item_rows * (call.capacity + 1) * (bits // 8)
    key_terms = e.stack(e.scalar, BLOCK_KEYS)
    terms_start = e.variable(-1)  # the first key of the block whose ``key_terms`` are set

    @contextmanager
    def each_row(group: PanelGroup) -> Iterator[tuple[Panel, PanelRows, Value]]:
        with e.loop(group.size) as index, e.loop((panel := group.panels[index]).rows) as row:
            yield panel, PanelRows(e, call, item, panel, lists, bits), row

    with groups(e, call, item, work.workspace, panels, panel_bytes) as group:
        # Each row begins without candidates. Its floor is the worst entry of its state.
        with _locked(e, call), each_row(group) as (panel, rows, row):
            rows.set_floor(row, state_entry(e, *_state_row(e, call, item, panel, row), call.count - 1, bits))
            (rows.sizes + row * 8).store(e.value(0))
        if distance:
            screen.choose_centre(e, call, item, centre)
            with e.loop(group.size) as index:
                panel = group.panels[index]
                screen.pack_queries(e, call, item, panel, centre, PanelRows(e, call, item, panel, lists, bits))
        # Collect candidates. The segments of the keys come in scattered order, so that sorted keys do not all pass.
        with e.loop(call.item_segments) as turn:
            item.segment = (first_turn + turn) * call.segment_step % call.segments
            with scored_blocks(e, call, item, group, work.scratch) as (panel, block):
                if distance:
                    with e.when(terms_start.value != block.start):
                        screen.set_key_terms(e, call, block, centre, key_terms)
                        terms_start.value = block.start
                _add_block(e, call, item, panel, block, lists, key_terms, bits=bits, distance=distance)
        if distance:  # drop what the bounds rule out, and compute the distances of the rest
            with each_row(group) as (panel, _, row):
                _prune(e, call, item, panel, lists, row, bits=bits, distance=distance)
            last_block = Keys(call.key_blocks)[call.key_block_count - 1]
            key_bytes = call.head_dim * e.itemsize
            first = Keys(call.key_blocks).start
            stop = last_block.start + last_block.tokens
            windows = 1 + e.minimum((stop - first) * key_bytes // WINDOW_BYTES, key_bytes // BYTES_PER_WINDOW)
            window_tokens = (stop - first) // windows + 1
            with e.loop(windows) as window, each_row(group) as (panel, _, row):
                start = first + window * window_tokens
                _score(e, call, item, panel, lists, row, start, start + window_tokens, bits=bits, distance=distance)
        with each_row(group) as (panel, _, row):
            _flush(e, call, item, panel, lists, row, bits=bits, distance=distance)


def _state_row(e: Emitter, call: SearchCall, item: Item, panel: Panel, row: Value) -> tuple[Value, Value]:
    """Return the addresses of a row's scores and indices in the state."""
    index = item.batch, *place_of(e, call, item, panel.first_row + row)
    return call.scores.row(*index), call.indices.row(*index)


def _given_index(e: Emitter, call: SearchCall, item: Item, token: Value) -> Value:
    """Return the caller's index of a key, which differs from its token if the keys are sorted."""
    index = e.variable(token)
    with e.when(call.key_indices.data.is_set):
        index.value = call.key_indices.row(item.batch, item.head // call.heads_per_key, token).load(I32).astype(I64)
    return index.value


def _lowest_index(e: Emitter, call: SearchCall, item: Item, start: Value, count: Value) -> Value:
    """Return the lowest of the caller's indices of ``count`` keys. It keeps repeated points from passing as ties."""
    lowest = e.variable(start)
    with e.when(call.key_indices.data.is_set):
        indices = call.key_indices.row(item.batch, item.head // call.heads_per_key, start)
        in_vectors = count & -e.lanes
        lanes = e.variable(indices.load(I32), e.words)
        with e.range(0, in_vectors, e.lanes) as key:
            lanes.value = e.minimum(lanes.value, (indices + key * 4).load(e.words))
        smallest = e.variable(e.reduce("smin", lanes.value))
        with e.range(in_vectors, count) as key:
            smallest.value = e.minimum(smallest.value, (indices + key * 4).load(I32))
        lowest.value = smallest.value.astype(I64)
    return lowest.value


def _key(e: Emitter, call: SearchCall, item: Item, token: Value) -> Value:
    """Return the address of a key's vector."""
    blocks = Keys(call.key_blocks)
    number = e.variable(0)
    with e.repeat(lambda: blocks[number.value].start + blocks[number.value].tokens <= token):
        number.value += 1
    block = blocks[number.value]
    return block.keys.row(item.batch, item.head // call.heads_per_key, token - block.start)


@subroutine
def _prune(
    e: Emitter, call: SearchCall, item: Item, panel: Panel, lists: Value, row: Value, *, bits: int, distance: str
) -> None:
    """Raise the floor of a row to what ``count`` of its candidates reach, and drop those that cannot beat it."""
    rows = PanelRows(e, call, item, panel, lists, bits)
    entries = rows.candidates(row)
    size = rows.size(row)
    kept = e.variable(call.count)
    with e.when(size <= call.count):  # there is nothing to drop
        e.leave()
    # Move the best ``count`` to the front, with the worst of them last.
    partial_sort(e, entries.pointer, 0, size, call.count - 1, call.count, bits=bits)
    floor = entries[call.count - 1]
    if distance:
        # Entries are only upper bounds here, so keep all that exceed the lower bound of the ``count``-th best.
        upper = decode(e, floor).score
        bound = screen.lower_bound(e, call, upper, (rows.errors + row * e.itemsize).load(e.scalar))
        with e.range(call.count, size) as i:
            entry = entries[i]
            entries[kept.value] = entry
            kept.value += (decode(e, entry).score > bound).astype(I64)
        if distance == "laplacian":  # the floor is a score, but the bound is minus a squared distance
            bound = -e.intrinsic("sqrt", -bound)
        floor = encode(e, bound, e.value(0), bits)  # with index 0, it wins all ties
    rows.set_floor(row, e.maximum(floor, entries[-1]))  # ``entries[-1]`` is the floor so far
    (rows.sizes + row * 8).store(kept.value)


@subroutine
def _score(
    e: Emitter, call: SearchCall, item: Item, panel: Panel, lists: Value, row: Value, start: Value, stop: Value,
    *, bits: int, distance: str,
) -> None:  # fmt: skip
    """Replace the bounds of a row's candidates from token ``start`` to ``stop`` by their scores."""
    rows = PanelRows(e, call, item, panel, lists, bits)
    query = row_of(e, call, item, call.queries, panel.first_row + row)
    entries = rows.candidates(row)
    size = rows.size(row)
    # Each candidate is ``pending`` until the next one is found, whose key is then prefetched. An extra turn of the
    # loop scores the last one.
    pending = e.variable(-1)
    with e.loop(size + 1) as i:
        # The extra turn reads nothing beyond the list, and takes ``start``, which passes the test below.
        token = e.where(i < size, decode(e, entries[i - (i == size).astype(I64)]).token, start)
        with e.when((token >= start) & (token < stop)):
            with e.when(pending.value >= 0):
                pending_token = decode(e, entries[pending.value]).token
                next_token = e.where(i < size, token, pending_token)
                key = _key(e, call, item, pending_token)
                next_key = _key(e, call, item, next_token)
                score = pair_score(e, call, query, key, next_key, distance)
                entries[pending.value] = encode(e, score, pending_token, bits)
            pending.value = i


@subroutine
def _flush(
    e: Emitter, call: SearchCall, item: Item, panel: Panel, lists: Value, row: Value, *, bits: int, distance: str
) -> None:
    """Move the candidates of a row to its state. With a ``distance``, ``_score`` must have scored them."""
    rows = PanelRows(e, call, item, panel, lists, bits)
    state = _state_row(e, call, item, panel, row)
    entries = rows.candidates(row)
    size = rows.size(row)
    if distance:  # replace tokens by the caller's indices, and keep only what beats the floor, ``entries[-1]``
        kept = e.variable(0)
        with e.range(0, size) as i:
            score, token = decode(e, entries[i])
            entry = encode(e, score, _given_index(e, call, item, token), bits)
            entries[kept.value] = entry
            kept.value += (entry > entries[-1]).astype(I64)
        size = kept.value
    partial_sort(e, entries.pointer, 0, size, 0, call.count, bits=bits)
    with _locked(e, call):
        merge_into(e, *state, call.count, entries, e.minimum(size, call.count))
        rows.set_floor(row, e.maximum(state_entry(e, *state, call.count - 1, bits), entries[-1]))
    (rows.sizes + row * 8).store(e.value(0))


@contextmanager
def _locked(e: Emitter, call: SearchCall) -> Iterator[None]:
    """Hold the mutex of the state, if the call has one."""
    with e.when(call.mutex.is_set), e.when(update_atomic("xchg", call.mutex, 1) != 0):
        wait_while(e, lambda: update_atomic("xchg", call.mutex, 1) != 0)
    yield
    with e.when(call.mutex.is_set):
        update_atomic("xchg", call.mutex, 0)


@contextmanager
def _set_bits(e: Emitter, word: Value) -> Iterator[Value]:
    """Loop over the numbers of the bits that are set."""
    left = e.variable(word)
    with e.repeat(lambda: left.value != 0):
        yield e.intrinsic("cttz", left.value, e.value(1, I1)).astype(I64)
        left.value &= left.value - 1


def _limit(e: Emitter, rows: PanelRows, v: Value, first_key: Value, distance: str) -> Value:
    """Return, for a vector of rows, a score up to which no key from index ``first_key`` on can beat the floor."""
    floor = e.load(rows.floor_scores, 0, v)
    wins_ties = (rows.floor_indices + v * e.lanes * 8).load(ir.VectorType(I64, e.lanes)) > first_key
    if distance:  # the error bound lets ties pass, but no key is nearer than a duplicate
        limit = e.load(rows.terms, 0, v) + (-(floor * floor) if distance == "laplacian" else floor)
        return e.where(wins_ties | (floor < 0) | (limit != limit), limit, np.inf)
    return e.where(wins_ties, _just_below(e, floor), e.minimum(floor, np.inf))


def _just_below(e: Emitter, score: Value) -> Value:
    info = np.finfo(e.tile.dtype)
    score = e.minimum(score, float(info.max))
    return score - e.fma(e.intrinsic("fabs", score), float(info.eps), float(info.tiny))


def _first_limit(
    e: Emitter, call: SearchCall, rows: PanelRows, v: Value, block: CacheBlock, key_terms: Value | None
) -> Value:
    """Return a limit for rows without a floor, which at least ``count`` keys of the block exceed.

    It divides the keys into ``count`` groups, and lies below the best score of each group.
    """
    lowest = e.variable(np.inf, e.vector)
    size = block.count // call.count
    term_factor = 1 + 3 * screen.relative_error(e, call)  # turns the upper bounds of ``screen`` into lower bounds
    with e.loop(call.count) as group:
        best = e.variable(-np.inf, e.vector)
        with e.loop((group + 1) * size, start=group * size) as key:
            score = e.load(block.scores, key, v)
            if key_terms is not None:
                score -= (key_terms + (block.offset + key) * e.itemsize).load(e.scalar) * term_factor
            best.value = e.maximum(score, best.value)
        lowest.value = e.minimum(best.value, lowest.value)
    return _just_below(e, lowest.value) if key_terms is None else lowest.value - 5 * e.load(rows.errors, 0, v)


@subroutine
def _add_block(
    e: Emitter, call: SearchCall, item: Item, panel: Panel, block: CacheBlock, lists: Value, key_terms: Value,
    *, bits: int, distance: str,
) -> None:  # fmt: skip
    """Add the keys of a block that beat the floor of a row to its candidates.

    It takes ``PART_KEYS`` keys at a time, here called a part, so that one word has a bit for each. With a ``distance``,
    the block holds the products of ``screen``. Subtracting the terms of the key and the row gives upper bounds.
    """
    rows = PanelRows(e, call, item, panel, lists, bits)
    offset = block.offset  # the position of the first scored key within the cache block
    scores = block.scores
    start = block.start + offset
    passing_keys = e.stack(e.words, e.tile.vectors)  # for each row, a word with a bit for each key of a part
    zero = e.splat(0).view(e.integer)
    vectors = range(e.tile.vectors)
    limits = _block_limits(e, call, item, panel, block, rows, start, key_terms, distance)

    def key_term(key_in_block: Value) -> Value:
        return (key_terms + key_in_block * e.itemsize).load(e.scalar)

    def compare(first: Value, keys: Value) -> Value:
        """Fill ``passing_keys`` for a part of the block. Return a word with a bit for each row that any key passes."""
        words = [e.variable(zero) for _ in vectors]
        with e.loop(keys) as i:
            key = first + keys - 1 - i  # backwards, so that the first key ends up in the lowest bit
            for v, word in enumerate(words):
                score = e.load(scores, key, v)
                if distance:
                    score -= key_term(offset + key)
                # Shift the word left by doubling it, and set its lowest bit by subtracting -1. NaN passes.
                word.value += word.value - e.where(~(score <= limits[v]), -1, zero)
        passing_rows = e.value(0)
        for v in vectors:
            passed = words[v].value.astype(I32)
            if distance:  # a term of NaN would reveal hidden keys
                visible = e.load(block.bits, (offset + first) // PART_KEYS, v, e.words)
                passed &= e.where(block.is_masked != 0, visible >> ((offset + first) % PART_KEYS).astype(I32), -1)
            e.store(passed, passing_keys, 0, v)
            passing_rows |= _lane_bits(e, passed != 0) << (v * e.lanes)
        return passing_rows

    def drop_lost_ties(first: Value, keys: Value) -> Value:
        """Clear the bits of keys just below their floor, or that lose a tie. Return a word of the rows with others."""
        indices = call.key_indices.row(item.batch, item.head // call.heads_per_key, start + first)
        passing_rows = e.value(0)
        for v in vectors:
            floor = e.load(rows.floor_scores, 0, v)
            floor_index = (rows.floor_indices + v * e.lanes * 8).load(ir.VectorType(I64, e.lanes)).astype(e.integer)
            lost = e.variable(zero)
            with e.loop(keys) as i:
                key = keys - 1 - i
                index = (indices + key * 4).load(I32).astype(e.integer)
                score = e.load(scores, first + key, v)
                loses = (score < floor) | ((score == floor) & (floor_index < index))
                lost.value += lost.value - e.where(loses, -1, zero)
            passed = e.load(passing_keys, 0, v, e.words) & ~lost.value.astype(I32)
            e.store(passed, passing_keys, 0, v)
            passing_rows |= _lane_bits(e, passed != 0) << (v * e.lanes)
        return passing_rows

    def append(row: Value, first: Value) -> tuple[Variable, Variable]:
        """Append the passing keys of a row to its candidates. Return their new number, and 1 if a bound is NaN."""
        entries = rows.candidates(row)
        size = e.variable(rows.size(row))
        lacks_bound = e.variable(0)
        with _set_bits(e, (passing_keys + row * 4).load(I32)) as bit:
            score = (e.at(scores, first + bit) + row * e.itemsize).load(e.scalar)
            token = start + first + bit
            if distance:
                score -= key_term(offset + first + bit)
                score -= (rows.terms + row * e.itemsize).load(e.scalar)
                entries[size.value] = encode(e, score, token, bits)
                new_size = size.value + 1
                has_nan = lacks_bound.value | (score != score).astype(I64)
                size.value = new_size
                lacks_bound.value = has_nan
            else:
                entry = encode(e, score, _given_index(e, call, item, token), bits)
                entries[size.value] = entry
                size.value += (entry > entries[-1]).astype(I64)  # keeps it only if it beats the floor
        (rows.sizes + row * 8).store(size.value)
        return size, lacks_bound

    with parts(e, offset, block.count) as (first, keys):
        passing_rows = e.variable(compare(first, keys) & ((1 << panel.rows) - 1))  # only rows that exist
        if not distance:  # among sorted keys, many blocks have a low index, which lets all their ties pass
            with e.when(call.key_indices.data.is_set & (e.intrinsic("ctpop", passing_rows.value) > CROWDED_ROWS)):
                passing_rows.value &= drop_lost_ties(first, keys)
        with e.when(call.hidden_windows.data.is_set & (passing_rows.value != 0)):
            drop_hidden_keys(e, call, item, panel, passing_keys, start + first, keys)
        with _set_bits(e, passing_rows.value) as row:
            size, lacks_bound = append(row, first)
            # Make room if the next part might not fit.
            with e.when((size.value >= call.capacity - PART_KEYS) | (lacks_bound.value != 0)):
                with e.when(lacks_bound.value == 0):
                    _prune(e, call, item, panel, lists, row, bits=bits, distance=distance)
                if distance:
                    # Bounds cannot tell near ties apart, and a NaN bound says nothing. So compute the distances now if
                    # pruning has freed no more than half of the room beyond ``count``, or if a bound is NaN.
                    is_crowded = 2 * rows.size(row) >= call.capacity - PART_KEYS + call.count
                    with e.when(is_crowded | (lacks_bound.value != 0)):
                        _score(e, call, item, panel, lists, row, 0, FAR, bits=bits, distance=distance)
                        _flush(e, call, item, panel, lists, row, bits=bits, distance=distance)


def _block_limits(
    e: Emitter, call: SearchCall, item: Item, panel: Panel, block: CacheBlock, rows: PanelRows, start: Value,
    key_terms: Value, distance: str,
) -> list[Value]:  # fmt: skip
    """Return, for each vector of rows, the score that a key of the block must exceed. ``start`` is its first token."""
    limits = e.stack(e.vector, e.tile.vectors)
    lowest_index = _lowest_index(e, call, item, start, block.count)
    with e.loop(e.tile.vectors) as v:
        limit = _limit(e, rows, v, lowest_index, distance)
        e.store(limit, limits, 0, v)
        has_no_floor = e.reduce("or", (limit == -np.inf) & e.below(panel.rows - v * e.lanes))
        with e.when(has_no_floor & (call.count < block.count)):
            with e.when(call.hidden_windows.data.is_set):
                hide_scores(e, call, item, panel, block, start, v)
            first_limit = _first_limit(e, call, rows, v, block, key_terms if distance else None)
            e.store(e.maximum(first_limit, limit), limits, 0, v)
    return [e.load(limits, 0, v) for v in range(e.tile.vectors)]


def _lane_bits(e: Emitter, flags: Value) -> Value:
    """Return an integer with one bit for each lane of a vector of booleans."""
    return Value(e, e.build.zext(e.build.bitcast(flags, ir.IntType(e.lanes)), I64))
