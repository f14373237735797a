#!/usr/bin/env bash
# Checks the memory accesses, races and barriers of every CUDA kernel on small problems. Needs a GPU and compute-sanitizer
# of the CUDA toolkit:
#   tests/gpu/sanitize.sh [processes [tools]]
# Each family has a process of its own: pytest's workers would each instrument all kernels.
set -euo pipefail
cd "$(dirname "$0")/../.."
logs=$(mktemp -d)

check() {  # tool, files, cases
  local log="$logs/$*" files=()
  for file in $2; do files+=("tests/gpu/test_gpu_$file.py"); done
  # A core of its own, or pytest would put all processes on the first two.
  taskset -c "$((slot % $(nproc)))" compute-sanitizer --tool "$1" --error-exitcode 3 --kernel-name kns=attend --report-api-errors no --print-limit 3 \
    python3 -m pytest -n0 -q -x -p no:cacheprovider "${files[@]}" -k "$3" >"$log" 2>&1 \
    && echo "$1, $3: $(grep -E '[0-9]+ (passed|skipped)' "$log" | tail -1)" || { echo "FAILED: $1, $3"; tail -n 40 "$log"; exit 1; }
}
export -f check
export logs

tests="(test_dimensions or test_short_spans or test_any_interval or test_any_strides or end_of_an_allocation or test_what_is_not_finite)"
for tool in ${2:-memcheck synccheck racecheck}; do
  for family in {half,hopper}" and "{"not ",}bfloat16 "few and not float" "few and "float{32,64} split double \
    "forward and "{float32,"float16 and not bfloat16"}; do
    echo "check $tool 'kernels special_values' '$tests and $family'"
  done
  for operation in backward sums top; do
    echo "check $tool tiled '(test_dimensions or test_masks_and_scores and hooks) and $operation'"
  done
  echo "check $tool top_k 'test_the_screen and f4-32 or test_parts_span'"
  echo "check $tool layers 'test_activations or test_norms_of_any or test_types_and and (turned or partial)'"
  echo "check $tool linear_attention 'test_types_and or test_masks_and and (segments or decay)'"
  echo "check $tool wide 'share_their'"
  # Every kernel with a score; rows.cu has no other use. And merge.cu.
  echo "check $tool 'variants few_rows' 'test_scores or test_parts_of_the_keys_are_merged and random-37'"
done | xargs -d '\n' -P "${1:-8}" --process-slot-var=slot -I{} bash -c '{}'
