// Attention in float64 on double-precision tensor cores (DMMA): mma.sync f64, with sums and exponentials in double.
//
// A block of BLOCK_ROWS rows walks over tiles of BLOCK_KEYS keys, and computes each tile in steps of STEP_KEYS keys.
// A warp owns the same 16 rows throughout. For long value vectors, two warps share 16 rows (PARTS = 2): both compute
// the same scores, and each accumulates one half of the value columns.
//
//                 keys of a step                                       rows of the warp
//   warp 0   +----------------------+                        value    +-----------------+
//   16 rows  |  S = Q K^T           |  P = exp(scale S - m)  columns  |  O^T += V^T P^T |
//   warp 1   +----------------------+  ------------------->           +-----------------+
//     ...    |                      |    P^T as B operand
//
// The second product is transposed so that nothing has to move between registers. The scores already have the layout
// of a B operand, and 16 bytes of a value vector are two neighbouring elements of an A operand.
//
// A row's weights are 2^((s - base) c / 16 - HEADROOM_BITS), where s is a score and c = 16 scale log2(e). So s c counts
// sixteenths of a power of two, the steps of the table `powers`. The base is the row's largest score when it was last
// moved. It moves again when a weight may have grown by 2^GROWTH_BITS. The headroom keeps sums of large values finite.
//
// Shared memory (struct Shared) holds the table of the exponential, the position of the walk, two K tiles and two V
// tiles. The first KEPT columns of the queries stay in registers. The other columns are in shared memory, with the
// elements of rows r and r + 8 stored as pairs.
//
// A lane reads 16 bytes of a fragment at a time. Shared memory serves eight lanes at once: two values of lane / 4 with
// all four values of lane % 4. The pitches put these eight reads into different banks:
//   keys     HEAD_DIM + 8          two rows, 64 bytes apart modulo 128; four lanes read 64 bytes of each
//   values   VALUE_DIM + 2         every second of eight rows, 32 bytes apart; two lanes read 32 bytes of each
//   queries  HEAD_DIM - KEPT + 1   counted in pairs; two rows, one pair apart; four lanes read every second pair
//   SHARED_BYTES = 8 (20 + BLOCK_ROWS (HEAD_DIM - KEPT + 1) + 2 BLOCK_KEYS (HEAD_DIM + VALUE_DIM + 10)), where
//   KEPT = min(HEAD_DIM, (144 - VALUE_DIM / PARTS) / 16 * 16)
//
// There is one barrier per tile. After it, tile i has arrived and all warps are done with tile i - 1. Tile i + 1 is
// then copied into the buffer of tile i - 1 while tile i is computed.
//
// Compute capabilities 8.6, 8.9 and 12.x have these instructions too, but few units that execute them. The kernel is
// correct there, and about as fast as plain double arithmetic.
//
// Sources: Dao, "FlashAttention-2", arXiv 2307.08691 (the loop, rows by warps); PTX ISA, "Matrix fragments" of mma with
// .f64; Zadouri et al., "FlashAttention-4" (rescaling only when a maximum has grown much).
// Defines: ELEMENT (FLOAT64), HEAD_DIM, VALUE_DIM, BLOCK_ROWS, BLOCK_KEYS, WARPS, SHARED_BYTES.
#include "double.cuh"
#include "irregular.cuh"

constexpr int BLOCKS = WARPS < 8 ? 8 / WARPS : 1;                             // per multiprocessor
constexpr int PARTS = 16 * WARPS > BLOCK_ROWS ? 16 * WARPS / BLOCK_ROWS : 1;  // warps that share 16 rows
constexpr int COLUMNS = VALUE_DIM / PARTS;                                    // value columns of a warp
constexpr int ROWS = 2;                                                       // rows of scores that a thread holds
// The largest of 32, 16 and 8 that divides a tile; 32 only with the large matrix instructions.
constexpr int STEP_KEYS = BLOCK_KEYS % 32 == 0 && LARGE_PRODUCTS ? 32 : BLOCK_KEYS % 16 == 0 ? 16 : 8;

// Query columns in registers: as many as fit beside the accumulators.
constexpr int MAX_KEPT = (144 - COLUMNS) / 16 * 16;
constexpr int KEPT = MAX_KEPT < HEAD_DIM ? MAX_KEPT : HEAD_DIM;

