"""Other processors: the right tile, right results, fused multiply-adds, and inner loops that stay in registers."""

import json
import os
import platform
import re
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from llvmlite import binding as llvm
from support.assembly import functions, hot_loops, innermost_loops, library_functions
from support.systems import processor_features

import cqsa_arrays
from cqsa_arrays.kernels.cpu.code import module_of
from cqsa_arrays.kernels.cpu.codegen import vector_ir
from cqsa_arrays.kernels.cpu.codegen.attend import attend_panels
from cqsa_arrays.kernels.cpu.codegen.diagonal_runs import add_run
from cqsa_arrays.kernels.cpu.codegen.diagonals import attend_diagonals
from cqsa_arrays.kernels.cpu.codegen.emitter import Emitter
from cqsa_arrays.kernels.cpu.codegen.records import CacheBlock
from cqsa_arrays.kernels.cpu.codegen.rows import attend_rows
from cqsa_arrays.kernels.cpu.codegen.scores import Variant, score_block
from cqsa_arrays.kernels.cpu.diagonal_tiles import RUN_DIAGONALS
from cqsa_arrays.kernels.cpu.finalize import finalize_rows
from cqsa_arrays.kernels.cpu.join import join_rows
from cqsa_arrays.kernels.cpu.tiles import CAPPED, tile_for
from cqsa_arrays.system.ir_builder import I64, POINTER
from cqsa_arrays.system.llvm_target import Target
from cqsa_arrays.system.machine_code import optimized, target_machine

HERE = Path(__file__).parent
DTYPES = ("float32", "float64")
X86, ARM = "x86_64-unknown-linux-gnu", "aarch64-unknown-linux-gnu"
# Family, triple, LLVM's name of the processor.
PROCESSORS = {
    "skylake-avx512": ("avx512", X86),
    "sapphirerapids": ("avx512", X86),
    "znver4": ("avx512", X86),
    "haswell": ("avx2", X86),
    "alderlake": ("avx2", X86),
    "znver3": ("avx2", X86),
    "generic": ("neon", ARM),
    "cortex-a72": ("neon", ARM),
    "neoverse-n1": ("neon", ARM),
    "neoverse-v2": ("neon", ARM),
    "apple-m1": ("neon", ARM),
}
# NUMBA_CPU_NAME, NUMBA_CPU_FEATURES, features that this machine must have, family.
FOREIGN = {
    "haswell": ("haswell", "+avx,+avx2,+fma,-avx512f", {"avx2", "fma"}, "avx2"),
    "skylake-avx512": (
        "skylake-avx512",
        "+avx,+avx2,+fma,+avx512f,+avx512cd,+avx512bw,+avx512dq,+avx512vl",
        {"avx512f", "avx512bw", "avx512dq", "avx512vl", "avx512cd", "fma"},
        "avx512",
    ),
    "generic": ("generic", "", set(), "sse2"),
}
# Only this file runs AVX-512; tests/bits runs both types with SSE2, and all
# other tests with AVX2. All share float32, so that a cache that mixed up processors would be hit.
FOREIGN_DTYPES = {"haswell": ("float32",), "skylake-avx512": DTYPES, "generic": ("float32",)}


@pytest.fixture(scope="module", autouse=True)
def targets():
    llvm.initialize_all_targets()
    llvm.initialize_all_asmprinters()


def assembly_of(module, triple, processor):
    machine = target_machine(Target(triple, processor, ""))
    return machine.emit_assembly(optimized(module, machine))


def compile_function(kind, tile, triple, processor):
    """Assembly of one product, alone in its module."""

    def body(e, block, a, b, count):
        if kind == "scores":
            vector_ir.products(e, block, a, b, count, b, width=tile.vectors, squares=False, add=False)
        else:
            masked = kind == "masked_values"
            vector_ir.values(e, block, count, a, b, count, width=1 if masked else tile.vectors, masked=masked)

    (e := Emitter(tile)).define(kind, body, [CacheBlock, POINTER, POINTER, I64])
    return assembly_of(e.module, triple, processor)


