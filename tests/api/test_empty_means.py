"""With a score of distances, a query without any weight gets NaN. Hidden queries and dot products keep their 0."""

import copy
import pickle
from contextlib import closing

import h5py
import numpy as np
import pytest
from support.cases.empty_row_cases import compact, drawn_case, series_with_gap
from support.command_line import run_command
from support.dask_cluster import local_client
from support.whole_calls import as_whole, by_executor

import cqsa_arrays as cqsa
from cqsa_arrays import distributed
from cqsa_arrays.calls.run import work_on
from cqsa_arrays.durable import Share
from cqsa_arrays.verification.partial import verify_partial

SEEDS = range(15)
X = np.arange(8.0)[:, None]
GAUSSIAN = cqsa.gaussian(1)


@pytest.fixture(autouse=True)
def _in_new_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def kinds(result):
    """Spell the rows of a result: "n" for NaN, "0", and "x" for a mean."""
    return "".join("n" if np.isnan(row).all() else "x" if row.all() else "0" for row in np.asarray(result))


def saved(arrays):
    for name, array in zip("qkv", arrays, strict=True):
        np.save(name, array)
    return "q.npy", "k.npy", "v.npy"


@pytest.mark.parametrize("seed", SEEDS)
def test_whole_calls_and_the_executor(seed, caplog):
    case = drawn_case(seed, dtype="f2" if seed % 4 == 3 else "f4")
    for _ in range(2):  # the second call may be cached
        case.check(cqsa.attention(*case.arrays, **case.keywords))
    with by_executor():
        case.check(cqsa.attention(*case.arrays, **case.keywords))
    for options in (cqsa.Options(chunks=3), cqsa.Options(chunks=7, lanes=3)):
        case.check(cqsa.attention(*case.arrays, **case.keywords, options=options))
    assert not caplog.text


@pytest.mark.parametrize("seed", [0, 3, 7])
def test_a_result_in_memory_is_verified(seed):
    case = drawn_case(seed)
    result = cqsa.attention(*case.arrays, **case.keywords)
    assert cqsa.verify(result, *case.arrays, **case.keywords).passed


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 2, 3, 9])
def test_the_numba_kernel(seed, caplog):
    case = drawn_case(seed)
    case.check(cqsa.attention(*case.arrays, **case.keywords, options=cqsa.Options(kernel="numba")))
    assert not caplog.text


@pytest.mark.parametrize(
    ("seed", "out", "options"),
    [
        (1, "out.h5", {}),
        (2, "out.zarr", {"chunks": 3}),
        (3, "out.nc", {"durable": True, "chunks": 3}),
        (7, "out.h5", {"durable": True, "chunks": 7, "lanes": 2}),
        (9, "out.npy", {"durable": True}),
        (11, "out.safetensors", {}),
    ],
)
def test_files(seed, out, options, caplog):
    case = drawn_case(seed)
    case.check(cqsa.attention(*case.arrays, **case.keywords, out=out, options=cqsa.Options(**options)))
    assert not caplog.text


@pytest.mark.parametrize("seed", [3, 7])
def test_a_dataset_as_out_and_tokens_before_heads(seed, caplog):
    case = drawn_case(seed)
    arrays = [array.swapaxes(1, 2) for array in case.arrays]
    with h5py.File("out.h5", "w") as file:
        out = file.create_dataset("out", case.expected.swapaxes(1, 2).shape, "f4")
        cqsa.attention(*arrays, **case.keywords, layout="bnhd", out=out, options=cqsa.Options(chunks=3))
        case.check(out[...].swapaxes(1, 2))
    assert not caplog.text


@pytest.mark.parametrize("seed", [1, 12])
def test_a_resumed_job_knows_its_padded_queries(seed):
    case = drawn_case(seed)
    options = cqsa.Options(durable=True, lanes=2, cover="rectangular")
    request = cqsa.attention.request(*saved(case.arrays), **case.keywords, out="out.h5", options=options)
    work_on(request, Share(most_lanes=1, finishes=False))
    assert verify_partial("out.h5").passed
    case.check(cqsa.resume("out.h5"))
    assert cqsa.verify("out.h5").passed