constexpr int KEY_PITCH = HEAD_DIM + 8;
constexpr int VALUE_PITCH = VALUE_DIM + 2;
constexpr int QUERY_PITCH = HEAD_DIM - KEPT + 1;

constexpr int SCORE_TILES = STEP_KEYS / 8;
constexpr int COLUMN_TILES = COLUMNS / 16;
// The depth of one product of values and weights, in slots of 4 keys.
constexpr int SLOTS = STEP_KEYS % 16 == 0 ? 4 : 2;

static_assert(ELEMENT == FLOAT64, "double inputs");
static_assert(16 * WARPS == BLOCK_ROWS * PARTS && WARPS % PARTS == 0, "whole warps of rows");
static_assert(BLOCK_KEYS % STEP_KEYS == 0 && STEP_KEYS % 8 == 0 && KEPT % 16 == 0, "whole fragments");
static_assert(HEAD_DIM % 32 == 0 && VALUE_DIM % 32 == 0 && COLUMNS % 16 == 0, "whole fragments");

// Two doubles that one 16-byte access reads.
struct __align__(16) Pair {
    double first, second;
};

struct Shared {
    alignas(16) double powers[16];
    Walk<BLOCK_KEYS> tiles[2];  // which tile each stage holds
    alignas(16) double keys[2][BLOCK_KEYS * KEY_PITCH];
    double values[2][BLOCK_KEYS * VALUE_PITCH];
    Pair queries[BLOCK_ROWS / 2 * QUERY_PITCH];
};
static_assert(sizeof(Shared) == SHARED_BYTES, "the host computes the same size");

// The high 32 bits of a double, read as a float. These floats have the same order as their doubles. Magnitudes of
// 2^1017 and more give an infinity or NaN.
__device__ __forceinline__ float high_word(double x) { return __int_as_float(__double2hiint(x)); }

// The running softmax of a thread. The accumulators are transposed, so they belong to other rows than the statistics.
// Counted from the warp's first row and first value column:
//   base[i], limit[i], sum[i]   row 8 i + lane / 4
//   acc[n][i][2 c + e]          row 8 i + 2 (lane % 4) + e, column 16 n + 2 (lane / 4) + c
struct Rows {
    double base[ROWS];  // the row's largest unscaled score at the time when the base last moved
    float limit[ROWS];  // a score whose `high_word` is below this certainly needs no new base
    double sum[ROWS];   // the sum of this lane's weights, exp(scale (s - base)) 2^-HEADROOM_BITS
    double acc[COLUMN_TILES][ROWS][4];

    __device__ void clear() {
#pragma unroll
        for (int i = 0; i < ROWS; ++i) {
            base[i] = negative_infinity(0.0);
            limit[i] = high_word(base[i]);
            sum[i] = 0;
            for (int n = 0; n < COLUMN_TILES; ++n)
                for (int e = 0; e < 4; ++e) acc[n][i][e] = 0;
        }
    }
};

// Element [n][2 i + e] belongs to the thread's row i and to key 8 n + 2 (lane % 4) + e of the step.
typedef double Scores[SCORE_TILES][4];

// The queries in registers, as A operands of 16 columns each. With KEPT = 0 there is one unused operand.
typedef double KeptQueries[KEPT > 0 ? KEPT / 16 : 1][8];

// Return `x`, but hide its value from the compiler. Whatever depends on it is then computed where it is used, not
// before the main loop. This keeps rarely used values from occupying registers throughout the loop.
__device__ __forceinline__ int not_hoisted(int x) {
    asm volatile("" : "+r"(x));
    return x;
}

// The warp's first row in the block, and which part of the value columns the warp accumulates.
__device__ __forceinline__ int warp_first_row() { return threadIdx.x / 32 / PARTS * 16; }
__device__ __forceinline__ int warp_part() { return threadIdx.x / 32 % PARTS; }

// The column of queries and keys that this lane holds at depth 4 slot + lane % 4 of the product.
__device__ __forceinline__ int column_of(int slot) { return slot / 2 * 8 + threadIdx.x % 4 * 2 + slot % 2; }

