"""The stages of ``gpu_all.py``, the least certain first. In a command, {out} is the folder of the run."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Step:
    """A command of Python, perhaps under another ``tool``.

    A ``trial`` adds these arguments; None leaves the step out of a trial. After ``limit_s`` the step has failed, so
    that one that hangs cannot block the others. Steps with ``one_core`` run side by side, each on a core of its own.
    """

    name: str
    command: str
    trial: str | None = ""
    limit_s: float | None = None
    one_core: bool = False
    tool: str = ""
    all_gpus: bool = False  # else it sees only the first


def pytest_step(name: str, arguments: str, trial: str, *, journal: str | None = None) -> Step:
    """Return a step that skips the tests which have passed in its ``journal``.

    Give it at least one worker: after a crash or a hang, only a worker is replaced, and the later tests still run.
    """
    # A signal cannot end a test that waits for a hanging kernel.
    robust = "--timeout=150 --timeout-method=thread --max-worker-restart=50 --dist worksteal"
    command = f"-m pytest -q --tb=short -p no:cacheprovider {robust} --journal={{out}}/{journal or name}.jsonl"
    return Step(name, f"{command} {arguments}", trial, all_gpus=True)


def gpu_files(names: str) -> str:
    return " ".join(f"tests/gpu/test_gpu_{name}.py" for name in names.split())


def sanitizer_steps(tool: str) -> list[Step]:
    """Return a step for each family of kernels: workers of pytest would each instrument all of them."""
    tests = (
        "(test_dimensions or test_short_spans or test_any_interval or test_any_strides or end_of_an_allocation"
        " or test_attention_passes_nonfinite)"
    )
    families = {
        "hopper-float16": "hopper and not bfloat16",
        "hopper-bfloat16": "hopper and bfloat16",
        "half-float16": "half and not bfloat16",
        "half-bfloat16": "half and bfloat16",
        "few": "few and not float",
        "few-float32": "few and float32",
        "few-float64": "few and float64",
        "split": "split",
        "double": "double",
        "forward-float32": "forward and float32",
        "forward-float16": "forward and float16 and not bfloat16",
    }
    selections = {name: ("kernels special_values", f"{tests} and {family}") for name, family in families.items()}
    for operation in ("backward", "sums", "top"):
        selections[operation] = "tiled", f"(test_dimensions or test_masks_and_scores and hooks) and {operation}"
    selections |= {
        "screen": ("top_k", "test_the_screen and f4-32 or test_parts_span"),
        "layers": ("layers", "test_activations or test_norms_of_any or test_types_and and (turned or partial)"),
        "linear-attention": ("linear_attention", "test_types_and or test_masks_and and (segments or decay)"),
        "masks": ("mask_tiles", "test_hidden_nan or test_each_pair"),
        "window": ("window_kernel", "test_long_rows or test_every_score or test_hidden_nan"),
        "wide-scores": ("wide", "share_their_scores"),
        # Every kernel with a score; rows.cu has no other use. And merge.cu.
        "scores": ("variants few_rows", "test_scores or test_parts_of_the_keys_are_merged and random-37"),
    }
    # Under racecheck, the tests of long vectors together would exceed the limit of a step.
    for dtype in ("f2", "f4"):
        selections[f"wide-gradients-{dtype}"] = "wide", f"share_their_weights and {dtype} and not waves"
        selections[f"wide-gradients-{dtype}-waves"] = "wide", f"share_their_weights and {dtype} and waves"
    sanitizer = (
        f"compute-sanitizer --tool {tool} --error-exitcode 3 --kernel-name kns=attend --report-api-errors no"
        " --print-limit 3"
    )
    if tool == "racecheck":  # it is slow, and a race lies within one thread block
        sanitizer = f"env FEW_THREAD_BLOCKS=1 {sanitizer}"
    return [
        Step(
            f"{tool}-{name}", f"-m pytest -n 0 -m '' -q -x -p no:cacheprovider {gpu_files(files)} -k '{cases}'",
            trial="--collect-only" if tool == "memcheck" else None, limit_s=300, one_core=True, tool=sanitizer,
        )
        for name, (files, cases) in selections.items()
    ]  # fmt: skip


def layer_race_steps() -> list[Step]:
    """Return the runs that tell whose fault an illegal access of the layers under racecheck is.

    The first checks the accesses of cuBLAS too, and the second rules out the order of launches. The third does not use
    this library, so only the tool can make it fail. On an H200 with CUDA 13.0 the first passes, and the others fail.
    """
    test = f"-m pytest -n 0 -q -x -p no:cacheprovider {gpu_files('layers')} -k 'test_types_and and turned-bfloat16'"
    sanitizer = "compute-sanitizer --error-exitcode 3 --print-limit 20"
    racecheck = f"{sanitizer} --tool racecheck --kernel-name kns=attend"
    runs = {
        "layers-all-kernels": (f"{sanitizer} --tool memcheck --padding 512", test),
        "layers-blocking": (f"{racecheck} --force-blocking-launches", test),
        "layers-control": (racecheck, "-m benchmarks.gpu.racecheck_control"),
    }
    return [Step(name, command, limit_s=180, one_core=True, tool=tool) for name, (tool, command) in runs.items()]


def job_step(*jobs: str, trial_tokens: int) -> Step:
    """Return the step that runs ``jobs`` in one process, so that they can share an input."""
    command = f"-m benchmarks.gpu.jobs --only {' '.join(jobs)} --results {{out}}"
    return Step("-".join(jobs), command, f"--tokens {trial_tokens}")


def tiles_step(architecture: int) -> Step:
    """Return the step in which this GPU runs the kernels of an older one."""
    files = gpu_files("variants kernels few_rows tiled top_k linear_attention scores")
    cases = "variants or test_dimensions or test_any_interval or test_the_screen or test_types_and or test_scores_"
    arguments = f"-n {{cores}} --tiles-of={architecture} -m 'not whole_gpu' {files} -k '{cases}'"
    return pytest_step(f"tiles-{architecture}", arguments, "-k 'test_any_interval and forward and float32'")


def operations_step(section: str) -> Step:
    command = f"-m benchmarks.gpu.operations --only {section} --results {{out}}"
    return Step(section, command, "--trial --seconds 0", limit_s=300)


SECTIONS = (
    "variants", "shapes", "backward", "kernel_matrices", "forward", "layers", "linear_attention", "distances",
    "neighbours", "general",
)  # fmt: skip
RANDOM_CALLS = "tests/gpu/test_gpu_random_calls.py"
FEW_TESTS = "-k 'test_views_are_used or test_repeated_calls and top_k'"
STAGES = {
    "check": [
        # First, because the tests may take all the time of the stage.
        Step("doctor", "-m cqsa_arrays doctor --check --quick --json", limit_s=400, all_gpus=True),
        pytest_step("tests", f"-n {{cores}} -m 'not whole_gpu' --ignore={RANDOM_CALLS} tests/gpu", FEW_TESTS),
        pytest_step("tests-whole-gpu", "-n 1 -m whole_gpu tests/gpu", "-k rows_lie_far_apart", journal="tests"),
        pytest_step("random-calls", f"-n {{cores}} -m '' {RANDOM_CALLS}", "-k 'step.cu-0'", journal="tests"),
        # Again those that have failed beside others.
        pytest_step("tests-alone", "-n 1 -m 'not whole_gpu' tests/gpu", FEW_TESTS, journal="tests"),
    ],
    "billion": [job_step("few_queries", "billion", trial_tokens=4096)],
    "voxels": [job_step("voxels", trial_tokens=10**3)],
    # The calls of the trial have both kinds of places, and several results.
    "from_host": [Step("from_host", "-m benchmarks.gpu.from_host --results {out}", "--trial --only 7 9 12")],
    "operations": [operations_step(section) for section in SECTIONS],
    "races": [*layer_race_steps(), *sanitizer_steps("racecheck")],
    "sanitize": [*sanitizer_steps("memcheck"), *sanitizer_steps("synccheck")],
    "tiles": [tiles_step(architecture) for architecture in (75, 80, 86)],
    "dense": [job_step("dense", trial_tokens=3072)],
}
# These run only if they are named.
FURTHER_STAGES = {
    "few_queries": [job_step("few_queries", trial_tokens=4096)],  # "billion" includes it
    "disk": [job_step("disk", trial_tokens=4096)],  # --directory must be on a disk
    "weights": [job_step("weights", trial_tokens=4096)],
    "fast_paths": [Step("fast_paths", "-m benchmarks.gpu.fast_paths --results {out}", trial=None)],
    "streaming": [
        Step("gpu", "-m benchmarks.gpu.attention --results {out}", "--tokens 256 --repeats 1 --budgets 1GiB"),
        Step(
            "masks", "-m benchmarks.cpu.masks --device cuda --dtype float16 --json {out}/masks_cuda.json",
            "--tokens 1024 --repeats 1",
        ),
        Step("plans", "-m benchmarks.cpu.plans --device cuda --json {out}/plans_cuda.json", None),
        Step(
            "durability",
            "-m benchmarks.cpu.durability --device cuda --tokens 4000000 --heads 2 --dtype float16 --results {out}",
            "--tokens 1000 --repeats 1",
        ),
    ],
    "many": [
        Step(
            "many", "-m benchmarks.gpu.many_gpus --results {out}",
            "--only scaling sharing --tokens 512 --dims 64 --masks causal --rounds 1 --memory 1GiB", all_gpus=True,
        )
    ],
}  # fmt: skip
