"""Records are encoded to the same text as their plain values, whatever their length."""

import json

import numpy as np
import pytest

from cqsa_arrays.system.json_text import Encoded, Packed, Repeats, compact, json_parts, json_text, plain, record_hash


def draw(rng, depth=0):
    """Return a record, and the plain values that it stands for."""
    length = int(rng.choice([0, 1, 3, 64, 65, 200] if depth < 2 else [0, 2]))
    match rng.integers(6 if depth < 3 else 2):
        case 0:
            value = [None, True, -3, 0.1, float("inf"), 'a "text", ü', [1.5] * length][rng.integers(7)]
            return value, value
        case 1:
            array = rng.integers(-(2**62), 2**62, [(length,), (5, length), (length, 2)][rng.integers(3)])
            return array, array.tolist()
        case 2:
            _, value = draw(rng, depth + 1)
            return Encoded(json.dumps(value)), value
        case 3:
            items = [draw(rng, depth + 1) for _ in range(3)]
            firsts = rng.integers(0, 3, length)
            return Repeats(lambda first: items[first][0], firsts), [items[first][1] for first in firsts]
        case 4:
            record, value = draw(rng, depth + 2)
            return [{"item": record}] * length, [{"item": value}] * length
    members = {str(name): draw(rng, depth + 1) for name in rng.permutation(list('bé"a'))[:length]}
    return tuple({name: pair[side] for name, pair in members.items()} for side in (0, 1))


@pytest.mark.parametrize("seed", range(4))
def test_random_records(seed):
    rng = np.random.default_rng(seed)
    for _ in range(50):
        record, value = draw(rng)
        assert plain(record) == value
        assert json_text(record) == json.dumps(value)
        assert "".join(json_parts(record, sort_keys=True)) == json.dumps(value, sort_keys=True)


def test_a_hash_depends_on_every_number_and_not_on_the_order_in_memory():
    table = np.arange(50_000).reshape(5, -1)
    assert record_hash({"a": table, "b": 1}) == record_hash({"b": 1, "a": np.asfortranarray(table)})
    records = [table, table.reshape(10, -1), table.view("f8"), table[:0], table + (table == 49_999)]
    for firsts in ([0, 0, 2], [0, 1, 1]):
        records += [Repeats(make, np.array(firsts)) for make in (table.__getitem__, (-table).__getitem__)]
    assert len({record_hash([record]) for record in records}) == len(records)


def test_a_long_table_comes_in_short_parts():
    lengths = list(map(len, json_parts({"layers": [{"table": np.arange(500_000).reshape(5, -1)}]})))
    assert max(lengths) < sum(lengths) / 100


@pytest.mark.parametrize("seed", range(4))
def test_a_packed_matrix_is_one_string_that_holds_any_integers(seed):
    rng = np.random.default_rng(seed)
    matrix = rng.integers(-(2**63), 2**63, (rng.integers(1, 200), rng.integers(1, 6))).T
    record = {"layers": [{"table": Packed(matrix)}] * [1, 100][seed % 2]}
    assert plain(record)["layers"][-1]["table"] == matrix.tolist()
    assert json_text(record) == json.dumps(compact(record))
    text = json.loads(json_text(record))["layers"][-1]["table"]
    np.testing.assert_array_equal(Packed.from_stored(text, len(matrix)).matrix, matrix)


def test_the_hash_of_a_packed_matrix_needs_no_text():
    table = np.arange(50_000).reshape(5, -1)
    packed = Packed(table)
    assert record_hash([packed]) == record_hash([Packed(table.copy())])
    assert record_hash([packed]) != record_hash([Packed(table + (table == 25_000))])
    assert "stored" not in vars(packed)