// An element of the block's queries, or zero beyond the last row or column.
__device__ __forceinline__ double query_element(const Call& call, const Place& block, int row, int column) {
    if (block.row + row >= call.query_tokens || column >= call.head_dim) return 0;
    return static_cast<const double*>(call.queries)[element_of(call.query_strides, block, block.row + row) + column];
}

// Load the first KEPT query columns into registers, and the others into shared memory.
__device__ __forceinline__ void load_queries(KeptQueries& kept, Pair* queries, const Call& call, const Place& block) {
    int lane_row = warp_first_row() + threadIdx.x % 32 / 4;
#pragma unroll
    for (int slot = 0; slot < KEPT / 4; ++slot)
        for (int i = 0; i < ROWS; ++i)
            kept[slot / 4][slot % 4 * 2 + i] = query_element(call, block, lane_row + 8 * i, column_of(slot));
    for (int i = threadIdx.x; i < BLOCK_ROWS / 2 * QUERY_PITCH; i += THREADS) {
        int row = i / QUERY_PITCH / 8 * 16 + i / QUERY_PITCH % 8;
        int column = KEPT + i % QUERY_PITCH;
        queries[i] = {query_element(call, block, row, column), query_element(call, block, row + 8, column)};
    }
}

// Add the products of 16 columns to the scores of a step. `a` holds these columns of the queries.
__device__ __forceinline__ void add_products(Scores& scores, const double (&a)[8], const double* keys) {
#pragma unroll
    for (int n = 0; n < SCORE_TILES; ++n) {
        const Pair* key = reinterpret_cast<const Pair*>(keys + 8 * n * KEY_PITCH);
        Pair left = key[0];
        Pair right = key[4];
        double b[4] = {left.first, left.second, right.first, right.second};
        multiply<4>(scores[n], a, b);
    }
}

// S = Q K^T for the warp's rows. `queries` and `keys` point to the first elements that this lane reads.
__device__ __forceinline__ void score_tile(
    Scores& scores, const KeptQueries& kept, const Pair* queries, const double* keys) {
#pragma unroll
    for (int n = 0; n < 4 * SCORE_TILES; ++n) scores[n / 4][n % 4] = 0;
#pragma unroll
    for (int k = 0; k < KEPT; k += 16) add_products(scores, kept[k / 16], keys + k);
#pragma unroll 2
    for (int k = KEPT; k < HEAD_DIM; k += 16) {
        double a[8];
#pragma unroll
        for (int slot = 0; slot < 4; ++slot) {
            Pair two_rows = queries[k - KEPT + slot / 2 * 8 + slot % 2];
            a[2 * slot] = two_rows.first;
            a[2 * slot + 1] = two_rows.second;
        }
        add_products(scores, a, keys + k);
    }
}

// Apply the score hook (score.cuh) to the products of a step, whose first key is `first_token`.
__device__ __forceinline__ void apply_hook(Scores& scores, const Call& call, const Place& block, int64 first_token) {
    score_pairs<double, ROWS, 2 * SCORE_TILES>(
        call, block, first_token + threadIdx.x % 4 * 2, STEP_KEYS, 1.0,
        [](int i) { return not_hoisted(warp_first_row() + 8 * i + threadIdx.x % 32 / 4); },
        [](int n) { return n / 2 * 8 + n % 2; },
        [&](int i, int n) -> double& { return scores[n / 2][2 * i + n % 2]; });
}

// Set the scores of keys that a row does not see to -inf. The step starts at `first_token`, and `count` keys exist.
__device__ __forceinline__ void apply_mask(
    Scores& scores, const Call& call, const Place& block, int64 first_token, int count) {
    const int64 block_row = block.row;
    select_pairs<double, ROWS, 2 * SCORE_TILES>(
        call, block, first_token + threadIdx.x % 4 * 2,
        [](int i) { return not_hoisted(warp_first_row() + 8 * i + threadIdx.x % 32 / 4); },
        [](int n) { return n / 2 * 8 + n % 2; },
        [&](int i, int n) -> double& { return scores[n / 2][2 * i + n % 2]; });
#pragma unroll
    for (int i = 0; i < ROWS; ++i) {
        int64 row = block_row + not_hoisted(warp_first_row() + 8 * i + threadIdx.x % 32 / 4);
        const auto [low, high] = seen_in_tile(call, row, first_token, count, STEP_KEYS);
#pragma unroll
        for (int n = 0; n < 2 * SCORE_TILES; ++n) {
            int key = n / 2 * 8 + threadIdx.x % 4 * 2 + n % 2;
            if (key < low || key >= high) scores[n / 2][2 * i + n % 2] = negative_infinity(0.0);
        }
    }
}