@pytest.mark.slow
def test_on_a_cluster(caplog):
    case = drawn_case(7)
    with local_client(processes=False) as client:
        case.check(
            distributed.attend(client, *saved(case.arrays), **case.keywords, out="o.h5", memory="64MiB", lanes=2)
        )
    assert "NaN" not in caplog.text


def test_the_command(capsys):
    np.save("x.npy", X + 1)
    np.save("inside.npy", X != 7)
    command = "attend --q x.npy --k x.npy --v x.npy -o out.h5 --gaussian 1 --offset -2 --mask inside.npy"
    assert run_command(capsys, *command.split()).code == 0
    with closing(h5py.File("out.h5")) as file:
        assert kinds(file["out"]) == "nnxxxxx0"
    assert run_command(capsys, "verify", "out.h5").code == 0


def test_keys_that_threads_share():
    keys = np.zeros((70_000, 1), "f4")
    with as_whole():
        result = cqsa.attention(np.float32([[0], [5]]), keys, keys + 1, score=compact, options=cqsa.Options(skip=False))
    assert kinds(result) == "xn"


def test_a_query_at_infinity():
    assert kinds(cqsa.attention(np.array([[1.0], [np.inf]]), X, X + 1, score=cqsa.laplacian(1))) == "xn"


LATE = cqsa.causal(-2)
COLUMN = X != 7


@pytest.mark.parametrize(
    ("mask", "expected"),
    [
        (LATE, "nnxxxxxx"),
        (cqsa.lengths(8, queries=6) & LATE & cqsa.lengths(8, queries=7), "nnxxxx00"),
        (cqsa.lengths(8, queries=1) & LATE | cqsa.lengths(8, queries=6) & LATE, "nnxxxx00"),
        (cqsa.lengths(8, queries=1) & LATE | LATE, "nnxxxxxx"),
        (cqsa.lengths(6).transposed() & LATE, "nnxxxx00"),
        (pickle.loads(pickle.dumps(cqsa.lengths(8, queries=7) & cqsa.segments([1] + [0] * 7, [0] * 8))), "nxxxxxx0"),
        (LATE & COLUMN, "nnxxxxx0"),
        (LATE & COLUMN | cqsa.window(0, 0, offset=-1) & COLUMN, "nxxxxxx0"),
        (LATE & COLUMN | cqsa.window(0, 0, offset=-1), "nxxxxxxx"),
        (LATE & (LATE & COLUMN.T).transposed() | LATE & COLUMN, "nnxxxxx0"),
        (COLUMN & np.ones(8, bool), "xxxxxxxn"),
    ],
)
def test_only_queries_that_are_hidden_as_queries_get_0(mask, expected):
    assert kinds(cqsa.attention(X, X, X + 1, score=GAUSSIAN, mask=mask)) == expected
    assert kinds(cqsa.attention(X, X, X + 1, mask=mask)) == expected.replace("n", "0")


def test_a_bias_and_a_single_query():
    assert kinds(cqsa.attention(X, X, X + 1, score=GAUSSIAN, bias=COLUMN[None])) == "xxxxxxx0"
    assert kinds(cqsa.attention(X, X, X + 1, score=GAUSSIAN, bias=np.full(8, -np.inf))) == "nnnnnnnn"
    assert kinds(cqsa.attention(X[:1], X, X + 1, score=GAUSSIAN, mask=np.zeros((1, 1), bool))) == "0"
    assert kinds(cqsa.attention(X[:1], X, X + 1, score=GAUSSIAN, mask=np.zeros(8, bool))) == "n"


