// Attention in float32 on tensor cores, for compute capability 8.0 and newer. Each operand is scaled by a power of two
// and split into two float16 parts, x = high + low. A product is then low * high + high * low + high * high, computed
// by mma.sync m16n8k16 with float32 accumulation.
//
// A block of BLOCK_ROWS rows walks over tiles of BLOCK_KEYS keys. A warp owns the same ROW_TILES x 16 rows throughout.
// So the softmax of a row stays inside a quad of lanes, and each key or value fragment serves ROW_TILES products.
//
//   global --copy--> raw K, V (float32) --split, once for the block--> K, V high and low (float16)
//
//                 keys of the tile                            value columns
//   warp 0   +--------------------------+              +------------------------+
//   16 x RT  |  S = Q K^T, registers    |  P = 2^(Sc-b)|  O += P V, registers   |
//   warp 1   +--------------------------+  ----------> +------------------------+
//     ...    |                          |  as A operand|                        |
//
// Scaling. The block's Q, each tile of K and of V, and each row's weights in a tile have their own scale: the power of
// two that brings their largest magnitude to 2^14 .. 2^15. Two parts have 22 significant bits, but resolve nothing
// below 2^-24, which is 2^-39 of the largest number. So small numbers lose digits, and the kernel makes up for it:
//
//   weights   One key may outweigh the others of its tile by far. The digits that the small weights lose are split
//             again, and multiplied in further rounds (`split_residuals`).
//   values    The largest value of a tile may be hidden, have no weight, or belong to another column. So small values
//             are deferred: they stay in the raw tile, and the loop repeats that tile with a scale that suits them.
//   Q and K   If an outlier costs other queries or keys their digits, the block falls back to `simple_rows`
//             (`has_imprecise_key_or_query`).
//
// Rounding. Tensor cores truncate where an ordinary addition rounds, so the errors of a long sum would all have the
// same sign. Therefore P V starts from zero for each tile, and an ordinary addition adds it to O. Scores are long sums
// too, which limits HEAD_DIM to 128. `split_wide.cu` takes longer vectors.
//
// Shared memory holds the parts of Q, K and V, each high and then low, followed by raw K and V. A row of parts is 16
// bytes longer than a vector. That makes an odd number of 16-byte words, so the eight rows of an ldmatrix lie in
// different banks.
//   SHARED_BYTES = 4 * ((BLOCK_ROWS + BLOCK_KEYS) (HEAD_DIM + 8) + BLOCK_KEYS (VALUE_DIM + 8 + HEAD_DIM + VALUE_DIM))
//
// There are two barriers per tile. After the first, the largest magnitudes are known, and all warps are done with the
// parts of the previous tile. After the second, the new parts are ready. A thread splits exactly the words that it has
// copied, and then starts to copy those of the next tile, which arrive during the products. Unaligned vectors are
// copied by other threads than those that split them, which takes a third barrier.
//
// Only finite numbers determine the scales. Infinities and NaN in queries and keys affect only their own scores
// (`split_infinities`), and those in values are cleared (irregular.cuh). A block that meets a finite magnitude of 2^63
// or more falls back to `simple_rows`.
//
// Sources: Ootomo and Yokota, "Recovering single precision accuracy from Tensor Cores while surpassing the FP32
// theoretical peak performance", arXiv 2203.03341; Dao, "FlashAttention-2", arXiv 2307.08691 (the loop, rows by warps);
// PTX ISA, "Matrix fragments for mma.m16n8k16" and "ldmatrix"; Zadouri et al., "FlashAttention-4" (rescaling only when
// a maximum has grown).
// Defines: ELEMENT (FLOAT32), HEAD_DIM, VALUE_DIM, BLOCK_ROWS, BLOCK_KEYS, WARPS, SHARED_BYTES.
#include "split.cuh"

// P V is computed for this many fragments of 8 value columns at once, in temporary accumulators.
constexpr int GROUP = 4;

// The three products of parts, in the order in which they are added.
enum { LOW_HIGH, HIGH_LOW, HIGH_HIGH, PART_PRODUCTS };

// The parts of a tile's weights, as A operands.
struct Weights {
    uint32 high[ROW_TILES][KEY_STEPS][4];
    uint32 low[ROW_TILES][KEY_STEPS][4];
};