// The larger of `word` and the high word of `x`; NaN if either is NaN.
__device__ __forceinline__ float max_high_word(float word, double x) {
    float result;
    asm("max.NaN.f32 %0, %1, %2;" : "=f"(result) : "f"(word), "f"(high_word(x)));
    return result;
}

// Move the base of each row to its largest score so far, and rescale its sum and accumulators.
// A row with a score of NaN or +inf becomes NaN here. It stays NaN, because its base is +inf from then on.
__device__ __forceinline__ void raise_bases(const Scores& scores, Rows& rows, double c, const double* powers) {
    const double minus_inf = negative_infinity(0.0);
    const double plus_inf = -minus_inf;
#pragma unroll
    for (int i = 0; i < ROWS; ++i) {
        double best = rows.base[i];
#pragma unroll
        for (int n = 0; n < SCORE_TILES; ++n)
            for (int e = 0; e < 2; ++e) {
                double score = scores[n][2 * i + e];
                best = score <= best ? best : score < plus_inf ? score : plus_inf;  // a maximum in which NaN is +inf
            }
#pragma unroll
        for (int offset = 1; offset < 4; offset *= 2) {  // over the four lanes that share the row
            double other = __shfl_xor_sync(~0u, best, offset);
            best = other > best ? other : best;
        }
        double base_or_zero = best == minus_inf ? 0.0 : best;  // for a row without keys, -inf - -inf would be NaN
        // The factor that converts the row's sums to the new base: 2^((old base - new base) c / 16).
        double alpha =
            best == plus_inf ? minus_inf + plus_inf /* NaN */ : factor_of(rows.base[i] - base_or_zero, c, powers);
        rows.base[i] = best;
        // The score whose weight is 2^GROWTH_BITS times that of `best`; 16 / c more in a score doubles its weight.
        rows.limit[i] = high_word(best + 16 * GROWTH_BITS / c);
        rows.sum[i] *= alpha;
#pragma unroll
        for (int e = 0; e < 2; ++e) {
            // The accumulators are transposed: they belong to row 8 i + 2 (lane % 4) + e, whose `alpha` is in the
            // lanes from 4 (2 (lane % 4) + e) on.
            double factor = __shfl_sync(~0u, alpha, threadIdx.x % 4 * 8 + e * 4);
#pragma unroll
            for (int n = 0; n < COLUMN_TILES; ++n) {
                rows.acc[n][i][e] *= factor;
                rows.acc[n][i][2 + e] *= factor;
            }
        }
    }
}

// One step of the online softmax: replace the scores by their weights. The weights of the step are summed first, so
// that the running sum has few terms.
__device__ __forceinline__ void update_softmax(Scores& scores, Rows& rows, double c, const double* powers) {
    // Compare only the high 32 bits of the scores with the limit above which a row needs a new base.
    bool may_need_base = false;
#pragma unroll
    for (int i = 0; i < ROWS; ++i) {
        float top = high_word(scores[0][2 * i]);
#pragma unroll
        for (int n = 0; n < SCORE_TILES; ++n)
            for (int e = 0; e < 2; ++e) top = max_high_word(top, scores[n][2 * i + e]);
        // Only a smaller high word proves a smaller score. The negation also catches NaN, which fails every comparison.
        may_need_base |= !(top < rows.limit[i]);
    }
    if (__any_sync(~0u, may_need_base)) raise_bases(scores, rows, c, powers);
#pragma unroll
    for (int i = 0; i < ROWS; ++i) {
        double base_or_zero = rows.base[i] == negative_infinity(0.0) ? 0.0 : rows.base[i];  // -inf - -inf would be NaN
        double sum = 0;
#pragma unroll
        for (int n = 0; n < SCORE_TILES; ++n) {
            double* pair = &scores[n][2 * i];
            pair[0] = weight_of(pair[0] - base_or_zero, c, powers);
            pair[1] = weight_of(pair[1] - base_or_zero, c, powers);
            sum += pair[0] + pair[1];
        }
        rows.sum[i] += sum;
    }
}