def test_a_loop_of_calls_follows_its_masks():
    for count in (7, 6, 5):
        result = cqsa.attention(X, X, X + 1, score=GAUSSIAN, mask=cqsa.lengths(8, queries=count) & LATE)
        assert kinds(result) == "nn" + "x" * (count - 2) + "0" * (8 - count)


@pytest.mark.parametrize("out", [None, "out.h5"])
def test_a_scan_with_a_background_and_missing_cells(out, caplog):
    image = np.ones((12, 14), "f4")
    image[:5, :5] = np.nan
    is_key = np.ones(image.shape, bool)
    is_key[7:, 9:] = False
    inside = np.ones(image.shape, bool)
    inside[0] = False
    rows = cqsa.patches(image, 3, fill=0)
    mask = cqsa.grid_window(image.shape, 1) & inside.reshape(-1, 1) & is_key.ravel()
    result = cqsa.attention(rows, rows, cqsa.patches(image, 1), score=GAUSSIAN, mask=mask, out=out)
    expected = image * inside
    expected[8:, 10:] = np.nan
    np.testing.assert_allclose(result[...], expected, rtol=1e-6, equal_nan=True)
    assert not caplog.text


@pytest.mark.parametrize("out", [None, "out.h5"])
def test_empty_rows_are_no_missing_values_but_do_not_conceal_them(out, caplog):
    times, values, keywords = series_with_gap()
    keywords |= {"out": out, "options": cqsa.Options(overwrite=out is not None)}
    keywords["mask"] &= times < 55
    assert kinds(cqsa.attention(times, times, values, **keywords)[...]) == "x" * 22 + "n" * 11 + "x" * 22 + "0" * 5
    assert not caplog.text
    values[56] = np.ma.masked  # a single query sees it
    cqsa.attention(times, times, values, **keywords)
    assert "missing values were read as NaN" in caplog.text


@pytest.mark.parametrize(
    "keywords",
    [{}, {"options": cqsa.Options(chunks=3)}, {"out": "out.h5"}, {"mask": lambda query, key: (query * key) % 5 != 4}],
)
def test_empty_rows_do_not_conceal_an_infinite_score(keywords, caplog):
    def inverse(squared_distance):
        return np.where(squared_distance < 1, -np.log(squared_distance), -np.inf)

    assert kinds(cqsa.attention(np.array([[0.5], [50]]), X, X + 1, score=inverse, **keywords)[...]) == "xn"
    assert not caplog.text
    keywords = keywords | ({"out": "other.h5"} if "out" in keywords else {})
    assert kinds(cqsa.attention(np.array([[0.0], [50]]), X, X + 1, score=inverse, **keywords)[...]) == "nn"
    assert "the score is +inf or NaN" in caplog.text


def test_other_operations_keep_their_values():
    keywords = {"score": GAUSSIAN, "mask": LATE}
    assert kinds(cqsa.statistics(X, X, X + 1, **keywords).acc) == "00xxxxxx"
    assert np.isneginf(cqsa.log_sum_exp(X, X, **keywords)[:2]).all()
    assert np.isfinite(cqsa.column_sums(X, X, **keywords)).all()
    assert kinds(cqsa.kernel_matrix(X * 3, X, score=compact) @ (X + 1)) == "xxx00000"


@pytest.mark.parametrize("seed", SEEDS)
def test_statistics_give_the_mean_of_attention(seed):
    case = drawn_case(seed)
    for _ in range(3):  # the later calls may be cached
        statistics = cqsa.statistics(*case.arrays, **case.keywords)
        case.check(statistics.output())
    with by_executor():
        case.check(cqsa.statistics(*saved(case.arrays), **case.keywords).output())
    assert not statistics.acc[statistics.saw_no_key].any()
    nothing = cqsa.BlockStatistics.empty(statistics.m.shape, statistics.acc.shape[-1], "f8")
    twice = cqsa.merge(statistics, statistics)
    for other in (twice, nothing.merge(statistics), copy.copy(statistics), pickle.loads(pickle.dumps(twice))):
        case.check(other.output())
    assert cqsa.verify(statistics, cqsa.statistics, *case.arrays, **case.keywords).passed