@pytest.mark.slow
# Calls depend on the instruction set, not on the tuning for a model: the oldest processor of each family.
@pytest.mark.parametrize("processor", ["skylake-avx512", "haswell", "generic"])
@pytest.mark.parametrize("dtype", DTYPES)
def test_every_function_compiles_to_code_without_library_calls(dtype, processor):
    """A fused multiply-add that the processor lacked would become a call."""
    family, triple = PROCESSORS[processor]
    everything = Variant(CAPPED, (), False, True, True, True)
    for body, *constants in (
        [attend_panels],
        [attend_rows, False],
        [attend_rows, True],
        [finalize_rows],
        [join_rows],
        [score_block, everything],
        [attend_diagonals],
        [add_run, everything, False, RUN_DIAGONALS],
    ):
        assembly = assembly_of(module_of(body, tile_for(family, dtype), *constants), triple, processor)
        assert library_functions(assembly) <= {"pread"}, body


def test_the_search_for_library_calls_finds_them():
    assert library_functions(compile_function("scores", tile_for("sse2", "float32"), X86, "generic")) == {"fmaf"}


@pytest.mark.parametrize("kind", ["scores", "values"])
@pytest.mark.parametrize("processor", PROCESSORS)
@pytest.mark.parametrize("dtype", DTYPES)
def test_products_stay_in_registers(kind, dtype, processor):
    family, triple = PROCESSORS[processor]
    tile = tile_for(family, dtype)
    loops = hot_loops(compile_function(kind, tile, triple, processor), family, tile.vectors * tile.keys)
    assert loops
    for loop in loops:
        assert loop.spills == []
        assert loop.product


@pytest.mark.parametrize("processor", ["skylake-avx512", "sapphirerapids", "haswell", "generic"])
@pytest.mark.parametrize("dtype", DTYPES)
def test_masked_products_stay_in_registers_too(dtype, processor):
    """Their tile has one vector, which leaves registers for the masks and the masked scalars."""
    family, triple = PROCESSORS[processor]
    tile = tile_for(family, dtype)
    assembly = compile_function("masked_values", tile, triple, processor)
    loops = hot_loops(assembly, family, tile.keys)
    assert loops
    assert not any(loop.spills for loop in loops)


@pytest.mark.parametrize(
    ("family", "processor", "triple"),
    [("avx512", "skylake-avx512", X86), ("avx2", "haswell", X86), ("neon", "generic", ARM)],
)
def test_the_search_for_spills_finds_them(family, processor, triple):
    """With twice the keys in a tile the accumulators cannot fit the registers."""
    large = replace(tile_for(family, "float32"), keys=16)
    for kind in ("scores", "values"):
        loops = hot_loops(compile_function(kind, large, triple, processor), family, large.vectors * 8)
        assert any(loop.spills for loop in loops)


def test_loops_are_found_in_assembly():
    text = """
f:
\tmovq\t%rsp, %rbp
.LBB0_1:
\txorl\t%eax, %eax
.LBB0_2:
\tvmovups\t(%rdi,%rax), %zmm0
\tvfmadd231ps\t%zmm0, %zmm1, %zmm2
\tvmovups\t%zmm2, 64(%rsp)
\tvmovups\t-64(%rbp), %zmm3
\tvmovups\t(%rbp,%rax), %zmm3
\tmovq\t8(%rsp), %rcx
\tjne\t.LBB0_2
\tjne\t.LBB0_1
\tretq
g:
\tvbroadcastss\t(%rbp), %zmm3
.LBB1_1:
\tvfmadd231ps\t(%rbp), %zmm1, %zmm2
\tjne\t.LBB1_1
"""
    first, second = innermost_loops(text, "avx512")
    assert (first.multiply_adds, len(first.spills), len(first.lines)) == (1, 2, 8)
    assert (second.multiply_adds, second.spills) == (1, [])
    assert len(functions(text)) == 3