// O^T += V^T P^T. `values` points to the first element that this lane reads. Each product sums over 4 SLOTS keys, of
// which a lane holds one per slot: in `a` two columns of the key's value, and in `b` its weight.
__device__ __forceinline__ void add_values(Rows& rows, const Scores& weights, const double* values) {
#pragma unroll
    for (int k = 0; k < STEP_KEYS; k += 4 * SLOTS) {
        double b[ROWS][SLOTS];
#pragma unroll
        for (int i = 0; i < ROWS; ++i)
            for (int slot = 0; slot < SLOTS; ++slot)
                b[i][slot] = weights[k / 8 + slot / 2][2 * i + slot % 2];
#pragma unroll
        for (int n = 0; n < COLUMN_TILES; ++n) {
            double a[2 * SLOTS];
#pragma unroll
            for (int slot = 0; slot < SLOTS; ++slot) {
                int key = k + slot / 2 * 8 + slot % 2;
                Pair two_columns = *reinterpret_cast<const Pair*>(values + key * VALUE_PITCH + 16 * n);
                a[2 * slot] = two_columns.first;
                a[2 * slot + 1] = two_columns.second;
            }
#pragma unroll
            for (int i = 0; i < ROWS; ++i) multiply<SLOTS>(rows.acc[n][i], a, b[i]);
        }
    }
}

// The sums over the closed spans of a launch. The rounding error of each addition stays in `Rows` and is added at the
// end of the next span, so the error does not grow with the number of spans.
//
// The totals are used once per span, and live in local memory. So they take no registers. They take no memory of the
// plan either, because the driver reserves local memory for every resident thread anyway.
struct Totals {
    double base[ROWS];
    double sum[ROWS];
    double acc[ROWS][4][COLUMN_TILES];

    // The address escapes, so the compiler must keep the struct in memory.
    __device__ __forceinline__ Totals() { asm volatile("" ::"l"(this) : "memory"); }
};

// total = factor * total + x, leaving the rounding error of the addition in `x` (Knuth's two-sum). If the total is not
// finite, or too large for `high_word`, `x` becomes 0.
__device__ __forceinline__ void add_to_total(double& total, double factor, double& x) {
    double before = factor * total;
    double sum = before + x;
    double added = sum - before;
    double error = (before - (sum - added)) + (x - added);
    total = sum;
    x = high_word(sum) == high_word(sum) ? error : 0;
}

// The factor that converts the totals of row `i` to the row's current base.
__device__ __forceinline__ double factor_of_totals(
    const Rows& rows, const Totals& totals, int i, double c, const double* powers) {
    double before = totals.base[i];
    return before == rows.base[i] ? 1 : factor_of(before - rows.base[i], c, powers);
}

// The factor for acc[..][i][e], given each lane's factor for sum[i]. It comes from a lane that has the sum of that row.
__device__ __forceinline__ double accumulator_factor(double row_factor, int e) {
    return __shfl_sync(~0u, row_factor, threadIdx.x % 4 * 8 + e % 2 * 4);
}

// End a span that is not the last: convert the totals to the rows' current bases, and add the span's sums to them.
// `rows` keeps only the rounding errors, from which the next span starts. In the first span, `totals` is uninitialized.
__device__ __forceinline__ void close_span(
    Rows& rows, Totals& totals, bool first_span, double c, const double* powers) {
#pragma unroll
    for (int i = 0; i < ROWS; ++i) {
        double row_factor = first_span ? 0 : factor_of_totals(rows, totals, i, c, powers);
        double sum = first_span ? 0 : totals.sum[i];
        add_to_total(sum, row_factor, rows.sum[i]);
        totals.base[i] = rows.base[i];
        totals.sum[i] = sum;
#pragma unroll
        for (int e = 0; e < 4; ++e) {
            double factor = accumulator_factor(row_factor, e);
            // Load the totals in batches. Waiting for each load would be slower, and all of them would not fit into
            // registers. The empty asm keeps the compiler from loading the next batch early.
            double total[COLUMN_TILES] = {};
            asm volatile("" ::: "memory");
            if (!first_span)
#pragma unroll
                for (int n = 0; n < COLUMN_TILES; ++n) total[n] = totals.acc[i][e][n];
#pragma unroll
            for (int n = 0; n < COLUMN_TILES; ++n) {
                add_to_total(total[n], factor, rows.acc[n][i][e]);
                totals.acc[i][e][n] = total[n];
            }
        }
    }
}