// S = Q K^T for the warp's rows, with Q and K still scaled. `queries` and `keys` are the addresses in the high parts
// that this lane passes to ldmatrix. They count bytes, two per element. Each k is 16 coordinates, each t 16 rows, and
// each n 8 keys.
__device__ __forceinline__ void score_tile(Scores& scores, uint32 queries, uint32 keys) {
    // The bytes from a high part to its low part.
    constexpr uint32 QUERY_LOW_OFFSET = sizeof(Shared::queries) / 2;
    constexpr uint32 KEY_LOW_OFFSET = sizeof(Shared::keys) / 2;
    scores = {};
#pragma unroll
    for (int k = 0; k < HEAD_DIM / 16; ++k) {
        uint32 query_high[ROW_TILES][4], query_low[ROW_TILES][4];
#pragma unroll
        for (int t = 0; t < ROW_TILES; ++t) {
            uint32 address = queries + 2 * (t * 16 * KEY_PITCH + k * 16);
            load_matrices(query_high[t], address);
            load_matrices(query_low[t], address + QUERY_LOW_OFFSET);
        }
#pragma unroll
        for (int n = 0; n < SCORE_TILES; n += 2) {  // one ldmatrix loads two fragments of keys
            uint32 key_high[4], key_low[4];
            uint32 address = keys + 2 * (n * 8 * KEY_PITCH + k * 16);
            load_matrices(key_high, address);
            load_matrices(key_low, address + KEY_LOW_OFFSET);
#pragma unroll
            for (int product = 0; product < PART_PRODUCTS; ++product)
#pragma unroll
                for (int j = 0; j < 2; ++j)
#pragma unroll
                    for (int t = 0; t < ROW_TILES; ++t) {
                        const uint32(&b)[4] = product == HIGH_LOW ? key_low : key_high;
                        const uint32(&a)[4] = product == LOW_HIGH ? query_low[t] : query_high[t];
                        multiply<FLOAT16>(scores.at[t][n + j], a, b[2 * j], b[2 * j + 1]);
                    }
        }
    }
}

// Compute the weights 2^(score * step - tile_base + TOP) of a tile, and split them. Return whether this lane has a
// small weight: one below 2^(TOP - SMALL_WEIGHT_BITS), whose parts lose digits. A weight of 0 counts as small.
// TOP = 15 puts a row's largest weight near the top of the float16 range.
//
// The weights of the tile are summed first, so that the running sum has few terms. `row_factor` converts that sum to
// the row's base. With `will_repeat`, the tile is computed again for its deferred values. It then adds nothing to the
// running sum, because its last repetition will.
__device__ __forceinline__ bool split_weights(
    Weights& weights, const Scores& scores, Rows& rows, const float (&tile_base)[ROWS], const float (&row_factor)[ROWS],
    float step, bool will_repeat) {
    float sum[ROWS];
    uint32 smallest_two = 0x7bff7bff;  // two running minima of the high parts; they start at the largest float16
#pragma unroll
    for (int n = 0; n < SCORE_TILES; ++n)
#pragma unroll
        for (int i = 0; i < ROWS; ++i) {
            auto weight = [&](int e) { return exp2_of(fmaf(scores(i, 2 * n + e), step, -(tile_base[i] - TOP))); };
            float x = weight(0);
            float y = weight(1);
            sum[i] = n == 0 ? x + y : sum[i] + (x + y);
            // The registers of the A operands for row i and these two keys.
            uint32& high = weights.high[i / 2][n / 2][n % 2 * 2 + i % 2];
            uint32& low = weights.low[i / 2][n / 2][n % 2 * 2 + i % 2];
            split(high, low, x, y);
            asm("min.f16x2 %0, %0, %1;" : "+r"(smallest_two) : "r"(high));
        }
#pragma unroll
    for (int i = 0; i < ROWS; ++i) rows.sum[i] = will_repeat ? rows.sum[i] : fmaf(sum[i], row_factor[i], rows.sum[i]);
    constexpr uint32 SMALL = (15 + TOP - SMALL_WEIGHT_BITS) << 10;  // 2^(TOP - SMALL_WEIGHT_BITS) as float16 bits
    return (smallest_two & 0xffff) < SMALL || smallest_two >> 16 < SMALL;
}

