"""The foundations: byte units, token ranges and cuts, and masks as key intervals, each against counting by hand."""

import json

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.cases.random_attention import pairs_of
from support.python_calls import python_calls

import cqsa_arrays as cqsa
from cqsa_arrays.scoring.masking.base import IntervalMask, Mask, joined
from cqsa_arrays.scoring.masking.intervals import MAX_REACH, Causal, Full, Pieces, Window, piecewise
from cqsa_arrays.scoring.masking.tables import END, simplified
from cqsa_arrays.scoring.ranges import Cut, Range
from cqsa_arrays.system.errors import ArgumentError, CqsaError
from cqsa_arrays.system.units import format_bytes, format_seconds, parse_bytes

RANGES = st.tuples(st.integers(0, 25), st.integers(0, 12)).map(lambda pair: Range(pair[0], pair[0] + pair[1]))
LINES = st.tuples(st.integers(-30, 40), st.integers(0, 1))


@st.composite
def pieces(draw):
    starts = [-END, *sorted(draw(st.sets(st.integers(1, 30), max_size=4)))]
    return piecewise(simplified(np.array([(start, *draw(LINES), *draw(LINES)) for start in starts]).T))


SIDES = st.none() | st.integers(0, 30)
WINDOWS = st.builds(Window, SIDES, SIDES, st.integers(-30, 30))
MASKS = st.just(Full()) | st.integers(-40, 40).map(Causal) | WINDOWS | pieces()


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (1, 1),
        (4096, 4096),
        ("17", 17),
        ("1B", 1),
        ("1KiB", 1024),
        ("1kib", 1024),
        ("1KB", 1000),
        ("512MiB", 512 << 20),
        ("512 MB", 512 * 10**6),
        (" 1.5 GiB ", 3 << 29),
        ("2GB", 2 * 10**9),
        (".5TiB", 1 << 39),
        ("2.TB", 2 * 10**12),
        ("1.9", 1),
        (1.9, 1),
        (1e9, 10**9),
        (np.float32(2**30), 2**30),
    ],
)
def test_bytes_are_parsed(value, expected):
    parsed = parse_bytes(value, "memory")
    assert parsed == expected
    assert type(parsed) is int


NOT_BYTES = "12 bananas|-1GiB|+1GiB|| |GiB|nan|inf|1e3|1,000|1 000|1.2.3|0x10|0|0.5|0GiB|1GiB 1|1 G iB|1EiB|٣|."
NOT_BYTE_COUNTS = True, False, 0, -5, 0.5, -1e9, np.inf, np.nan, None, b"1GiB", (1,)


@pytest.mark.parametrize("value", [*NOT_BYTES.split("|"), *NOT_BYTE_COUNTS], ids=repr)
def test_parse_bytes_names_the_argument_of_an_invalid_size(value):
    with pytest.raises(ArgumentError) as caught:
        parse_bytes(value, "host_memory")
    assert caught.value.argument == "host_memory"
    assert repr(value) in str(caught.value)
    assert isinstance(caught.value, ValueError)
    assert isinstance(caught.value, CqsaError)


@pytest.mark.parametrize(
    ("size_bytes", "text"),
    [
        (0, "0 B"),
        (1, "1 B"),
        (1023, "1023 B"),
        (1024, "1 KiB"),
        (1536, "1.5 KiB"),
        (1 << 20, "1 MiB"),
        (5 << 29, "2.5 GiB"),
        (1 << 40, "1 TiB"),
        (3000 << 40, "3000 TiB"),
        (-2048, "-2 KiB"),
    ],
)
def test_bytes_are_written_for_people(size_bytes, text):
    assert format_bytes(size_bytes) == text


@given(st.integers(1, 1 << 52))
def test_written_bytes_are_read_back_to_four_digits(size_bytes):
    read = parse_bytes(format_bytes(size_bytes), "memory")  # which rounds down to whole bytes
    assert abs(read - size_bytes) <= 5.01e-4 * size_bytes + 1


@given(
    st.integers(1, 9999),
    st.sampled_from([(1, "B"), (1 << 10, "KiB"), (1 << 20, "MiB"), (1 << 30, "GiB"), (1 << 40, "TiB")]),
)
def test_whole_multiples_are_read_exactly(number, unit):
    assert parse_bytes(f"{number} {unit[1]}", "memory") == number * unit[0]