def missing_here(processor):
    """The features of ``processor`` that this machine lacks; its kind, where that is another."""
    host, needed = processor_features(), FOREIGN[processor][2]
    return {feature for feature in needed if not host.get(feature)} if platform.machine() == "x86_64" else {"x86_64"}


@pytest.fixture(scope="module")
def cache(tmp_path_factory):
    """One cache for all foreign processors: code for one must not be taken for another."""
    return tmp_path_factory.mktemp("numba")


@pytest.fixture(scope="module")
def children(cache, tmp_path_factory):
    """The kernels compiled for each foreign processor and tried: a folder and what came of it."""

    def compile_and_try(processor):
        name, features, *_ = FOREIGN[processor]
        folder = tmp_path_factory.mktemp(processor)
        environment = {
            **os.environ,
            "NUMBA_CPU_NAME": name,
            "NUMBA_CPU_FEATURES": features,
            "NUMBA_CACHE_DIR": str(cache),
            "PYTHONPATH": f"{Path(cqsa_arrays.__file__).parents[1]}{os.pathsep}{HERE.parents[1]}",
        }
        argv = [sys.executable, HERE / "target_child.py", folder, *FOREIGN_DTYPES[processor]]
        return folder, subprocess.run(argv, env=environment, capture_output=True, text=True, check=False)

    return {processor: compile_and_try(processor) for processor in FOREIGN if not missing_here(processor)}


@pytest.mark.slow
@pytest.mark.parametrize("processor", FOREIGN)
def test_other_processors_compute_right(processor, children):
    """The whole kernel, compiled for another processor whose instructions this one has."""
    if processor not in children:
        pytest.skip(f"this {platform.machine()} lacks {sorted(missing_here(processor))}")
    family = FOREIGN[processor][3]
    folder, child = children[processor]
    assert child.returncode == 0, child.stderr
    report = json.loads(child.stdout)
    assert report == dict.fromkeys(FOREIGN_DTYPES[processor], family)
    for dtype in FOREIGN_DTYPES[processor]:
        assembly = (folder / f"{dtype}.s").read_text()
        width = {"avx512": "zmm", "avx2": "ymm", "sse2": "xmm"}[family]
        assert re.search(rf"%{width}\d", assembly)
        assert not re.search(r"%zmm\d", assembly) or family == "avx512"
        if family == "sse2":
            assert not re.search(r"%ymm\d|vfmadd", assembly)
            continue
        tile = tile_for(family, dtype)
        products = [loop for loop in hot_loops(assembly, family, tile.vectors * tile.keys) if loop.product]
        assert len(products) >= 2  # scores and values
        assert [loop.spills for loop in products] == [[]] * len(products)


@pytest.mark.slow
@pytest.mark.parametrize("family", ["avx512", "neon"])
def test_the_tiles_of_other_processors_compute_right_on_this_one(family):
    """LLVM splits vectors that are too long, so any machine can run their logic."""
    program = f"""
from cqsa_arrays.kernels.cpu import code
code.instruction_set = lambda *target: {family!r}
import test_kernel_in_memory as tests
for mask in tests.MASKS:
    for shape in tests.SHAPES:
        tests.test_it_is_the_formula(mask, shape)
tests.test_hidden_keys_have_no_effect_even_if_they_are_nan("bias", (50, 203))
assert code.host_tile("float32").name == {family!r}
"""
    environment = os.environ | {"PYTHONPATH": f"{Path(cqsa_arrays.__file__).parents[1]}{os.pathsep}{HERE.parents[1]}"}
    subprocess.run([sys.executable, "-c", program], cwd=HERE, env=environment, check=True)


@pytest.mark.slow
def test_each_processor_has_code_of_its_own(children, cache):
    assert len(list(cache.rglob("attend.*.nbc"))) == sum(len(FOREIGN_DTYPES[processor]) for processor in children)