// Split what the earlier rounds have lost of the small weights, scaled by 2^(RESIDUAL_BITS * round). Round 0 is
// `split_weights`. The earlier rounds are recomputed from the scores. Return whether this lane has a residual left.
__device__ __forceinline__ bool split_residuals(
    Weights& weights, const Scores& scores, const float (&tile_base)[ROWS], float step, int round) {
    bool any_residual = false;
#pragma unroll
    for (int n = 0; n < SCORE_TILES; ++n)
#pragma unroll
        for (int i = 0; i < ROWS; ++i) {
            auto weight = [&](int e) { return exp2_of(fmaf(scores(i, 2 * n + e), step, -(tile_base[i] - TOP))); };
            float x = weight(0);
            float y = weight(1);
            uint32 high, low;
#pragma unroll 1
            for (int earlier = 0; earlier < round; ++earlier) {
                x = keep_if_small(x);  // other weights have lost nothing that matters
                y = keep_if_small(y);
                split(high, low, x, y);
                x = split_residual(x, high, low) * power_of_two(RESIDUAL_BITS);
                y = split_residual(y, high >> 16, low >> 16) * power_of_two(RESIDUAL_BITS);
            }
            split(high, low, x, y);
            weights.high[i / 2][n / 2][n % 2 * 2 + i % 2] = high;
            weights.low[i / 2][n / 2][n % 2 * 2 + i % 2] = low;
            any_residual |= x != 0 || y != 0;
        }
    return any_residual;
}

// O += P V * common_factor * row_factor. The factors are applied one after the other, because their product may be too
// small for float32. `common_factor` is a power of two, usually 1. `values` is the address in the high parts that this
// lane passes to ldmatrix. It counts bytes, two per element.
__device__ __forceinline__ void add_values(
    Rows& rows, const Weights& weights, uint32 values, float common_factor, const float (&row_factor)[ROWS]) {
    constexpr uint32 LOW_OFFSET = sizeof(Shared::values) / 2;
#pragma unroll
    for (int n = 0; n < VALUE_TILES; n += GROUP) {
        float sum[ROW_TILES][GROUP][4] = {};  // GROUP x 8 columns, summed from zero because tensor cores truncate
#pragma unroll
        for (int k = 0; k < KEY_STEPS; ++k) {
            uint32 value_high[GROUP / 2][4], value_low[GROUP / 2][4];
#pragma unroll
            for (int j = 0; j < GROUP / 2; ++j) {  // one ldmatrix loads two fragments of values
                uint32 address = values + 2 * (k * 16 * VALUE_PITCH + (n + 2 * j) * 8);
                load_transposed(value_high[j], address);
                load_transposed(value_low[j], address + LOW_OFFSET);
            }
#pragma unroll
            for (int product = 0; product < PART_PRODUCTS; ++product)
#pragma unroll
                for (int j = 0; j < GROUP; ++j)
#pragma unroll
                    for (int t = 0; t < ROW_TILES; ++t) {
                        const uint32(&a)[4] = product == LOW_HIGH ? weights.low[t][k] : weights.high[t][k];
                        const uint32(&b)[4] = product == HIGH_LOW ? value_low[j / 2] : value_high[j / 2];
                        multiply<FLOAT16>(sum[t][j], a, b[j % 2 * 2], b[j % 2 * 2 + 1]);
                    }
        }
        if (common_factor != 1)
#pragma unroll
            for (int t = 0; t < ROW_TILES; ++t)
                for (int j = 0; j < GROUP; ++j)
                    for (int e = 0; e < 4; ++e) sum[t][j][e] *= common_factor;
#pragma unroll
        for (int t = 0; t < ROW_TILES; ++t)
#pragma unroll
            for (int j = 0; j < GROUP; ++j)
                for (int e = 0; e < 4; ++e)
                    rows.acc.at[t][n + j][e] = fmaf(sum[t][j][e], row_factor[2 * t + e / 2], rows.acc.at[t][n + j][e]);
    }
}