def test_statistics_know_the_padding_of_several_batch_axes():
    x = np.broadcast_to(X, (2, 2, 3, 8, 1)).copy()
    column = np.random.default_rng(0).random((2, 2, 1, 8, 1)) < 0.6
    for mask in (LATE & cqsa.lengths(8, queries=[8, 5, 1, 7]), LATE & column):
        expected = cqsa.attention(x, x, x + 1, score=GAUSSIAN, mask=mask)
        np.testing.assert_allclose(cqsa.statistics(x, x, x + 1, score=GAUSSIAN, mask=mask).output(), expected)


def test_a_query_is_padding_only_if_it_is_so_for_all_pieces_of_its_keys():
    first = cqsa.statistics(X, X, X + 1, score=GAUSSIAN, mask=cqsa.causal(-7) & cqsa.lengths(8, queries=2))
    second = cqsa.statistics(X, X, X + 1, score=GAUSSIAN, mask=cqsa.causal(-3) & cqsa.lengths(8, queries=5))
    assert kinds(first.merge(second).output()) == kinds(second.merge(first).output()) == "nnnxx000"
    assert kinds(cqsa.statistics(X, X, X + 1, mask=LATE).output()) == "00xxxxxx"


def test_statistics_that_earlier_releases_have_pickled_give_0():
    statistics = cqsa.BlockStatistics.__new__(cqsa.BlockStatistics)
    statistics.__setstate__([np.array([[np.nan], [2.0]]), np.array([-np.inf, 0.0]), np.ones(2)])
    assert kinds(statistics.output()) == kinds(copy.deepcopy(statistics).output()) == "0x"


def test_stored_empty_rows_merge_as_if_they_were_absent():
    def shard(keys, mask):
        cqsa.attention(X, X[keys], X[keys] + 1, score=GAUSSIAN, mask=mask, out=f"{keys.start}.h5")
        with h5py.File(f"{keys.start}.h5") as file:
            return cqsa.BlockStatistics(file["out"][...], file["lse"][...], np.ones(8))

    first, second = shard(slice(0, 3), LATE), shard(slice(3, 8), cqsa.causal(-5))
    expected = cqsa.statistics(X, X, X + 1, score=GAUSSIAN, mask=LATE).output()
    for merged in (cqsa.merge(first, second), cqsa.merge(second, first)):
        assert np.isfinite(merged.acc).all()
        np.testing.assert_allclose(merged.output(), expected, equal_nan=True)
        assert kinds(merged.output()) == "nnxxxxxx"


@pytest.mark.parametrize("durable", [False, True])
def test_a_forward_pass_with_empty_rows_gives_the_same_gradients(durable, caplog):
    names = saved((X, X, X**2))
    keywords = {"score": GAUSSIAN, "mask": LATE & cqsa.lengths(8, queries=7)}
    cqsa.attention(*names, **keywords, out="forward.h5")
    with h5py.File("forward.h5") as file:
        in_memory = cqsa.BlockStatistics(file["out"][...], file["lse"][...], np.ones(8))
    np.save("grad.npy", X + 1)
    expected = cqsa.attention_backward(*names, X + 1, **keywords)
    options = cqsa.Options(durable=durable)
    from_file = cqsa.attention_backward(
        *names, "grad.npy", **keywords, forward="forward.h5", out="g.h5", options=options
    )
    for gradients in (from_file, cqsa.attention_backward(*names, X + 1, **keywords, forward=in_memory)):
        for gradient, exact in zip(gradients, expected, strict=True):
            np.testing.assert_allclose(gradient[...], exact, atol=1e-12, equal_nan=False)
    assert not caplog.text
    assert cqsa.verify("g.h5").passed