@pytest.mark.parametrize(
    ("elapsed_s", "text"),
    [
        (0, "0 s"),
        (0.01234, "0.0123 s"),
        (59, "59 s"),
        (60, "1 min 0 s"),
        (3599, "59 min 59 s"),
        (3600, "1 h 0 min"),
        (3725, "1 h 2 min"),
        (47 * 3600, "47 h 0 min"),
        (60 * 3600, "2.5 days"),
    ],
)
def test_seconds_are_written_for_people(elapsed_s, text):
    assert format_seconds(elapsed_s) == text


def tokens_of(token_range):
    return set(range(token_range.start, token_range.stop))


@given(RANGES, RANGES)
def test_common_tokens(a, b):
    assert tokens_of(a & b) == tokens_of(a) & tokens_of(b)
    assert len(a & b) == len(tokens_of(a) & tokens_of(b))
    assert list(range(50))[a.slice] == sorted(tokens_of(a))


@given(RANGES, st.integers(1, 30))
def test_split_pieces_are_consecutive_and_full_but_the_last(whole, size):
    pieces = whole.split(size)
    assert [t for piece in pieces for t in range(piece.start, piece.stop)] == sorted(tokens_of(whole))
    assert all(len(piece) == size for piece in pieces[:-1])
    assert all(0 < len(piece) <= size for piece in pieces)


