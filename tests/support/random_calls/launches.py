"""Records which kernels compute for a caller, and reports those that a session never launched."""

from collections import Counter
from dataclasses import replace
from functools import partial

from support.random_calls.setups import setups_by_variant, tile_of, without_hook


def record_launches(monkeypatch):
    """Return a set that collects the variants which are launched, except by self-tests. It imports CuPy."""
    from cqsa_arrays.engine.cuda import self_test, tiled
    from cqsa_arrays.kernels.cuda import cubin, kernel
    from cqsa_arrays.operations.layers import cuda as layers
    from cqsa_arrays.operations.linear_attention import cuda as linear_attention

    launched = set()
    trials = []
    run_trial = self_test._run_trial

    def launch(variant, function, *arguments, **keywords):
        if not trials:
            launched.add(without_hook(variant))
        return function(*arguments, **keywords)

    def load(variant, index):
        loaded = cubin.load(variant, index)
        return replace(loaded, function=partial(launch, variant, loaded.function))

    def marked_trial(*arguments):
        trials.append(arguments)
        try:
            return run_trial(*arguments)
        finally:
            trials.pop()

    for module in (kernel, tiled, layers, linear_attention):
        monkeypatch.setattr(module, "load", load)
    monkeypatch.setattr(self_test, "_run_trial", marked_trial)
    return launched


def coverage_lines(capability, launched_options):
    """Say which variants were never launched. ``launched_options`` has the ``description`` of all others."""
    variants = setups_by_variant(capability)
    launched = [variant for variant in variants if description(variant) in launched_options]
    tiles = set(map(tile_of, variants))
    missed_tiles = sorted(tiles - set(map(tile_of, launched)))
    lines = [
        f"{len(launched)} of {len(variants)} variants, with {len(tiles) - len(missed_tiles)} of {len(tiles)} tiles"
    ]
    launched_by_source = Counter(variant.source for variant in launched)
    for source, count in sorted(Counter(variant.source for variant in variants).items()):
        lines.append(f"  {source}: {count - launched_by_source[source]} of {count} variants were never launched")
    return lines + [f"  never launched: {tile}" for tile in missed_tiles]


def description(variant):
    """A text that identifies a variant, so that other processes can report it."""
    return " ".join([variant.source, *variant.options])
