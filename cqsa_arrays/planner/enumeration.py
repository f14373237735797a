"""Enumerates the candidate plans of a problem that fit a budget."""

from __future__ import annotations

import sys
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import islice, product
from math import gcd

from ..cover import perfect_sizes, set_size
from ..scoring.masking.condition import is_computed
from .candidates import Candidate, cqs_candidate, cqs_residency, rectangular_candidate, rectangular_residency
from .lanes import group_count
from .machine import Machine
from .memory_table import needed_bytes
from .problem import Problem
from .protocols import Blocked, Reshaping
from .sizes import DISK, HOST, MEMORY
from .streaming import has_few_keys, short_tiles

# More chunks than this never pay on one machine, and larger difference sets take longer to find than to use.
MAX_CHUNKS = 1 << 20
# Number of fitting block sizes that are compared if smaller blocks can be faster: a GPU waits for its first ones, and
# several lanes need as many tasks.
CHOICES = 6
# Tasks of several lanes have at least so many tiles of tokens: smaller ones compute more slowly.
TASK_TILES, DEVICE_TASK_TILES = 2, 8
# Longest key block of the rectangular cover.
KEY_BLOCK_TOKENS = 1 << 20
# On a CPU it is twice as long if all rows take fewer operations for a key: a step would last only milliseconds.
LIGHT_KEY_FLOPS = 2048
# Most key blocks of which all are resident on a GPU.
MAX_RESIDENT_BLOCKS = 64
# Tiles of a streamed chunk on a GPU, each for a thread block: enough to fill it, and few enough to overlap the copies.
DEVICE_CHUNK_TILES = 256
# With fewer tiles, lanes that get one more would take much longer than the others.
MIN_SHORT_TILES_PER_LANE = 16


def head_groups(problem: Problem, *, gpu: bool = False) -> list[tuple[int, int]]:
    """Return the possible sizes of a group of heads, (batches, query heads), largest first.

    The heads of a group share their mask unless a GPU can launch different ones together. Query heads that use the
    same key head stay together if the mask allows it.
    """
    mask = problem.attention.mask
    shapes = [array.shape for array in problem.masks if is_computed(mask)]
    mixes_masks = gpu and mask.shares_launches
    by_batch = mask.by_batch or any(shape[0] > 1 for shape in shapes)
    by_head = mask.by_head or any(shape[1] > 1 for shape in shapes)
    if by_head and not mixes_masks:
        return [(1, 1)]
    groups = _whole_key_heads(problem, 1 if by_batch and not mixes_masks else problem.batch)
    return list(dict.fromkeys([*groups, (1, 1)])) if by_head else groups


