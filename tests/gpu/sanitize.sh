#!/usr/bin/env bash
# Memory and race checks of every CUDA kernel on small problems. Needs a GPU and compute-sanitizer of the CUDA toolkit:
#   tests/gpu/sanitize.sh [processes]
# A process for each kernel and test, for every kernel is compiled anew where it is checked; pytest's own workers, which
# have all kernels each, take ten times as long.
set -euo pipefail
cd "$(dirname "$0")/../.."
tests="test_dimensions test_numbers_of_rows_and_keys test_short_spans test_any_interval test_any_strides"
logs=$(mktemp -d)

check() {  # tool, file, test, cases
  local log="$logs/$*"
  compute-sanitizer --target-processes all --tool "$1" --error-exitcode 3 --kernel-regex kns=attend \
    python3 -m pytest -n0 -q -x -p no:cacheprovider "tests/gpu/test_gpu_$2.py" -k "$3 and ($4)" >"$log" 2>&1 \
    && echo "$1 $3 $4: $(grep -E '[0-9]+ (passed|skipped)' "$log" | tail -1)" || { cat "$log"; exit 1; }
}
export -f check
export logs

for tool in memcheck racecheck; do
  for test in $tests; do
    for family in {half,hopper}" and "{"not ",}bfloat16 "few and "{"not float",bfloat16,float32,float64} \
      single split double simple; do
      echo "check $tool kernels $test '$family'"
    done
  done
  echo "check $tool few_rows test_parts_of_the_keys_are_merged random-37"  # merge.cu
  for operation in backward sums top; do
    echo "check $tool tiled test_dimensions $operation"
    echo "check $tool tiled test_masks_and_scores '$operation and hooks'"
  done
  for source in cqsa_arrays/kernels/cuda/*.cu; do  # with scores; rows.cu has no other use
    [[ $source == */merge.cu ]] || echo "check $tool variants test_scores ${source##*/}"
  done
done | xargs -d '\n' -P "${1:-8}" -I{} bash -c '{}'