// Turn the scores of a tile into weights, and add the weights and the weighted values to the rows.
//
// A score of 1 adds `step` to the exponent of its weight. The weights are computed against a base of the tile itself:
// the row's `best` score in the tile, rounded up. `values` is the shared address of the values, which were scaled by
// 2^value_exponent. With `will_repeat`, the tile is computed again, and only its last round adds to the sum of weights.
__device__ __forceinline__ void attend_tile(
    Rows& rows, const Scores& scores, const float (&best)[ROWS], uint32 values, float step, int value_exponent,
    bool will_repeat) {
    float tile_base[ROWS];
    float row_factor[ROWS];   // converts the tile's weights to the row's base
    float last_factor[ROWS];  // the same, and unless `unscale_first`, it also undoes the scale of the values
    const float unscale = power_of_two(-value_exponent);
    // If `unscale` is tiny, apply it separately: its product with `row_factor` could be too small for float32.
    const bool unscale_first = value_exponent > MAX_FUSED_EXPONENT;
#pragma unroll
    for (int i = 0; i < ROWS; ++i) {
        tile_base[i] = ceil_base(best[i] * step);
        // The tile's weights have an extra factor of 2^TOP, and the row's sums one of 2^-SPAN_BITS.
        row_factor[i] = exp2_of(tile_base[i] - rows.base[i] - (TOP + SPAN_BITS));
        last_factor[i] = unscale_first ? row_factor[i] : row_factor[i] * unscale;
    }
    Weights weights;
    bool has_small_weight = split_weights(weights, scores, rows, tile_base, row_factor, step, will_repeat);
    add_values(rows, weights, values, unscale_first ? unscale : 1, last_factor);
    if (__builtin_expect(!__any_sync(~0u, has_small_weight), 1)) return;

    // Small weights have lost digits in their two parts. Multiply the values by these residuals too.
#pragma unroll 1
    for (int round = 1; round <= RESIDUAL_ROUNDS; ++round)
        if (__any_sync(~0u, split_residuals(weights, scores, tile_base, step, round)))
            add_values(rows, weights, values, unscale * power_of_two(-RESIDUAL_BITS * round), row_factor);
}

