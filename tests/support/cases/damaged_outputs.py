"""Outputs of every operation and format, damage to one of their arrays, and all ways of checking them."""

import numpy as np

import cqsa_arrays as cqsa
from cqsa_arrays.storage import dataset_in
from cqsa_arrays.verification.recomputation import compare_with_device
from support.command_line import run_without_trial

FORMATS = ("h5", "nc", "npy", "safetensors", "zarr")
Q, K, V, WEIGHT = "q.npy", "k.npy", "v.npy", "weight.npy"
# The arguments of each operation that writes files, and the names of its result arrays.
OPERATIONS = {
    "attention": ((Q, K, V), ("out", "lse")),
    "log_sum_exp": ((Q, K), ("lse",)),
    "attention_backward": ((Q, K, V, V), ("dq", "dk", "dv")),
    "column_sums": ((Q, K), ("sums",)),
    "top_k": ((Q, K, 3), ("scores", "indices")),
    "linear_attention": ((Q, K, V), ("out",)),
    "linear": ((Q, WEIGHT), ("out",)),
    "feed_forward": ((Q, WEIGHT, WEIGHT), ("out",)),
    "layer_norm": ((Q,), ("out",)),
    "rms_norm": ((Q,), ("out",)),
    "rotary": ((Q,), ("out",)),
    "map_rows": ((np.tanh, Q), ("out",)),
}
VERDICT_OF_CODE = {0: "passed", 1: "failed", 4: "undetermined"}


def write_inputs():
    arrays = np.random.default_rng(0).standard_normal((3, 2, 40, 4), "float32")
    for name, array in zip((Q, K, V, WEIGHT), (*arrays, arrays[0, 0, :4]), strict=True):
        np.save(name, array)


def edit_in_place(path, name, change):
    """Replace an array of an output by ``change(array)``."""
    if path.endswith(".zarr"):
        import zarr

        array = zarr.open_array(f"{path}/{name}", mode="r+")
        array[...] = change(array[...])
        return
    stored = dataset_in(path, f"/{name}").stored
    array = np.fromfile(path, stored.dtype, np.prod(stored.shape), offset=stored.offset).reshape(stored.shape)
    with open(path, "r+b") as file:
        file.seek(stored.offset)
        file.write(np.asarray(change(array), stored.dtype).tobytes())


def damage_one_row(array):
    array[1, 17] += 1
    return array


def verdict_of(report):
    assert bool(report) == report.passed == (report.verdict == "passed")
    return report.verdict


def verdicts_of_file(name, path, right, result, capsys):
    """Return the verdict of each function and command that checks the output ``path``."""
    reports = {"compare": cqsa.compare(path, right), "compare, exchanged": cqsa.compare(right, path)}
    commands = [f"compare {path} {right}"]
    if name != "map_rows":  # its file does not have the function
        reports["verify"] = cqsa.verify(path)
        reports["verify of the result"] = cqsa.verify(result)
        reports["against"] = compare_with_device(path, "cpu")
        commands += [f"verify {path} --quiet", f"compare {path} --against cpu"]
    verdicts = {way: verdict_of(report) for way, report in reports.items()}
    for line in commands:
        verdicts[line] = VERDICT_OF_CODE[run_without_trial(capsys, *line.split()).code]
    return verdicts


def verdicts_in_memory(name, path, returned, right_result):
    """Return the verdicts on the arrays of ``path`` that a call has ``returned``, after reading them."""
    arrays = tuple(np.array(dataset_in(path, f"/{output}")) for output in returned)
    result = arrays if len(arrays) > 1 else arrays[0]
    arguments, _ = OPERATIONS[name]
    return {
        "verify in memory": verdict_of(cqsa.verify(result, getattr(cqsa, name), *arguments, device="cpu")),
        "compare in memory": verdict_of(cqsa.compare(result, right_result)),
    }


def check_all_ways(name, extension, capsys):
    write_inputs()
    function = getattr(cqsa, name)
    arguments, outputs = OPERATIONS[name]
    right = f"right.{extension}"
    right_result = function(*arguments, out=right, device="cpu")
    for damaged in (None, *outputs):
        path = f"{damaged}.{extension}"
        result = function(*arguments, out=path, device="cpu")
        if damaged is not None:
            edit_in_place(path, damaged, damage_one_row)
        verdicts = verdicts_of_file(name, path, right, result, capsys)
        returned = outputs[: len(result)] if isinstance(result, tuple) else outputs[:1]
        if damaged in (None, *returned):
            verdicts |= verdicts_in_memory(name, path, returned, right_result)
        expected = "passed" if damaged is None else "failed"
        assert verdicts == dict.fromkeys(verdicts, expected), damaged