// After the last span: add the totals of the closed spans to `rows`.
__device__ __forceinline__ void join_totals(Rows& rows, const Totals& totals, double c, const double* powers) {
#pragma unroll
    for (int i = 0; i < ROWS; ++i) {
        double row_factor = factor_of_totals(rows, totals, i, c, powers);
        rows.sum[i] = fma(row_factor, totals.sum[i], rows.sum[i]);
#pragma unroll
        for (int e = 0; e < 4; ++e) {
            double factor = accumulator_factor(row_factor, e);
#pragma unroll
            for (int n = 0; n < COLUMN_TILES; ++n)
                rows.acc[n][i][e] = fma(factor, totals.acc[i][e][n], rows.acc[n][i][e]);
        }
    }
}

// Merge the warp's rows into the state, or finish them (state.cuh). Each lane stores the rows of its accumulators.
// These are transposed (see `Rows`), so it gets their bases and sums from other lanes. For `block_lse`, see
// `end_of_row`.
__device__ __forceinline__ void end_block(Rows& rows, const Call& call, const Place& block, double* block_lse) {
    int quad = not_hoisted(threadIdx.x % 32 / 4);
    int quad_lane = not_hoisted(threadIdx.x % 4);
    int first_column = warp_part() * COLUMNS + 2 * quad;
#pragma unroll
    for (int i = 0; i < ROWS; ++i) {
        double sum = rows.sum[i];  // of row 8 i + quad, whose four lanes add up their sums
        sum += __shfl_xor_sync(~0u, sum, 1);
        sum += __shfl_xor_sync(~0u, sum, 2);
#pragma unroll
        for (int e = 0; e < 2; ++e) {
            int source = quad_lane * 8 + e * 4;  // a lane that has the base and the sum of this row
            // All that was subtracted from the row's scaled scores, in natural units.
            Base base = base_of(call.scale, __shfl_sync(~0u, rows.base[i], source), HEADROOM_BITS * LN2);
            double total = __shfl_sync(~0u, sum, source);
            int64 row = block.row + not_hoisted(warp_first_row()) + 8 * i + 2 * quad_lane + e;
            bool exists = row < call.query_tokens;
            bool writer = exists && quad == 0 && warp_part() == 0;  // one thread stores the row's m and l, or lse
            RowEnd end = end_of_row<double>(call, block, row, base, total, exists, writer, block_lse);
            if (!exists) continue;
            end_elements<double, 2 * COLUMN_TILES>(
                call, block, row, end, [&](int n) { return first_column + n / 2 * 16 + n % 2; },
                [&](int n) -> double& { return rows.acc[n / 2][i][n % 2 * 2 + e]; });
        }
    }
}

// Start to copy the current tile of `walk` to shared memory.
__device__ __forceinline__ void fetch(
    const Call& call, const Place& block, const Walk<BLOCK_KEYS>& walk, double* keys, double* values) {
    const Piece& piece = call.pieces[walk.piece];
    const double* key = static_cast<const double*>(piece.keys) + key_element_of(call.key_strides, block, walk.offset);
    const double* value =
        static_cast<const double*>(piece.values) + key_element_of(call.value_strides, block, walk.offset);
    auto copy_in_words_like = [&](auto word) {
        using Word = decltype(word);
        const int count = walk.count(call);
        copy_tile<Word, HEAD_DIM, KEY_PITCH>(keys, key, call.key_strides.token, count, call.head_dim);
        copy_tile<Word, VALUE_DIM, VALUE_PITCH>(values, value, call.value_strides.token, count, call.value_dim);
    };
    if (call.aligned) copy_in_words_like(Pair());
    else copy_in_words_like(double());
    commit_copies();
}