extern "C" __global__ void __launch_bounds__(THREADS, 1) attend(const __grid_constant__ Call call) {
    constexpr int KEY_ELEMENTS = BLOCK_KEYS * HEAD_DIM;
    constexpr int VALUE_ELEMENTS = BLOCK_KEYS * VALUE_DIM;
    extern __shared__ __align__(16) char memory[];
    Shared& shared = *reinterpret_cast<Shared*>(memory);
    __shared__ Magnitudes warp_maxima[WARPS];
    Place block = place_of<BLOCK_ROWS>(call);
    reset_cleared_keys();
    const BlockView& view = view_of_rows<THREADS>(call, block, BLOCK_ROWS);
    Walk<BLOCK_KEYS> walk(call, view);
    if (walk.more(call)) fetch(shared, call, block, walk);
    // The queries are scaled by 2^query_exponent. It is QUERIES_TOO_LARGE if one of them reaches 2^63.
    const int query_exponent = walk.more(call) ? split_queries(call, block, shared, warp_maxima) : 0;

    // ldmatrix takes the address of one row of 8 elements from each lane:
    //   lanes                 0-7         8-15        16-23       24-31
    //   queries and values    rows 0-7    rows 8-15   rows 0-7*   rows 8-15*    * from column 8 on
    //   keys                  rows 0-7    rows 0-7*   rows 8-15   rows 8-15*    (B operands of two score fragments)
    int warp = threadIdx.x / 32;
    int lane = threadIdx.x % 32;
    int lane_row = lane % 16;
    int lane_column = lane / 16 * 8;
    uint32 queries = shared_address(shared.queries.high + (warp * 16 * ROW_TILES + lane_row) * KEY_PITCH + lane_column);
    uint32 keys = shared_address(shared.keys.high + (lane % 8 + lane / 16 * 8) * KEY_PITCH + lane / 8 % 2 * 8);
    uint32 values = shared_address(shared.values.high + lane_row * VALUE_PITCH + lane_column);

    const float c = float(call.scale * LOG2E);  // the factor from products to exponents of 2
    Totals totals;                              // the sums of the closed spans
    Origins<ROWS> origins;                      // subtracted from very large scores (origin.cuh)
    Rows rows;                                  // the sums of the current span
    int span_keys = 0;
    bool first = true;  // whether this is the first span
    bool queries_checked = false;  // `has_imprecise_key_or_query` checks them only once
    while (walk.more(call)) {
        bool full = walk.full(call, view);  // whether every row sees every key of the tile
        int64 token = walk.token(call);
        int count = walk.count(call);

        // Wait for the raw tile, and find its largest finite magnitudes. They are the bits of |x|, as integers.
        wait_for_copies();
        if (!call.aligned) __syncthreads();  // other threads have copied this thread's share
        uint32 key_max = thread_max<KEY_ELEMENTS>(shared.raw_keys);
        Magnitudes largest = block_max(warp_maxima, key_max, thread_max<VALUE_ELEMENTS>(shared.raw_values));
        const bool irregular = max(largest.key, largest.value) >= INFINITE;  // the tile has an infinity or NaN
        if (__builtin_expect(irregular, 0)) {
            clear_tile<BLOCK_KEYS, VALUE_DIM, VALUE_DIM, THREADS>(shared.raw_values, view, token, thread_now());
            __syncthreads();  // all threads have read `warp_maxima`
            key_max = thread_max_finite<KEY_ELEMENTS>(shared.raw_keys);
            largest = block_max(warp_maxima, key_max, thread_max_finite<VALUE_ELEMENTS>(shared.raw_values));
        }

        // Choose the scales. If parts cannot represent the numbers, start over with the simple kernel.
        // The limit of 126 keeps the factors that undo the scales, of Q K^T and of V, normal float32 numbers.
        int key_exponent = scale_exponent(largest.key, 126 - query_exponent);
        int value_exponent = scale_exponent(largest.value, 126);
        bool falls_back = max(largest.key, largest.value) >= TOO_LARGE || query_exponent == QUERIES_TOO_LARGE;
        // What 1 in a scaled product adds to a weight's exponent. Above MAX_STEP, the errors of the parts may show.
        const float step = c * power_of_two(-query_exponent - key_exponent);
        if (__builtin_expect(!falls_back && step > MAX_STEP, 0))
            falls_back =
                has_imprecise_key_or_query(call, block, shared, query_exponent, key_exponent, queries_checked) ||
                step > MAX_FLOAT;
        if (falls_back) return simple_rows<ELEMENT, float, BLOCK_ROWS, BLOCK_KEYS, THREADS>(call, block, view);

        // Split the tile. If a value is deferred, the next iteration repeats the tile with the deferred values alone.
        split_tile<KEY_ELEMENTS, HEAD_DIM>(shared.keys, shared.raw_keys, power_of_two(key_exponent));
        if (__builtin_expect(irregular, 0)) split_infinities<BLOCK_KEYS, /*RUN=*/4>(shared.keys);
        const bool deferred = split_tile<VALUE_ELEMENTS, VALUE_DIM, /*DEFERS=*/true>(
            shared.values, shared.raw_values, power_of_two(value_exponent));
        const bool will_repeat = __syncthreads_or(deferred);
        if (__builtin_expect(will_repeat, 0)) {
            keep_deferred<VALUE_ELEMENTS>(shared.raw_values, power_of_two(value_exponent));
        } else {
            walk.step(call, view);
            span_keys += BLOCK_KEYS;
            if (walk.more(call)) fetch(shared, call, block, walk);
        }
        bool last_tile = !walk.more(call);

        // Compute the tile. The true scores are `unit` times those in `scores`.
        Scores scores;
        score_tile(scores, queries, keys);
        float unit = power_of_two(-query_exponent - key_exponent);
        if (SCORED) {
            score(scores, call, block, token, unit);  // the score hook (score.cuh), which returns true scores
            unit = 1;
        }
        if (!full) apply_mask(scores, call, block, token, count);
        float best[ROWS];
        raise_bases(scores, best, rows, totals, origins, c, unit);
        attend_tile(rows, scores, best, values, exponent_factor(c, unit), value_exponent, will_repeat);
        if (!last_tile && span_keys >= call.span_keys) {
            close_span(rows, totals, first);
            first = false;
            span_keys = 0;
        }
    }
    close_last_span(rows, totals, first);
    // Store the rows, then add the cleared values to the rows that see them (irregular.cuh).
    end_and_restore<float, THREADS>(
        call, block, view, memory, [&](double* lse) { end_block<SPAN_BITS>(rows, origins, call, block, lse); });
}