def _whole_key_heads(problem: Problem, batches: int) -> list[tuple[int, int]]:
    """Return the sizes of groups that have all query heads of their key heads, and at most so many ``batches``."""
    heads = min(problem.query_heads, problem.key_heads)
    groups = [(batches, heads)]
    while batches > 1:
        batches = -(-batches // 2)
        groups.append((batches, heads))
    while heads > 1 and not (problem.token_major or Reshaping.of(problem.reduction).mixed_heads):
        heads = -(-heads // 2)
        groups.append((1, heads))
    return [(batches, key_heads * problem.heads_per_key) for batches, key_heads in groups]


def allows_step(problem: Problem, keys: int) -> bool:
    """Whether a step may have so many keys."""
    return problem.max_step_keys is None or min(keys, problem.key_tokens) <= problem.max_step_keys


def chunk_counts(problem: Problem, machine: Machine) -> list[int]:
    """Return the numbers of chunks that have a perfect difference set, up to the number of tiles.

    For a GPU also 2: it can start with half of the data that a single chunk needs, at hardly more launches.
    """
    tiles = max(1, min(machine.tiles(problem.query_tokens), machine.tiles(problem.key_tokens)))
    perfect = perfect_sizes(min(tiles, MAX_CHUNKS))
    return sorted({*perfect, 2}) if machine.gpu and tiles >= 2 else perfect


def cqs_candidates(
    problem: Problem, machine: Machine, budget_bytes: int, chunks: int | None, lanes: int = 1
) -> Iterator[Candidate]:
    """Yield for each group size and place of states the fewest chunks that fit, which move the fewest bytes.

    For a GPU and for several ``lanes`` more numbers of chunks are tried. The states of a GPU wait elsewhere only if
    they do not fit on it.
    """
    counts = chunk_counts(problem, machine) if chunks is None else [chunks]

    def fits(group: tuple[int, int], states: str, count: int) -> bool:
        residency = cqs_residency(problem, machine, group, states, count)
        if chunks is None and not allows_step(problem, residency.key_chunk * set_size(count)):
            return False
        return needed_bytes(problem, residency, gpu=machine.gpu) <= budget_bytes

    def fitting(*places: str) -> Iterator[Candidate]:
        for group, states in product(head_groups(problem, gpu=machine.gpu), places):
            # No bisection: if chunks are only a few tiles long, more of them can need more memory.
            most, fit = CHOICES if machine.gpu and states == MEMORY else 1, partial(fits, group, states)
            chosen = set(islice(filter(fit, counts), most))
            if lanes > 1:
                suitable = _chunks_of_lanes(problem, machine, group, counts, lanes, min(chosen, default=1))
                chosen |= set(islice(filter(fit, suitable), CHOICES))
            yield from (cqs_candidate(problem, machine, group, states, count) for count in sorted(chosen))

    yield from (list(fitting(MEMORY)) or fitting(HOST, DISK)) if machine.gpu else fitting(MEMORY, DISK)


def _parts_of_lanes(problem: Problem, machine: Machine, group: tuple[int, int], lanes: int, least: int) -> list[int]:
    """Return the numbers of parts of each group that give all lanes about as much work, from ``least`` on.

    Parts are not so small that computing them would take much longer. Then there are fewer lanes.
    """
    if lanes == 1:
        return []
    groups = group_count(problem, *group)
    most = max(1, machine.tiles(problem.query_tokens) // (DEVICE_TASK_TILES if machine.gpu else TASK_TILES))
    turns = max(1, -(-least * groups // lanes))  # tasks of each lane
    exact = [-(-lanes * turns // groups), lanes * turns // groups, lanes * (turns + 1) // groups]
    # As many tasks for each lane; and as many early as late tiles, which differ under a causal mask.
    exact += [-(-least // unit) * unit for unit in (lanes // gcd(lanes, groups), 2 * lanes)]
    return sorted({min(most, count) for count in exact if min(most, count) >= least})


def _chunks_of_lanes(
    problem: Problem, machine: Machine, group: tuple[int, int], counts: Sequence[int], lanes: int, least: int
) -> list[int]:
    """Return the numbers of chunks that suit ``lanes``: as many tasks for each, and some larger perfect numbers."""
    exact = _parts_of_lanes(problem, machine, group, lanes, least) if len(counts) > 1 else []
    enough, most = -(-lanes // group_count(problem, *group)), max(exact, default=0)
    # Under a causal mask, half of an even number of tasks are larger. With four for each lane, each gets two of these.
    exact += _parts_of_lanes(problem, machine, group, lanes, max(least, 4 * lanes))[:1] if exact else []
    return sorted({*exact, *(count for count in counts if enough <= count <= 2 * most)})


def rectangular_candidates(
    problem: Problem, machine: Machine, budget_bytes: int, lanes: int = 1
) -> Iterator[Candidate]:
    """Yield for each group size the largest query tile that fits beside the longest possible key block.

    For several ``lanes`` also smaller tiles, of which each lane has some. For a GPU also a tile as long as the key
    block, which arrives sooner, and such tiles with all key blocks resident.
    """
    groups, query_tiles = head_groups(problem, gpu=machine.gpu), machine.tiles(problem.query_tokens)

    def fits(group: tuple[int, int], key_block: int, count: int, keys_stay: bool = False) -> bool:
        residency = rectangular_residency(problem, machine, group, key_block, count, keys_stay=keys_stay)
        return needed_bytes(problem, residency, gpu=machine.gpu) <= budget_bytes

    for group in groups:
        if streamed := _streamed(problem, machine, budget_bytes, group, lanes):
            yield streamed
            continue
        passing, staying = [], []  # each has the tokens of a key block and the number of query tiles
        for tiles in _key_blocks(problem, machine, budget_bytes):
            fit = partial(fits, group, block := tiles * machine.tile_tokens)
            fewest = _first_fitting(range(min_parts(problem, machine, group), query_tiles + 1), fit)
            square = -(-query_tiles // tiles)
            if fewest is not None:
                of_lanes = filter(fit, _parts_of_lanes(problem, machine, group, lanes, fewest))
                passing += [(block, count) for count in dict.fromkeys((fewest, *of_lanes))]
                if not machine.gpu:
                    break
                passing += [(block, square)] if square > fewest else []
            key_parts = -(-problem.key_tokens // block)
            # Resident keys only for the smallest group: with more heads at once they take 5 to 10 % longer, measured.
            # And only if streamed blocks fit too, because the smallest possible budget is computed for those.
            may_stay = machine.gpu and group == groups[-1] and allows_step(problem, problem.key_tokens)
            if may_stay and 1 < key_parts <= MAX_RESIDENT_BLOCKS and fit(square):
                counts = sorted({square, *_parts_of_lanes(problem, machine, group, lanes, square)})
                staying += [(block, count) for count in counts if fit(count, keys_stay=True)]
        yield from (rectangular_candidate(problem, machine, group, *sizes) for sizes in passing[: 2 * CHOICES])
        yield from (rectangular_candidate(problem, machine, group, *sizes, keys_stay=True) for sizes in staying)


def min_parts(problem: Problem, machine: Machine, group: tuple[int, int]) -> int:
    """Return the fewest query tiles to try. Without columns short ones are faster, because they stay in the cache."""
    if (block_rows := Blocked.of(problem.reduction).block_rows(problem, gpu=machine.gpu)) is None:
        return 1
    blocks = _chunk_blocks(problem, machine)
    tiles = max(1, blocks * (block_rows // (group[0] * group[1])) // machine.tile_tokens)
    if Blocked.of(problem.reduction).tile_rows:  # a block is a tile of one key head
        tiles = -(-blocks * problem.heads_per_key // (group[0] * group[1]))
    return -(-machine.tiles(problem.query_tokens) // tiles)


def _chunk_blocks(problem: Problem, machine: Machine) -> int:
    """Return the most blocks of a chunk. A GPU launches all its tiles at once, and is limited only by copies."""
    blocked = Blocked.of(problem.reduction)
    if machine.gpu and blocked.tile_rows:
        return sys.maxsize if problem.result.on_device and not problem.file_bytes else DEVICE_CHUNK_TILES
    return max(blocked.chunk_blocks, 1 if machine.gpu else machine.threads)


def _streamed(
    problem: Problem, machine: Machine, budget_bytes: int, group: tuple[int, int], lanes: int
) -> Candidate | None:
    """Return short query tiles and as many key blocks, if the mask is narrow, they fit and each lane gets some."""
    if Blocked.of(problem.reduction).tile_rows and not problem.keys_in_place and lanes == 1:
        return _equal_blocks(problem, machine, budget_bytes, group)
    parts = short_tiles(problem, machine, group[0] * group[1])
    if parts is None or (lanes > 1 and parts < MIN_SHORT_TILES_PER_LANE * lanes):
        return None
    key_block = -(-problem.key_tokens // (1 if problem.keys_in_place or has_few_keys(problem, parts) else parts))
    candidate = rectangular_candidate(problem, machine, group, key_block, parts)
    return candidate if candidate.memory_bytes <= budget_bytes else None


def _equal_blocks(problem: Problem, machine: Machine, budget_bytes: int, group: tuple[int, int]) -> Candidate | None:
    """Return query tiles and key blocks of one length. Unequal ones meet in steps that leave threads idle."""
    tiles = machine.tiles(problem.query_tokens)
    longest = -(-tiles // min_parts(problem, machine, group))
    for length in (longest >> shift for shift in range(longest.bit_length())):
        candidate = rectangular_candidate(problem, machine, group, length * machine.tile_tokens, -(-tiles // length))
        if candidate.memory_bytes <= budget_bytes:
            return candidate
    return None


def _key_blocks(problem: Problem, machine: Machine, budget_bytes: int) -> list[int]:
    """Return the lengths of key blocks to try, in tiles, longest first: from an eighth of the budget down to one tile.

    Each block rounds the states once, so blocks should be long: with 2^20 tokens the error stays flat up to 2^30.
    """
    tiles = machine.tiles(problem.key_tokens)
    max_tiles = tiles if problem.max_step_keys is None else max(1, problem.max_step_keys // machine.tile_tokens)
    if problem.keys_in_place:
        return [min(tiles, max_tiles)]
    itemsize = problem.rows.itemsize if machine.gpu else problem.compute_itemsize
    tile_bytes = machine.tile_tokens * problem.column_dim * itemsize
    tile_bytes += 0 if problem.columns_in_result else machine.tile_tokens * problem.column_state.row_bytes
    is_light = not machine.gpu and problem.query_tokens * problem.flops_per_pair < LIGHT_KEY_FLOPS
    longest = min(tiles, (KEY_BLOCK_TOKENS << is_light) // machine.tile_tokens, max(1, budget_bytes // 8 // tile_bytes))
    longest = min(longest, max_tiles)
    if Blocked.of(problem.reduction).block_rows(problem, gpu=machine.gpu):
        longest = min(longest, _chunk_blocks(problem, machine))
    lengths = [max(1, longest >> shift) for shift in (0, 1, 2, 3, 4, 6, 8, 16)]
    # With one or two key blocks a GPU needs fewer slots, and with one perhaps no states: for few keys that takes the
    # least memory.
    few = [tiles, -(-tiles // 2)] if machine.gpu and tiles * machine.tile_tokens <= KEY_BLOCK_TOKENS else []
    return [length for length in dict.fromkeys(few + lengths) if length <= max_tiles]


def _first_fitting(parts: Sequence[int], fits: Callable[[int], bool]) -> int | None:
    """Return the first number of parts that fits, or None. More parts must not need more memory."""
    if fits(parts[0]):
        return parts[0]
    if not fits(parts[-1]):
        return None
    return parts[bisect_left(parts, True, hi=len(parts) - 1, key=fits)]