@given(tokens=st.integers(0, 300), parts=st.integers(1, 40), tile=st.integers(1, 20))
def test_a_cut_is_a_partition_into_whole_tiles_as_even_as_tiles_allow(tokens, parts, tile):
    cut = Cut(tokens, parts, tile)
    chunks = [cut[i] for i in range(len(cut))]
    assert len(chunks) == parts
    assert [t for chunk in chunks for t in range(chunk.start, chunk.stop)] == list(range(tokens))
    assert all(chunk.stop % tile == 0 or chunk.stop == tokens for chunk in chunks)
    tiles = [-(-len(chunk) // tile) for chunk in chunks]
    assert max(tiles) - min(tiles) <= 1


@given(tokens=st.integers(0, 300), parts=st.integers(1, 40), tile=st.integers(1, 20))
def test_the_longest_chunk_is_bounded_and_the_bound_is_reached_to_less_than_a_tile(tokens, parts, tile):
    cut = Cut(tokens, parts, tile)
    longest = max(len(cut[i]) for i in range(parts))
    assert longest <= cut.longest
    assert cut.longest - longest < tile
    if tokens % tile == 0:
        assert longest == cut.longest


def test_cuts_of_very_long_sequences_are_computed_from_the_index():
    cut = Cut(tokens=1 << 45, parts=1 << 20, tile=128)
    assert len(cut[(1 << 20) - 1]) == 1 << 25
    assert cut[(1 << 20) - 1].stop == 1 << 45


@pytest.mark.parametrize("index", [-1, 3, 100])
def test_chunks_outside_the_cut_are_refused(index):
    with pytest.raises(IndexError):
        Cut(10, 3, 2)[index]


def sees(mask, row, key):
    """By the definition of the mask."""
    if isinstance(mask, Pieces):
        _, low, low_slope, high, high_slope = [piece for piece in mask.table.T.tolist() if piece[0] <= row][-1]
        return low + low_slope * row <= key < high + high_slope * row
    if isinstance(mask, Window):
        left, right = (10**6 if side is None else side for side in (mask.left, mask.right))
        return row + mask.offset - left <= key <= row + mask.offset + right
    return isinstance(mask, Full) or key <= row + mask.offset


def visible_pairs(mask, queries, keys):
    """Pairs counted one by one."""
    return sum(sees(mask, i, j) for i in range(queries.start, queries.stop) for j in range(keys.start, keys.stop))


@given(MASKS, RANGES, RANGES)
def test_pairs_and_live_count_what_the_mask_shows(mask, queries, keys):
    assert mask.pairs(queries, keys) == visible_pairs(mask, queries, keys)
    assert IntervalMask.pairs(mask, queries, keys) == visible_pairs(mask, queries, keys)  # by the bounds of each row
    if visible_pairs(mask, queries, keys):
        assert mask.live(queries, keys)
    elif not isinstance(mask, Pieces):  # rows of several pieces may see keys on both sides
        assert not mask.live(queries, keys)


@given(MASKS, st.lists(RANGES, max_size=5))
def test_runs_of_many_ranges_are_those_of_each(mask, ranges):
    borders = np.array([(rows.start, rows.stop) for rows in ranges], np.int64).reshape(-1, 2).T
    together = mask.runs_of_each(borders)
    for number, rows in enumerate(ranges):
        expected = mask.runs(rows) if len(rows) else ()
        assert joined(Range(*run) for run in together[:, :, number].tolist()) == expected


@given(MASKS, MASKS, st.integers(0, 20))
def test_two_masks_together_and_masks_of_later_rows(one, other, first):
    both, later = one & other, one.shifted(first)
    for row in range(45):
        for key in range(0, 45, 2):
            assert sees(both, row, key) == (sees(one, row, key) and sees(other, row, key))
            assert sees(later, row, key) == sees(one, row + first, key)


def test_masks_that_hide_nothing_more_leave_the_other_as_it_is():
    assert Full() & Causal(3) == Causal(3) & Full() == Causal(3)
    assert Window(9, 0) & Causal(0) == Window(9, 0)
    assert Window(9, 0) & Causal(-4) == Window(5, 0, -4)
    assert Window(9, None, 3) & Window(None, 5, -20) == Full() & Window(9, None, 3) & Window(None, 5, -20)


@given(MASKS)
def test_transposed_masks(mask):
    turned = pairs_of(mask.transposed(), 45, 45)
    for row in range(45):
        for key in range(45):
            assert turned[key, row] == sees(mask, row, key)


@pytest.mark.parametrize("side", [-1, MAX_REACH + 1, True, "3", 1.5])
def test_records_of_windows_are_checked(side):
    for changed in ("left", "right", "offset"):
        stored = {**Window(1, 2).to_dict(), changed: side}
        if (changed, side) != ("offset", -1):
            with pytest.raises(ValueError, match="not a mask"):
                Mask.from_dict(stored)
    with pytest.raises(ValueError, match="not a mask"):
        Mask.from_dict({**Window(1, 2).to_dict(), "offset": None})


@given(MASKS)
def test_masks_survive_json(mask):
    assert Mask.from_dict(json.loads(json.dumps(mask.to_dict()))) == mask


@given(st.integers(1, 200), st.integers(1, 30), st.integers(1, 9), st.lists(RANGES, max_size=4))
def test_chunks_that_overlap_ranges(tokens, parts, tile, ranges):
    cut, wanted = Cut(tokens, parts, tile), joined(ranges)
    chunks = [cut[index] for index in range(parts) if len(cut[index])]
    expected = [chunk for chunk in chunks if any(len(chunk & one) for one in wanted)]
    assert list(cut.overlapping(wanted)) == expected


@given(MASKS, st.integers(0, 40), st.integers(0, 40))
def test_keys_of_a_row_are_those_that_the_mask_shows(mask, row, key_tokens):
    keys = mask.keys_of(row, key_tokens)
    assert len(keys) < 2
    shown = {j for j in range(key_tokens) if visible_pairs(mask, Range(row, row + 1), Range(j, j + 1))}
    assert set().union(*map(tokens_of, keys)) == shown


def test_counts_pass_64_bits():
    everything = Range(0, 1 << 40)
    assert Causal().pairs(everything, everything) == (1 << 39) * ((1 << 40) + 1)
    assert Full().pairs(everything, everything) == 1 << 80


@pytest.mark.parametrize(
    ("field", "piece", "number"),
    [(1, 1, 1.0), (1, 1, True), (3, 0, "2"), (3, 2, None), (1, 2, 1 << 63), (3, 1, -(1 << 62) - 1), (2, 1, 2),
     (0, 0, 0), (0, 2, 2), (0, 2, 1)],
)  # fmt: skip
def test_a_damaged_table_is_refused(field, piece, number):
    stored = cqsa.segments([0, 0, 1, 2]).to_dict()
    assert Mask.from_dict(stored).table.shape == (5, 3)
    stored["table"][field][piece] = number
    with pytest.raises(ValueError, match="not a mask"):
        Mask.from_dict(stored)


def test_the_check_of_a_table_runs_no_python_for_each_piece():
    def calls_for(pieces):
        stored = cqsa.segments(np.arange(pieces)).to_dict()
        return python_calls(lambda: Mask.from_dict(stored))

    assert calls_for(2000) - calls_for(10) < 20