extern "C" __global__ void __launch_bounds__(THREADS, BLOCKS) attend(const __grid_constant__ Call call) {
    extern __shared__ __align__(16) char memory[];
    Shared& shared = *reinterpret_cast<Shared*>(memory);
    Place block = place_of<BLOCK_ROWS>(call);
    reset_cleared_keys();
    const BlockView& view = view_of_rows<THREADS>(call, block, BLOCK_ROWS);

    // Load the first tile, the table and the queries.
    Walk<BLOCK_KEYS> walk(call, view);
    if (walk.more(call)) fetch(call, block, walk, shared.keys[0], shared.values[0]);
    if (threadIdx.x == 0) shared.tiles[0] = walk;
    if (threadIdx.x < 16) shared.powers[threadIdx.x] = POWERS[threadIdx.x];
    KeptQueries kept;
    load_queries(kept, shared.queries, call, block);
    wait_for_copies();
    __syncthreads();

    // Where this lane starts to read the queries, and the keys and values of a step.
    int quad = threadIdx.x % 32 / 4;
    int quad_lane = threadIdx.x % 4;
    const Pair* queries = shared.queries + (warp_first_row() / 2 + quad) * QUERY_PITCH + 2 * quad_lane;
    int key_offset = quad * KEY_PITCH + 2 * quad_lane;
    int value_offset = 2 * quad_lane * VALUE_PITCH + warp_part() * COLUMNS + 2 * quad;

    const double c = call.scale * (16 * LOG2E);  // exp(scale s) = 2^(s c / 16)
    Totals totals;
    Rows rows;
    rows.clear();
    bool first_span = true;
    bool no_more_tiles = !walk.more(call);
    int span_keys = 0;
    for (int stage = 0; !no_more_tiles; stage ^= 1) {
        Walk<BLOCK_KEYS> tile = shared.tiles[stage];
        Walk<BLOCK_KEYS> next = tile;
        next.step(call, view);
        no_more_tiles = !next.more(call);
        span_keys += BLOCK_KEYS;
        // Start to copy the next tile into the other stage.
        if (!no_more_tiles) fetch(call, block, next, shared.keys[stage ^ 1], shared.values[stage ^ 1]);
        if (threadIdx.x == 0) shared.tiles[stage ^ 1] = next;
        // Unless every row sees every key, clear infinities and NaN in the values: a weight of 0 would not hide them.
        bool full = tile.full(call, view);
        if (!full) {
            clear_tile<BLOCK_KEYS, VALUE_DIM, VALUE_PITCH, THREADS>(
                shared.values[stage], view, tile.token(call), not_hoisted(threadIdx.x));
            __syncthreads();
        }
#pragma unroll 1
        for (int begin = 0; begin < BLOCK_KEYS; begin += STEP_KEYS) {
            Scores scores;
            score_tile(scores, kept, queries, shared.keys[stage] + key_offset + begin * KEY_PITCH);
            if (SCORED) apply_hook(scores, call, block, shared.tiles[stage].token(call) + begin);
            if (!full) {
                tile = shared.tiles[stage];
                apply_mask(scores, call, block, tile.token(call) + begin, tile.count(call) - begin);
            }
            update_softmax(scores, rows, c, shared.powers);
            add_values(rows, scores, shared.values[stage] + value_offset + begin * VALUE_PITCH);
        }
        if (!no_more_tiles && span_keys >= call.span_keys) {
            close_span(rows, totals, first_span, c, shared.powers);
            first_span = false;
            span_keys = 0;
        }
        wait_for_copies();
        __syncthreads();
    }
    if (!first_span) join_totals(rows, totals, c, shared.powers);
    // Store the rows, then add the cleared values to the rows that see them (irregular.cuh).
    end_and_restore<double, THREADS>(call, block, view, memory, [&](double* lse) {
        // All warps that share rows read their old m and l. Part 0 overwrites these, so it takes the last turn.
        for (int turn = PARTS - 1; turn >= 0; --turn) {
            if (warp_part() == turn) end_block(rows, call, block, lse);
            if (turn > 0) __syncthreads();
        }
    });
}
